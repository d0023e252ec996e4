"""The order that streams and events guarantee: which copies may still be pending, and which operations race.

Every stream (a `Lane`) has a vector clock. For each lane, it holds the tick of the last operation that is certain to
have ended before the next operation of this stream starts. Waiting for an event joins clocks. Two operations on the
same bytes, at least one of which writes, race unless the clock of the later one includes the tick of the earlier one.

Time is simulated. An operation starts when its stream has finished all earlier work and everything that it waits for,
and its duration is proportional to its bytes. The host needs 1 µs to submit an operation, and its waits take simulated
time as well. Operations that overlap on a GPU therefore overlap here.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

Clock = dict[int, int]
SUBMIT_SECONDS, BYTES_A_SECOND = 1e-6, 1e9


class RaceError(AssertionError):
    """Raised if two operations on the same memory, at least one of which writes, are not ordered."""


def join(clock: Clock, other: Clock) -> None:
    for lane, tick in other.items():
        if clock.get(lane, 0) < tick:
            clock[lane] = tick


@dataclass(slots=True)
class Access:
    """An access of one operation to a part of a block, or to all of it if `view` is None."""

    lane: int
    tick: int
    view: np.ndarray | None
    writes: bool
    what: str
    low: int = 0
    high: int = 1 << 63

    def __post_init__(self) -> None:
        if self.view is not None:
            self.low, self.high = np.lib.array_utils.byte_bounds(self.view)

    def is_before(self, clock: Clock) -> bool:
        return clock.get(self.lane, 0) >= self.tick

    @property
    def is_solid(self) -> bool:
        return self.view is None or self.view.flags.c_contiguous

    def overlaps(self, other: Access) -> bool:
        if self.high <= other.low or other.high <= self.low:
            return False
        if (self.is_solid and other.is_solid) or self.view is None or other.view is None:
            return True
        try:
            return np.shares_memory(self.view, other.view, max_work=100_000)
        except np.exceptions.TooHardError:
            return True

    def replaces(self, old: Access) -> bool:
        """Return whether every operation that races with `old`, an earlier access, also races with this one."""
        covers = self.low <= old.low and old.high <= self.high
        return covers and (self.writes or (self.lane == old.lane and not old.writes)) and self.is_solid


@dataclass(slots=True, eq=False)
class Block:
    """Memory from one allocation, on the device with the number `device`, or pinned on the host if that is None."""

    buffer: np.ndarray
    device: int | None
    lane: Lane | None  # the stream that was current when it was allocated
    history: list[Access] = field(default_factory=list)
    base: int = field(init=False)
    size: int = field(init=False)

    def __post_init__(self) -> None:
        self.base, self.size = self.buffer.ctypes.data, self.buffer.nbytes

    def poison(self) -> None:
        """Overwrite with bytes that are NaN in every floating-point type."""
        self.buffer.fill(0xFF)


@dataclass(slots=True, eq=False)
class Lane:
    """The state of one stream."""

    index: int
    device: int
    ptr: int
    is_blocking: bool
    clock: Clock = field(default_factory=dict)
    queue: deque[tuple[int, Callable[[], Any]]] = field(default_factory=deque)
    seconds: float = 0.0  # simulated time at which all submitted work has ended

    @property
    def tick(self) -> int:
        return self.clock.get(self.index, 0)

    def next_tick(self) -> int:
        self.clock[self.index] = self.tick + 1
        return self.tick

    def __str__(self) -> str:
        return f"stream {self.ptr or 'null'} of device {self.device}"


@dataclass(slots=True, frozen=True)
class Mark:
    """A point in a lane that an event recorded."""

    lane: Lane
    tick: int
    clock: Clock
    seconds: float


class Timeline:
    """All lanes, and the host, whose threads share one clock: what one has waited for counts for all."""

    def __init__(self, eager: bool) -> None:
        self.eager = eager
        self.lock = threading.RLock()
        self.host: Clock = {}
        self.seconds = 0.0  # simulated time of the host
        self.lanes: dict[tuple[int, int], Lane] = {}
        self.problems: list[str] = []

    def lane(self, device: int, ptr: int) -> Lane:
        """Return a stream by its handle; 0 is the null stream of the device."""
        with self.lock:
            if ptr == 0 and (device, 0) not in self.lanes:
                self.lanes[device, 0] = Lane(len(self.lanes), device, 0, is_blocking=True)
            found = self.lanes.get((device, ptr)) or next(
                (x for x in self.lanes.values() if x.ptr == ptr and ptr), None
            )
            if found is None:
                raise ValueError(f"{ptr:#x} is no stream")
            return found

    def new_lane(self, device: int, is_blocking: bool) -> Lane:
        with self.lock:
            ptr = 0x1000 + 0x10 * len(self.lanes)
            return self.lanes.setdefault((device, ptr), Lane(len(self.lanes), device, ptr, is_blocking))

    def submit(
        self,
        lane: Lane,
        what: str,
        accesses: Iterable[tuple[Block, np.ndarray, bool]],
        work: Callable[[], Any],
        later: bool = False,
    ) -> Any:
        """Submit an operation to a stream; run it now, after all that it waits for, or if `later`, only when needed."""
        with self.lock:
            self._obey_null_stream(lane)
            join(lane.clock, self.host)
            tick, accesses = lane.next_tick(), list(accesses)
            self.seconds += SUBMIT_SECONDS
            lane.seconds = max(lane.seconds, self.seconds) + sum(x.nbytes for _, x, _ in accesses) / BYTES_A_SECOND
            self.note(lane, what, accesses)
            if later and not self.eager:
                lane.queue.append((tick, work))
                return None
            self.run(lane)
            return work()

    def note(self, lane: Lane, what: str, accesses: Iterable[tuple[Block, np.ndarray, bool]]) -> None:
        """Record the accesses of the operation last submitted to a stream; raise if it races with another operation."""
        with self.lock:
            new = [(block, self._checked(lane, what, block, view, w)) for block, view, w in accesses if view.size]
            for block, access in new:
                kept = [a for a in block.history if not (a.is_before(lane.clock) and access.replaces(a))]
                block.history[:] = [*kept, access]

    def _checked(self, lane: Lane, what: str, block: Block, view: np.ndarray, writes: bool) -> Access:
        new = Access(lane.index, lane.tick, view, writes, f"{what} on {lane}")
        block.history[:] = [old for old in block.history if not old.is_before(self.host)]
        for old in block.history:
            if (old.writes or writes) and not old.is_before(lane.clock) and old.overlaps(new):
                verbs = ["writes" if a.writes else "reads" for a in (new, old)]
                raise RaceError(f"race: {new.what} {verbs[0]} what {old.what} {verbs[1]}, and did not wait for it")
        return new

    def run(self, lane: Lane, until: int | None = None) -> None:
        """Run the pending operations of a stream in order, all of them or those up to a tick."""
        while lane.queue and (until is None or lane.queue[0][0] <= until):
            lane.queue.popleft()[1]()

    def record(self, lane: Lane) -> Mark:
        with self.lock:
            self._obey_null_stream(lane)
            return Mark(lane, lane.tick, dict(lane.clock), max(lane.seconds, self.seconds))

    def wait(self, lane: Lane, mark: Mark) -> None:
        """Make all later work of a stream wait for a mark."""
        with self.lock:
            join(lane.clock, mark.clock)
            lane.seconds = max(lane.seconds, mark.seconds)
            if mark.lane.queue and mark.lane is not lane:
                lane.queue.append((lane.next_tick(), lambda: self.run(mark.lane, mark.tick)))

    def reach(self, mark: Mark) -> None:
        """Make the host wait for a mark."""
        with self.lock:
            self.run(mark.lane, mark.tick)
            join(self.host, mark.clock)
            self.seconds = max(self.seconds, mark.seconds)
            self.check()

    def is_reached(self, mark: Mark) -> bool:
        """Return whether a mark is reached: if eager, by simulated time; otherwise, only from the second poll on."""
        with self.lock:
            known = all(self.host.get(lane, 0) >= tick for lane, tick in mark.clock.items())
            self.seconds += SUBMIT_SECONDS
            before, is_over = self.seconds, mark.seconds <= self.seconds
            if is_over or not self.eager:
                self.reach(mark)
                self.seconds = before  # polling does not wait
            return known or (self.eager and is_over)

    def synchronize(self, lanes: Iterable[Lane]) -> None:
        with self.lock:
            for lane in lanes:
                self.reach(self.record(lane))

    def free(self, block: Block) -> None:
        """Overwrite a block that is no longer referenced, after the pending work of its stream.

        A pool may reuse the block at once for the same stream, so all accesses must be ordered before the next work of
        that stream. Pinned memory may be reused by any stream, so the host must have waited for its accesses. A
        finalizer cannot raise, so violations are stored for `check`.
        """
        with self.lock:
            clock = dict(self.host)
            if block.lane is not None:
                self._obey_null_stream(block.lane)
                join(clock, block.lane.clock)
            for user in block.history:
                if not user.is_before(clock):
                    kind = "pinned memory" if block.device is None else f"memory of {block.lane}"
                    self.problems.append(f"race: {kind} is freed while {user.what} may still use it")
                    break
            else:
                if block.lane is not None and block.lane.queue:
                    block.lane.queue.append((block.lane.tick, block.poison))
                    return
            block.poison()

    def check(self) -> None:
        """Raise `RaceError` for the violations that finalizers found."""
        with self.lock:
            problems, self.problems = self.problems, []
        if problems:
            raise RaceError("; ".join(problems))

    def _obey_null_stream(self, lane: Lane) -> None:
        """Make a null stream wait for all blocking streams of its device, or a blocking stream for the null stream."""
        if not lane.is_blocking:
            return
        for other in list(self.lanes.values()):
            if other is not lane and other.device == lane.device and other.is_blocking and 0 in (lane.ptr, other.ptr):
                self.wait(lane, Mark(other, other.tick, dict(other.clock), other.seconds))
