"""Interrupted jobs, for the tests of jobs."""

from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import Accept, Engine, LocalEngine
from cqs.jobs import JobDirectory
from cqs.schedule import Plan
from cqs.worker import TaskResult, Worker

type Arrays = Sequence[np.ndarray]


class BrokenOffError(Exception):
    """Raised to interrupt a run."""


class Breaking:
    """An engine that runs another one, and interrupts it after `after` results."""

    def __init__(self, engine: Engine, after: int) -> None:
        self.engine, self.after = engine, after

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        left = [self.after]

        def pass_on(result: TaskResult) -> None:
            if not left[0]:
                raise BrokenOffError
            left[0] -= 1
            accept(result)

        self.engine.run(plan, worker, pass_on, tasks)


def kept(job: Path) -> list[int]:
    """Return the indices of the tasks whose results a job has saved."""
    manifest = JobDirectory(job).manifest()
    done = b"" if manifest is None else JobDirectory(job).done(manifest)
    return [i for i, is_there in enumerate(done) if is_there]


def broken_off(job: Path, *qkv: Any, after: int, **options: Any) -> None:
    with pytest.raises(BrokenOffError):
        cqs.attention(*qkv, **options, job=job, engine=Breaking(LocalEngine(2), after))


def files(directory: Path) -> list[Path]:
    """Return the paths of the files that the fixture `qkv` saves."""
    return [directory / f"{name}.npy" for name in "qkv"]


def saved(directory: Path, arrays: Arrays) -> list[Path]:
    for path, array in zip(files(directory), arrays, strict=True):
        np.save(path, array)
    return files(directory)


def usage(free: int, reserved: int = 0) -> SimpleNamespace:
    """Return what `shutil.disk_usage` does for a disk with so many free bytes, and some more for root."""
    return SimpleNamespace(total=1 << 40, used=(1 << 40) - free - reserved, free=free)
