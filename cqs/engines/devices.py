"""An engine for devices such as GPUs. Each has its own thread, and no data is exchanged between them."""

import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from contextvars import copy_context
from dataclasses import dataclass, replace
from math import prod
from typing import Any

from cqs.backend import Device, Download, Session, TimedSession
from cqs.backend.arrays import dtype_of, plain_arithmetic
from cqs.backend.choosing import numbered
from cqs.backend.modes import Modes
from cqs.backend.threads import stopped_by
from cqs.engines.turns import Accept, Turns
from cqs.engines.uploads import DeviceSource, Uploads
from cqs.errors import OptionError
from cqs.events import DeviceBusy, Event
from cqs.feeds import Direct, Feed, ReadAhead
from cqs.locks import new_lock
from cqs.machine import has_threads
from cqs.partial import Partial
from cqs.schedule import Plan, Task
from cqs.schedule.task import PlannedRead
from cqs.sources.hdf5 import holds_hdf5_lock
from cqs.types import DType
from cqs.worker import TaskResult, Worker

__all__ = ["DeviceEngine"]

_HOST_BYTES = 256 << 20  # for each device: of inputs on disk that are read ahead, and of results that wait
_MOST_AHEAD = 2  # tasks that one of several devices draws in advance: one is uploaded, one is read


@dataclass(frozen=True, slots=True)
class DeviceEngine:
    """Engine that runs tasks on one or more devices.

    The devices draw their tasks from a shared list, so a faster device computes more of them. Tasks are drawn a little
    in advance, so that their inputs are read and uploaded while the device computes.

    Parameters
    ----------
    devices : tuple of Device
        Devices to compute on, at least one.
    reads_ahead : bool
        Whether to read inputs ahead in a separate thread, which helps if they are in files.
    """

    devices: tuple[Device, ...]
    reads_ahead: bool = False

    def __post_init__(self) -> None:
        if not self.devices:
            raise OptionError.of("devices", "name at least one device", "none", "leave it out for the first GPU")

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        """Run tasks and pass on their results in the plan's order.

        Results are in host memory, unless the plan keeps sums on the device. If this process cannot start threads, or
        they might wait for this one inside a loop of h5py, the first device computes everything.
        """
        has_files = self.reads_ahead or plan.setting.output == "written"
        devices = self.devices if has_threads() and not (has_files and holds_hdf5_lock()) else self.devices[:1]
        drawn = _Drawn(plan, range(len(plan)) if tasks is None else tasks, len(devices))
        if len(devices) == 1:
            self._run_on(devices[0], devices[0].name, drawn, worker, accept)
        else:
            self._run_on_all(drawn, worker, accept)

    def _run_on_all(self, drawn: _Drawn, worker: Worker, accept: Accept) -> None:
        """Run the tasks on several devices, each with its own thread, and pass on results in the plan's order."""
        turns, stop = Turns(accept, drawn.tasks, _most_waiting(drawn.plan) * len(self.devices)), threading.Event()
        failures: list[BaseException] = []
        modes = Modes.of_this_thread()

        def work(device: Device, name: str) -> None:
            try:
                with stopped_by(stop), plain_arithmetic(), modes.entered():
                    self._run_on(device, name, drawn, worker, turns.add)
            except BaseException as error:
                failures.append(error)
                drawn.close()
                turns.close()

        named = zip(self.devices, numbered(device.name for device in self.devices), strict=True)
        threads = [
            threading.Thread(target=copy_context().run, args=(work, device, name), name=f"cqs-{name}")
            for device, name in named
        ]
        try:
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        finally:
            stop.set()
            drawn.close()
            turns.close()
            for thread in filter(threading.Thread.is_alive, threads):
                thread.join()
        if failures:
            raise failures[0]

    def _run_on(self, device: Device, name: str, drawn: _Drawn, worker: Worker, pass_on: Accept) -> None:
        """Run the tasks that one device draws. Its events carry `name`, which is unique in this run."""
        with device.opened(drawn.plan.setting.memory) as session:
            self._run_in(session, device, name, drawn, worker, pass_on)  # nothing on the device outlives this call

    def _run_in(
        self, session: Session, device: Device, name: str, drawn: _Drawn, worker: Worker, pass_on: Accept
    ) -> None:
        plan, share = drawn.plan, drawn.share()
        with ExitStack() as reading:
            device_worker = replace(worker, source=DeviceSource(worker.source, session))
            host: Feed = Direct(worker.source, worker.emit)
            if self.reads_ahead:
                ahead = ReadAhead(worker.source, share.reads(), _HOST_BYTES, worker.emit)
                host = reading.enter_context(ahead.running())
                reading.callback(share.close)  # before the reading thread is joined: it may wait for a task
            feed = Uploads(session, host, share.reads_so_far(), plan.slot_bytes, worker.emit)
            timed = session if worker.emit is not None and isinstance(session, TimedSession) else None
            if timed is not None and worker.emit is not None:
                timed.listen(_renamed(worker.emit, device.name, name))
            results = (_timed(device_worker, timed, task).run(task, feed=feed) for task in share.tasks())
            dtype = dtype_of(session.xp, plan.result_dtype)
            for result in results if plan.keeps_sums_on_device else _returned(results, session, dtype):
                # merging on the device counts as computing, but not if complete rows are downloaded as well
                is_merged = plan.keeps_sums_on_device and not plan.completed_rows(result.task.index)
                with timed.timed(result.task.index) if timed is not None and is_merged else nullcontext():
                    pass_on(result)
                del result  # frees its memory before the next task runs


def _most_waiting(plan: Plan) -> int:
    """Return how many results of a device may wait for their turn. Groups of queries may differ widely in work."""
    result_bytes = prod(plan.problem.lse_shape) * plan.problem.row_bytes(plan.result_dtype, plan.setting.n_sums)
    may_wait = plan.completes_each and not plan.setting.keeps_results  # a job would lose them if it is interrupted
    return max(2, _HOST_BYTES * len(plan) // max(result_bytes, 1)) if may_wait else 2


def _renamed(emit: Callable[[Event], object], device_name: str, name: str) -> Callable[[Event], object]:
    """Return a listener that reports the events of a device under another name."""

    def rename(event: Event) -> None:
        if isinstance(event, DeviceBusy):
            event = replace(event, device=name, lane=f"{name} {event.what}")
        emit(event)

    return emit if name == device_name else rename


def _timed(worker: Worker, timed: TimedSession | None, task: Task) -> Worker:
    """Return a worker whose kernel calls for a task are timed on the device; `worker` itself if `timed` is None."""
    if timed is None:
        return worker

    def attend(*args: Any, **options: Any) -> Partial:
        with timed.timed(task.index):
            return worker.attend(*args, **options)

    return replace(worker, attend=attend)


def _returned(results: Iterator[TaskResult], session: Session, dtype: DType) -> Iterator[TaskResult]:
    """Yield results in host memory, with outputs of the given dtype. Each is downloaded while the next is computed."""
    previous: _Return | None = None
    for result in results:
        # first free the previous one, since a download may copy its result on the device
        arrived = [] if previous is None else [previous.result()]
        previous = _Return.of(result, session, dtype)
        del result
        if arrived:
            yield arrived.pop()
    if previous is not None:
        yield previous.result()


@dataclass(frozen=True, slots=True, eq=False)
class _Return:
    """A result that is being downloaded from a device."""

    emptied: TaskResult  # without its partials
    downloads: tuple[tuple[Download, ...], ...]  # for each partial: out, lse and, if present, rest

    @classmethod
    def of(cls, result: TaskResult, session: Session, dtype: DType) -> _Return:
        astype = session.xp.astype
        parts = ((astype(p.out, dtype, copy=False), p.lse, p.rest) for p in result.partials)
        downloads = tuple(tuple(session.download(x) for x in part if x is not None) for part in parts)
        return cls(replace(result, partials=()), downloads)

    def result(self) -> TaskResult:
        """Wait for the download, and return the result."""
        partials = tuple(Partial(*(download.result() for download in downloads)) for downloads in self.downloads)
        return replace(self.emptied, partials=partials)


class _Drawn:
    """The shared list of tasks that devices draw from."""

    def __init__(self, plan: Plan, tasks: Sequence[int], n_devices: int) -> None:
        self.plan = plan
        self.tasks = tasks
        self.is_closed = False
        self._n_devices = n_devices
        self._n_drawn = 0
        self._lock = new_lock()

    def next(self) -> int | None:
        """Draw the next task and return its index, or None if there are no more."""
        with self._lock:
            if self.is_closed or self._n_drawn == len(self.tasks):
                return None
            self._n_drawn += 1
            return self.tasks[self._n_drawn - 1]

    def may_draw(self, n_ahead: int) -> bool:
        """Whether a device may draw the task that is `n_ahead` positions after its current one.

        A single device always may. With several devices, enough tasks must remain for all of them to draw as many.
        """
        if self._n_devices == 1:
            return True
        return n_ahead <= _MOST_AHEAD and len(self.tasks) - self._n_drawn >= n_ahead * self._n_devices

    def close(self) -> None:
        """Stop all devices from drawing tasks, and from starting tasks that they have already drawn."""
        with self._lock:
            self.is_closed = True

    def share(self) -> _Share:
        """Return the tasks of one device, which are drawn lazily."""
        return _Share(self)


class _Share:
    """The tasks of one device, drawn shortly before it computes them. Its iterators may run in different threads."""

    def __init__(self, drawn: _Drawn) -> None:
        self._drawn = drawn
        self._indices: list[int | None] = []
        self._n_begun = 0
        self._is_closed = False
        self._lock = new_lock()  # held by `with`, see `cqs.engines.turns.Turns`
        self._changed = threading.Condition(self._lock)

    def tasks(self) -> Iterator[Task]:
        """Yield the tasks to compute. Requesting a task means that the one before it is done."""
        for n in itertools.count():
            with self._lock:
                self._n_begun = n + 1
                self._changed.notify_all()
                index = self._nth(n)
            if index is None or self._drawn.is_closed:
                return
            yield self._drawn.plan.task(index)

    def reads(self) -> Iterator[PlannedRead]:
        """Yield the reads of all tasks. Block while the next task may not be drawn yet."""
        for n in itertools.count():
            with self._lock:
                while not (self._is_closed or self._may_know(n)):
                    self._changed.wait()
                index = None if self._is_closed else self._nth(n)
            if index is None:
                return
            yield from self._drawn.plan.reads_of(self._drawn.plan.task(index))

    def reads_so_far(self) -> Iterator[PlannedRead | None]:
        """Yield the reads of all tasks. Yield None while the next task may not be drawn yet."""
        for n in itertools.count():
            while not self._may_know(n):
                yield None
            with self._lock:
                index = self._nth(n)
            if index is None:
                return
            yield from self._drawn.plan.reads_of(self._drawn.plan.task(index))

    def close(self) -> None:
        """End `reads`, and wake the thread that waits in it."""
        with self._lock:
            self._is_closed = True
            self._changed.notify_all()

    def _may_know(self, n: int) -> bool:
        """Whether the n-th task has been drawn, or may be drawn now."""
        return n < max(len(self._indices), self._n_begun) or self._drawn.may_draw(n + 1 - self._n_begun)

    def _nth(self, n: int) -> int | None:
        """Return the index of the n-th task, drawing it if necessary. None means that there are no more tasks."""
        if n == len(self._indices):
            self._indices.append(self._drawn.next())
            self._changed.notify_all()
        return self._indices[n]
