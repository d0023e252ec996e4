"""Events of a kernel call: how far it has come, and that it has ended. All kinds of workers emit them."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import prod
from time import perf_counter

from cqs.backend.threads import watched_by
from cqs.events import Emit, Event, TileAdvanced, TileDone
from cqs.locks import new_lock
from cqs.schedule import Bundle, Task

__all__ = ["kernel_events"]

_BETWEEN_EVENTS = 0.2  # seconds


def kernel_events(emit: Emit, task: Task, bundle: Bundle, heads: tuple[int, ...]) -> AbstractContextManager[None]:
    """Emit the events of the kernel call in the context, which computes a bundle for heads of the given shape."""
    return nullcontext() if emit is None else _emitting(emit, task.index, bundle, prod(heads))


@contextmanager
def _emitting(emit: Callable[[Event], object], task: int, bundle: Bundle, n_heads: int) -> Iterator[None]:
    n_rows, n_columns = bundle.shape
    lock, n_done = new_lock(), 0.0
    start = last = perf_counter()

    def watch(n_more: float) -> None:
        nonlocal n_done, last
        with lock:
            n_done += n_more
            if perf_counter() - last <= _BETWEEN_EVENTS:
                return
            last, share = perf_counter(), min(n_done / max(n_heads * n_rows, 1), 1)  # rows may be computed twice
        emit(TileAdvanced(task=task, start=perf_counter(), n_rows=n_rows, n_columns=n_columns, share=share))

    with watched_by(watch):
        yield
    emit(TileDone(task=task, start=start, n_rows=n_rows, n_columns=n_columns))
