"""Events of a run, for progress, traces and counters. Times are those of `time.perf_counter`, in seconds."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from time import perf_counter

__all__ = [
    "BytesRead",
    "BytesUploaded",
    "BytesWritten",
    "DeviceBusy",
    "Emit",
    "Event",
    "ResultLoaded",
    "ResultMerged",
    "ResultSaved",
    "TaskDone",
    "TaskRetried",
    "TaskStarted",
    "TileAdvanced",
    "TileDone",
    "task_events",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """Something that a thread did from `start` to `stop`.

    Parameters
    ----------
    task : int
        Index of the task; -1 if it belongs to no task.
    start, stop : float
        Times of `time.perf_counter` in the calling process, in seconds. Those from other machines are as accurate as
        the machines agree on the time of day.
    lane : str
        Name of the thread. If an executor ran it in another process, that is named too, by its machine and id.
    """

    task: int
    start: float
    stop: float = field(default_factory=perf_counter)
    lane: str = field(default_factory=lambda: threading.current_thread().name)

    @property
    def kind(self) -> str:
        """The name of the event's type."""
        return type(self).__name__

    @property
    def name(self) -> str:
        """A short label for plots and traces."""
        return f"task {self.task}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskStarted(Event):
    """A worker started a task."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BytesRead(Event):
    """Queries, or keys and values, were read from the source, or viewed in place.

    Parameters
    ----------
    what : {"queries", "keys"}
        What was read; "keys" includes the values.
    n_bytes : int
        Number of bytes.
    """

    what: str
    n_bytes: int

    @property
    def name(self) -> str:
        """What was read."""
        return f"read {self.what}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BytesUploaded(Event):
    """The copying of inputs to a device was started. The device copies while it computes.

    Parameters
    ----------
    n_bytes : int
        Number of bytes.
    """

    n_bytes: int

    @property
    def name(self) -> str:
        """A label for the copy."""
        return "copy to device"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceBusy(Event):
    """A device copied or computed from `start` to `stop`, by its own clock. The event is emitted some time later.

    `BytesUploaded` and `TileDone`, in contrast, show when work was given to the device. A device has a lane for each
    kind of work, since it can copy in both directions while it computes. Copies belong to no task.

    Parameters
    ----------
    device : str
        Name of the device.
    what : {"copy in", "compute", "copy out"}
        What the device did.
    n_bytes : int
        Number of bytes copied.
    """

    device: str
    what: str
    n_bytes: int = 0

    @property
    def kind(self) -> str:
        """What the device did."""
        return self.what

    @property
    def name(self) -> str:
        """What the device did, and for which task."""
        return self.what if self.task < 0 else f"{self.what} {self.task}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TileDone(Event):
    """A kernel call for some rows and columns of the scores ended, or rows were skipped because they see no column.

    Parameters
    ----------
    n_rows, n_columns : int
        Number of rows and columns, for each of the task's heads.
    """

    n_rows: int
    n_columns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TileAdvanced(Event):
    """A kernel call that takes long is partly done. It is an instant, and comes a few times a second on the CPU.

    Parameters
    ----------
    n_rows, n_columns : int
        Number of rows and columns of the call, for each of the task's heads.
    share : float
        Approximate share of the call's rows that are done, from 0 to 1.
    """

    n_rows: int
    n_columns: int
    share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDone(Event):
    """A task was completed. `start` is the time at which it was started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskRetried(Event):
    """A task ran out of memory, and is divided and computed part by part.

    Parameters
    ----------
    depth : int
        Number of times it has been divided.
    reason : str
        Error message.
    """

    depth: int
    reason: str

    @property
    def name(self) -> str:
        """The task and the depth."""
        return f"task {self.task} divided ({self.depth})"


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultMerged(Event):
    """The Tiler took the result of a task, and merged it with earlier results for the same rows, if any.

    Parameters
    ----------
    n_bytes : int
        Size of the result in bytes.
    spilled_bytes : int
        Number of bytes written to and read from a scratch file in doing so.
    """

    n_bytes: int
    spilled_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultSaved(Event):
    """The result of a task was written to the directory of a job.

    Parameters
    ----------
    n_bytes : int
        Number of bytes.
    """

    n_bytes: int

    @property
    def name(self) -> str:
        """The task whose result was saved."""
        return f"keep {self.task}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultLoaded(Event):
    """The result of a task from an earlier run was read from the directory of a job.

    Parameters
    ----------
    n_bytes : int
        Number of bytes.
    """

    n_bytes: int

    @property
    def name(self) -> str:
        """The task whose result was loaded."""
        return f"resume {self.task}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BytesWritten(Event):
    """Rows of the output were written.

    Parameters
    ----------
    n_bytes : int
        Number of bytes.
    spilled_bytes : int
        Number of bytes read from a scratch file in doing so.
    """

    n_bytes: int
    spilled_bytes: int = 0

    @property
    def name(self) -> str:
        """What was written."""
        return "write output"


# Function that is called with each event, from the thread in which it happened; None for no listener
type Emit = Callable[[Event], object] | None


@contextmanager
def task_events(task: int, emit: Emit, records: bool) -> Iterator[tuple[Emit, list[Event]]]:
    """Emit the start and the end of a task; yield the function for its other events, and a list of all of them.

    With `records`, events are added to the list instead of being passed to `emit`. Otherwise the list stays empty.
    """
    events: list[Event] = []
    tell, start = events.append if records else emit, perf_counter()
    if tell is not None:
        tell(TaskStarted(task=task, start=start))
    yield tell, events
    if tell is not None:
        tell(TaskDone(task=task, start=start))
