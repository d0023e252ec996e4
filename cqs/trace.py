"""Recording of events: kept in memory and counted, or written as a trace for Perfetto and Chrome."""

import json
import math
import os
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, fields
from time import perf_counter
from types import TracebackType
from typing import Any, Self

from cqs.checks import whole_number
from cqs.errors import OutputError
from cqs.events import (
    BytesRead,
    BytesWritten,
    DeviceBusy,
    Event,
    ResultLoaded,
    ResultMerged,
    ResultSaved,
    TaskDone,
    TaskRetried,
    TaskStarted,
    TileAdvanced,
    TileDone,
)
from cqs.locks import new_lock

__all__ = ["Counters", "Recorder", "TraceFile", "hidden_share", "write_chrome_trace"]

_LABELS = {"TileDone": "tile", "ResultMerged": "merge"}  # for events whose `name` is only that of the task
_NOT_ARGS = {"start", "stop", "lane"}
_PID = 1  # the same for all lanes, so that they are shown together


@dataclass(frozen=True, slots=True)
class Counters:
    """Totals over the events of a run. Sizes in bytes have the same names as in `Plan.traffic`, which predicts them.

    Bytes are only counted for attention itself, not for gradients and maps.

    Parameters
    ----------
    n_tasks, n_tiles, n_retries : int
        Number of completed tasks, of kernel calls, and of times that a task was divided because memory ran out.
    read : int
        Bytes of queries, keys and values that workers read from the source.
    results : int
        Bytes of partial results that the Tiler received.
    spilled : int
        Bytes written to and read from a scratch file.
    written : int
        Bytes of the output.
    saved, loaded : int
        Bytes of results written to and read from the directory of a job.
    """

    n_tasks: int = 0
    n_tiles: int = 0
    n_retries: int = 0
    read: int = 0
    results: int = 0
    spilled: int = 0
    written: int = 0
    saved: int = 0
    loaded: int = 0

    @classmethod
    def of(cls, events: Iterable[Event]) -> Self:
        """Return the totals over some events."""
        totals = dict.fromkeys((field.name for field in fields(cls)), 0)
        for event in events:
            for name, n in _counts(event):
                totals[name] += n
        return cls(**totals)


def _counts(event: Event) -> Iterable[tuple[str, int]]:
    """Return the counters that an event increases, and by how much."""
    match event:
        case BytesRead():
            return (("read", event.n_bytes),)
        case TileDone():
            return (("n_tiles", 1),)
        case TaskDone():
            return (("n_tasks", 1),)
        case TaskRetried():
            return (("n_retries", 1),)
        case ResultMerged():
            return ("results", event.n_bytes), ("spilled", event.spilled_bytes)
        case ResultSaved():
            return (("saved", event.n_bytes),)
        case ResultLoaded():
            return (("loaded", event.n_bytes),)
        case BytesWritten():
            return ("written", event.n_bytes), ("spilled", event.spilled_bytes)
    return ()


class Recorder:
    """Listener that keeps the latest events of a run and counts all of them; see `on_event` in `cqs.attention`.

    Parameters
    ----------
    most : int
        Maximum number of events to keep, about 300 bytes each. The default takes at most 3 MiB, which no memory limit
        includes. If there are more events, the latest are kept. With 0, events are only counted.

    Notes
    -----
    It may be called from any thread. To keep all events of a long run, write them to a file: `TraceFile`.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> from cqs.trace import Recorder
    >>> x, recorder = np.ones((2, 700, 8), np.float32), Recorder()
    >>> plan = cqs.plan(x, x, x, workers=7)
    >>> _ = cqs.attention(x, x, x, workers=7, on_event=recorder)
    >>> recorder.counters.read == plan.traffic.read
    True
    """

    def __init__(self, most: int = 10_000) -> None:
        self._lock = new_lock()
        self._latest: deque[Event] = deque(maxlen=whole_number("most", most, 0, "with 0 events are only counted"))
        self._totals = dict.fromkeys((field.name for field in fields(Counters)), 0)
        self._n_events = 0

    def __call__(self, event: Event) -> None:
        """Record an event."""
        with self._lock:
            self._latest.append(event)
            self._n_events += 1
            for name, n in _counts(event):
                self._totals[name] += n

    def __iter__(self) -> Iterator[Event]:
        """Iterate over the `events`."""
        return iter(self.events)

    @property
    def events(self) -> tuple[Event, ...]:
        """The events that are kept, in the order in which they arrived. `cqs.plot.timeline` draws them."""
        with self._lock:
            return tuple(self._latest)

    @property
    def n_dropped(self) -> int:
        """The number of events that are no longer kept."""
        with self._lock:
            return self._n_events - len(self._latest)

    @property
    def counters(self) -> Counters:
        """The totals over all events, including those that are no longer kept."""
        with self._lock:
            return Counters(**self._totals)


class TraceFile:
    """Listener that writes events to a file as they arrive, in Chrome's trace event format, and keeps none in memory.

    Open it with https://ui.perfetto.dev or chrome://tracing, which show a timeline for each thread. An incomplete file
    can be opened as well.

    Parameters
    ----------
    path : str or Path
        Path of the file. An existing file is replaced.
    zero : float, optional
        Time at which the trace starts; by default now.

    Raises
    ------
    OutputError
        If the file cannot be created. Later errors do not stop the run, and are raised by `close`.

    Examples
    --------
    >>> import numpy as np, cqs, tempfile
    >>> x = np.ones((2, 700, 8), np.float32)
    >>> with tempfile.TemporaryDirectory() as folder, TraceFile(f"{folder}/trace.json") as trace:
    ...     out = cqs.attention(x, x, x, on_event=trace)
    """

    def __init__(self, path: str | os.PathLike[str], zero: float | None = None) -> None:
        self.path = os.fspath(path)
        self._zero = perf_counter() if zero is None else zero
        self._lock = new_lock()
        self._lanes: dict[str, int] = {}
        self._failure: OSError | None = None
        try:
            # line-buffered, so that the file is usable if the process is killed
            self._file = open(self.path, "w", buffering=1, encoding="utf-8")  # noqa: SIM115  # closed by `close`
        except OSError as error:
            raise OutputError(f"{self.path} cannot be written: {error.strerror}; write the trace elsewhere") from None
        self._write({"name": "process_name", "ph": "M", "pid": _PID, "args": {"name": "cqs"}}, first=True)

    def __call__(self, event: Event) -> None:
        """Write an event."""
        with self._lock:
            if self._failure is not None or self._file.closed:
                return
            if event.lane not in self._lanes:
                self._lanes[event.lane] = len(self._lanes) + 1
                name = {"name": "thread_name", "ph": "M", "pid": _PID, "tid": self._lanes[event.lane]}
                self._write(name | {"args": {"name": event.lane}})
            self._write(_entry(event, self._lanes[event.lane], self._zero))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.close()
        except OutputError:
            if error is None:  # otherwise let the original error propagate
                raise

    def close(self) -> None:
        """Complete the file. Later events are ignored."""
        with self._lock:
            if not self._file.closed:
                try:
                    with closing(self._file):
                        self._file.write("\n]\n")
                except OSError as error:
                    self._failure = self._failure or error
            if self._failure is not None:
                raise OutputError(f"{self.path} cannot be written: {self._failure.strerror}; the trace is not complete")

    def _write(self, entry: dict[str, Any], first: bool = False) -> None:
        try:
            self._file.write(("[\n" if first else ",\n") + json.dumps(entry, separators=(",", ":"), default=int))
        except OSError as error:
            self._failure = error


def write_chrome_trace(events: Iterable[Event], path: str | os.PathLike[str]) -> None:
    """Write events, for example of a `Recorder`, to a file in Chrome's trace event format, which Perfetto opens.

    Parameters
    ----------
    events : iterable of Event
        Events in any order. Times in the trace are relative to the earliest.
    path : str or Path
        Path of the file. An existing file is replaced.

    Raises
    ------
    OutputError
        If the file cannot be written.

    References
    ----------
    *Trace Event Format*, https://docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU.
    """
    recorded = list(events)
    with TraceFile(path, zero=min((event.start for event in recorded), default=0.0)) as trace:
        for event in recorded:
            trace(event)


def hidden_share(events: Iterable[Event]) -> float | None:
    """Return the fraction of copying time in which devices also computed; None if nothing was copied.

    Parameters
    ----------
    events : iterable of Event
        Events in any order. Only `cqs.events.DeviceBusy` is used. Simultaneous copies in both directions count once.

    Examples
    --------
    >>> from cqs.events import DeviceBusy
    >>> copy = DeviceBusy(task=-1, start=0.0, stop=4.0, device="a", what="copy in")
    >>> hidden_share([copy, DeviceBusy(task=0, start=1.0, stop=9.0, device="a", what="compute")])
    0.75
    """
    spans: dict[str, tuple[list[tuple[float, float]], list[tuple[float, float]]]] = {}
    for event in events:
        if isinstance(event, DeviceBusy):
            copies, computes = spans.setdefault(event.device, ([], []))
            (computes if event.what == "compute" else copies).append((event.start, event.stop))
    copied = sum(_length(copies) for copies, _ in spans.values())
    computed = sum(_length(computes) for _, computes in spans.values())
    either = sum(_length([*copies, *computes]) for copies, computes in spans.values())
    return (copied + computed - either) / copied if copied else None


def _length(spans: Iterable[tuple[float, float]]) -> float:
    """Return the total time covered by some spans."""
    length, end = 0.0, -math.inf
    for start, stop in sorted(spans):
        length += max(stop - max(start, end), 0.0)
        end = max(end, stop)
    return length


def _entry(event: Event, tid: int, zero: float) -> dict[str, Any]:
    """Return an event in the trace format: a span ("X"), or an instant ("i") of its thread."""
    args = {field.name: getattr(event, field.name) for field in fields(event) if field.name not in _NOT_ARGS}
    name = _LABELS.get(event.kind, event.name)
    entry = {"name": name, "cat": event.kind, "pid": _PID, "tid": tid, "ts": _microseconds(event.start - zero)}
    if isinstance(event, (TaskStarted, TaskRetried, TileAdvanced)):
        return entry | {"ph": "i", "s": "t", "args": args}
    return entry | {"ph": "X", "dur": _microseconds(event.stop - event.start), "args": args}


def _microseconds(seconds: float) -> float:
    return round(seconds * 1e6, 3)
