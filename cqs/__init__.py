"""Exact softmax attention over long sequences, divided by cyclic quorum sets into equal, independent tasks.

>>> import numpy as np, cqs
>>> q = k = v = np.ones((2, 100, 8), dtype=np.float32)
>>> cqs.attention(q, k, v, workers=7).shape
(2, 100, 8)

The steps of a call are `AttentionProblem` -> `Scheduler` -> `Plan` -> `Task` -> `Worker` -> `Partial` -> `Tiler` ->
output.
"""

import os
import sys
from importlib import import_module
from threading import RLock
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cqs import (
        autograd,
        backend,
        backward,
        engines,
        errors,
        events,
        huggingface,
        jax,
        jobs,
        kernels,
        masks,
        plot,
        quorum,
        schedule,
        scores,
        sources,
        testing,
        trace,
        verify,
    )
    from cqs.api import attention, plan
    from cqs.backward import attention_backward
    from cqs.errors import CQSError
    from cqs.maps import attention_map
    from cqs.partial import Partial, merge
    from cqs.problem import AttentionProblem
    from cqs.quorum import CyclicQuorumSet, DifferenceCover, difference_cover
    from cqs.schedule import Plan, Scheduler, Strip, Task, Tile, default_workers, divide
    from cqs.shared_job import work
    from cqs.sources import ArraySource
    from cqs.tiler import Tiler
    from cqs.worker import TaskResult, Worker

__version__ = "0.1.0"

__all__ = [
    "ArraySource",
    "AttentionProblem",
    "CQSError",
    "CyclicQuorumSet",
    "DifferenceCover",
    "Partial",
    "Plan",
    "Scheduler",
    "Strip",
    "Task",
    "TaskResult",
    "Tile",
    "Tiler",
    "Worker",
    "attention",
    "attention_backward",
    "attention_map",
    "autograd",
    "backend",
    "backward",
    "default_workers",
    "difference_cover",
    "divide",
    "engines",
    "errors",
    "events",
    "huggingface",
    "jax",
    "jobs",
    "kernels",
    "masks",
    "merge",
    "plan",
    "plot",
    "quorum",
    "schedule",
    "scores",
    "sources",
    "testing",
    "trace",
    "verify",
    "work",
]

if hasattr(sys, "get_lazy_imports") and sys.get_lazy_imports() == "all":  # else no module of cqs is loaded yet
    import_module("cqs.eager_imports").keep_imports_eager()
import_module("concurrent.futures.thread")  # which must be imported before the main thread ends

# Everything is imported on first access, so that `import cqs` is fast. These are the public names that are not modules.
_FROM = {
    "api": ("attention", "plan"),
    "backward": ("attention_backward",),
    "errors": ("CQSError",),
    "maps": ("attention_map",),
    "partial": ("Partial", "merge"),
    "problem": ("AttentionProblem",),
    "quorum": ("CyclicQuorumSet", "DifferenceCover", "difference_cover"),
    "schedule": ("Plan", "Scheduler", "Strip", "Task", "Tile", "default_workers", "divide"),
    "shared_job": ("work",),
    "sources": ("ArraySource",),
    "tiler": ("Tiler",),
    "worker": ("TaskResult", "Worker"),
}
_WHERE = {name: module for module, names in _FROM.items() for name in names}
_importing = RLock()  # threads that import a package and one of its modules at the same time can deadlock
if hasattr(os, "register_at_fork"):  # a forked child does not have the thread that holds it
    os.register_at_fork(after_in_child=lambda: globals().update(_importing=RLock()))

if not TYPE_CHECKING:  # otherwise type checkers would accept any name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'cqs' has no attribute {name!r}", name=name, obj=import_module("cqs"))
        with _importing:
            module = import_module(f"cqs.{_WHERE.get(name, name)}")
        attribute = globals()[name] = getattr(module, name) if name in _WHERE else module
        return attribute


def __dir__() -> list[str]:
    return sorted([*__all__, "__version__"])
