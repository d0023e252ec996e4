"""Thread pools that process a list of independent items."""

import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from cqs.backend.arrays import plain_arithmetic
from cqs.backend.blas import limited_in_this_thread, single_threaded_blas
from cqs.backend.lending import Lender
from cqs.backend.modes import Modes
from cqs.backend.pool import Pool
from cqs.backend.workspace import Workspace
from cqs.locks import new_lock
from cqs.machine import WAIT, available_cpus, has_threads

__all__ = [
    "Stopped",
    "Threads",
    "advance",
    "borrowing_from",
    "compute_threads",
    "most_borrowed",
    "own_threads",
    "raise_if_stopped",
    "stopped_by",
    "watched_by",
]


class Stopped(BaseException):
    """The exception that ends work which was cancelled. It should not be caught."""


# of each thread: the event that cancels its work, the queue that it takes items from, who is told of its progress, and
# who may lend it threads
_state = threading.local()
_NO_STATE = dict.fromkeys(["stop", "queue", "watch", "lender"])


@contextmanager
def _with_state(name: str, value: Any) -> Iterator[None]:
    """Set an attribute of `_state` inside the context."""
    previous = getattr(_state, name, None)
    setattr(_state, name, value)
    try:
        yield
    finally:
        setattr(_state, name, previous)


def stopped_by(event: threading.Event) -> AbstractContextManager[None]:
    """Cancel all work that this thread shares out inside the context, soon after the event is set."""
    return _with_state("stop", event)


def raise_if_stopped() -> None:
    """Raise `Stopped` if the work of this thread was cancelled. Long computations should call it regularly."""
    queue: _Queue[Any] | None = getattr(_state, "queue", None)
    stop: threading.Event | None = getattr(_state, "stop", None)
    if (queue is not None and queue.is_off) or (stop is not None and stop.is_set()):
        raise Stopped


def watched_by(watch: Callable[[float], None]) -> AbstractContextManager[None]:
    """Call a function for each `advance` inside the context, also in threads that the work is shared with."""
    return _with_state("watch", watch)


def advance(n_rows: float) -> None:
    """Tell the function of `watched_by`, if there is one, that so many more rows are done, counted over all heads."""
    watch = getattr(_state, "watch", None)
    if watch is not None:
        watch(n_rows)


def borrowing_from(lender: Lender | None) -> AbstractContextManager[None]:
    """Let work that this thread shares out inside the context borrow threads; see `Threads.share`."""
    return _with_state("lender", lender)


def most_borrowed() -> int:
    """Return the most threads that work which this thread shares out may borrow."""
    lender: Lender | None = getattr(_state, "lender", None)
    return 0 if lender is None else lender.most_borrowed


class Threads:
    """A pool of threads, and workspaces that are reused."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._helpers = Pool()
        self._if_dropped = weakref.finalize(self, self._helpers.dismiss)  # Ctrl-C may skip `shutdown`
        self._n_asked: dict[object, int] = {}  # threads of the pool, by each call of `share` that has not returned
        self._spare: list[Workspace] = []
        self.users: set[object] = set()  # of `compute_threads`
        self.has_failed = False

    def share[Item](
        self, items: Sequence[Item], work: Callable[[Item, Workspace], None], n_threads: int, most: int = 0
    ) -> None:
        """Call `work` on every item, on up to `n_threads` threads at once, each with its own workspace.

        After an exception no further items are started, and it is raised when all threads have stopped. The calling
        thread takes part, and does everything if no pool thread is free. It waits only for threads that have started,
        so nested calls cannot deadlock. They see its context variables and `Modes`, which a caller's function may use.

        Inside `borrowing_from`, idle threads may join at any time, up to `most` threads in all.
        """
        queue, lender = _Queue(items), getattr(_state, "lender", None)
        n_helpers = min(max(n_threads, most if lender else 0), len(items)) - 1 if has_threads() else 0
        helpers: list[_Helper] = []
        try:
            if n_helpers > 0:
                modes = Modes.of_this_thread()
                with suppress(RuntimeError):  # Python starts no threads while it shuts down
                    self._ask(queue, min(n_threads - 1, n_helpers))
                    for n in range(1, n_helpers + 1):
                        # noted first: if no thread can be started, `submit` raises, but another may still run it
                        helpers.append(_Helper(lambda: self._help(queue, work, modes)))
                        run = partial(copy_context().run, helpers[-1].run)
                        if lender is None or n < n_threads:
                            self._pool(n_threads).submit(run)
                        else:
                            lender.request(helpers[-1], run)
            self._loop(queue, work)
            for helper in _started(helpers):
                if helper.error is not None:
                    raise helper.error
        except BaseException:  # including KeyboardInterrupt
            queue.call_off()
            _state.queue = queue.outer  # Ctrl-C can keep `_loop` from resetting it, which would stop all later calls
            for helper in _started(helpers):  # the caller may now change the arrays that they write to
                helper.error = None  # its traceback refers to the helper, and to those arrays
            raise
        finally:
            self._n_asked.pop(queue, None)
            if lender is not None:
                lender.withdraw(helpers)

    def lender(self, most_borrowed: int) -> Lender:
        """Return a lender whose threads are of this pool. They must be `reserve`d."""
        return Lender(lambda work: self._pool(1).submit(work), most_borrowed)

    def reserve(self, n_threads: int) -> None:
        """Allow for so many threads in all, if several calls of `share` run at the same time."""
        self._pool(n_threads)

    def shutdown(self) -> None:
        """End all threads."""
        self._helpers.shutdown()
        self._if_dropped.detach()

    def rest(self) -> None:
        """Free the buffers. Threads stay idle, and the next call uses only as many of them as it asks for."""
        self._spare.clear()
        self._helpers.size = 0

    def _ask(self, call: object, n_helpers: int) -> None:
        """Grow the pool if calls that run at the same time need more helpers than it has, and there are CPUs left."""
        self._n_asked[call] = n_helpers
        asked = self._n_asked.copy()  # in one step, unlike a loop
        if len(asked) > 1 and (n_asked := sum(asked.values())) > self._helpers.size:
            self._pool(available_cpus(n_asked + 1))

    def _pool(self, n_threads: int) -> Pool:
        with self._lock:
            self._helpers.size = max(self._helpers.size, n_threads - 1, 1)  # the caller is one of the threads
        return self._helpers

    def _help[Item](self, queue: _Queue[Item], work: Callable[[Item, Workspace], None], modes: Modes) -> None:
        with limited_in_this_thread(), plain_arithmetic(), modes.entered():
            self._loop(queue, work)

    def _loop[Item](self, queue: _Queue[Item], work: Callable[[Item, Workspace], None]) -> None:
        try:
            space = self._spare.pop()
        except IndexError:
            space = Workspace()
        previous = dict(vars(_state))
        _state.queue, _state.watch = queue, queue.watch
        try:
            for item in queue:
                work(item, space)
        except BaseException:
            queue.close()
            raise
        finally:
            vars(_state).update(_NO_STATE, **previous)  # Ctrl-C can keep `_with_state` from resetting its part
            self._spare.append(space)


class _Helper:
    """Work that a thread of a pool does unless it is cancelled earlier.

    A `Future` does the same, but Ctrl-C can leave its lock held, and then its thread never ends. Here, each step is
    atomic and may be repeated. The work is dropped at once: it holds a task's arrays, and a busy pool may keep this.
    """

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self._decision: dict[str, bool] = {}  # whether it has started; the first answer counts
        self._ended = threading.Lock()
        self._ended.acquire()
        self._is_done = False
        self.error: BaseException | None = None

    def run(self) -> None:
        """Do the work, and keep its error."""
        if self._decision.setdefault("has started", True):
            try:
                self._work()
            except BaseException as error:
                self.error = error
            self._work, self._is_done = _nothing, True
            self._ended.release()

    def cancel(self) -> bool:
        """Cancel the work if it has not started, and return whether it is cancelled."""
        if self._decision.setdefault("has started", False):
            return False
        self._work = _nothing
        return True

    def wait(self) -> None:
        """Wait until the work has ended."""
        while not self._is_done:
            self._ended.acquire(timeout=WAIT)


def _nothing() -> None:
    pass


def _started(helpers: list[_Helper]) -> Iterator[_Helper]:
    """Cancel the helpers that have not started, and wait for the others, one by one."""
    for helper in helpers:
        if not helper.cancel():
            helper.wait()
            yield helper


class _Queue[Item](Iterator[Item]):
    """An iterator that several threads may use at the same time."""

    def __init__(self, items: Sequence[Item]) -> None:
        self._items = iter(items)
        self._lock = new_lock()
        self.watch: Callable[[float], None] | None = getattr(_state, "watch", None)
        self._stop: threading.Event | None = getattr(_state, "stop", None)
        self.outer: _Queue[Any] | None = getattr(_state, "queue", None)  # this queue is part of one of its items
        self._is_off = False

    @property
    def is_off(self) -> bool:
        """Whether items in progress must end soon. This is not the case after `close`, which only starts no more."""
        is_stopped = self._stop is not None and self._stop.is_set()
        return self._is_off or is_stopped or (self.outer is not None and self.outer.is_off)

    def __next__(self) -> Item:
        if self.is_off:
            raise Stopped
        with self._lock:
            return next(self._items)

    def close(self) -> None:
        with self._lock:
            self._items = iter(())

    def call_off(self) -> None:
        """Make the threads that use this queue stop as soon as they can."""
        self._is_off = True


_MOST_RESTING = 2  # idle `Threads` to keep; a call needs two, one for tasks and one for kernels
_lock = new_lock()
_active: Threads | None = None
_resting: list[Threads] = []


@contextmanager
def own_threads() -> Iterator[Threads]:
    """Provide threads for exclusive use.

    Afterwards they are kept idle for the next call, because starting threads takes longer than a short call. After an
    exception they are shut down instead, so that no thread keeps working for a call that is over.
    """
    threads = _taken()
    try:
        yield threads
    except BaseException:
        threads.shutdown()
        raise
    _give_back(threads)


@contextmanager
def compute_threads(*, uses_blas: bool = True) -> Iterator[Threads]:
    """Provide threads for computing, with BLAS limited to one thread each if it is used.

    All callers that are inside at the same time share them. An engine that enters once around a run thus keeps the
    buffers of its kernels allocated. When the last caller leaves, the buffers are freed, and the threads are kept idle
    or, if the work of any caller failed, shut down.
    """
    global _active
    user = object()
    try:
        with _lock:
            threads = _active = _active or _taken()
            threads.users.add(user)
        with single_threaded_blas() if uses_blas else nullcontext():
            yield threads
        _leave(user, has_failed=False)
    except BaseException:
        _leave(user, has_failed=True)
        raise


def _leave(user: object, *, has_failed: bool) -> None:
    """End a `compute_threads`, even if Ctrl-C has interrupted its beginning or this function."""
    global _active
    with _lock:
        if (threads := _active) is None:
            return
        threads.users.discard(user)
        threads.has_failed |= has_failed
        if threads.users:
            return
        _active = None
    threads.shutdown() if threads.has_failed else _give_back(threads)


def _taken() -> Threads:
    try:
        return _resting.pop()
    except IndexError:
        return Threads()


def _give_back(threads: Threads) -> None:
    threads.rest()
    if len(_resting) < _MOST_RESTING:
        _resting.append(threads)
    else:
        threads.shutdown()


def _forget() -> None:
    global _lock, _active
    _lock, _active = new_lock(), None
    _resting.clear()


if hasattr(os, "register_at_fork"):  # a forked child has none of its parent's threads
    os.register_at_fork(after_in_child=_forget)
