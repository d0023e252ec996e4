"""Copying of inputs to a device ahead of the computation, through reusable slots of its memory."""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from time import perf_counter

from cqs.backend import Session, Slot, padded_bytes
from cqs.backend.arrays import is_out_of_memory
from cqs.events import BytesUploaded, Emit
from cqs.feeds import Feed, Loaded, n_bytes_of
from cqs.kernels import KeyChunk
from cqs.schedule import Group, HeadBlock, SlotBytes
from cqs.schedule.task import PlannedRead, Read
from cqs.sources import Source
from cqs.types import Array

__all__ = ["DeviceSource", "Uploads"]

_SMALL_TOKEN, _MANY_TOKENS = 32 << 10, 64  # bytes, and tokens of a group, for which a spare token hardly matters


@dataclass(frozen=True, slots=True, eq=False)
class DeviceSource:
    """Source that returns copies on a device. Used for unplanned reads, such as after a task was divided."""

    source: Source
    session: Session

    def queries(self, group: Group, heads: HeadBlock | None = None) -> Array:
        """Return the group's queries."""
        return self.session.upload(self.source.queries(group, heads))

    def keys(self, group: Group, heads: HeadBlock | None = None) -> KeyChunk:
        """Return the group's keys and values."""
        return KeyChunk(*map(self.session.upload, self.source.keys(group, heads)))


@dataclass(frozen=True, slots=True, eq=False)
class _SizedSlot:
    """A slot, and the size that counts towards the limit: that of the arrays it was made for, without padding."""

    slot: Slot
    n_bytes: int


@dataclass(frozen=True, slots=True, eq=False)
class _Uploaded:
    """Queries or keys that were copied to a slot."""

    task: int
    read: Read
    groups: Loaded
    place: _SizedSlot


class Uploads:
    """Feed that copies the next inputs to a device while the device computes.

    The computing thread starts the copies between kernel launches, which are asynchronous.

    Parameters
    ----------
    session : Session
        Open session of the device.
    feed : Feed
        Feed that supplies the inputs in main memory.
    order : iterator of PlannedRead or None
        Task, group to read for it, and size in bytes, in the order of `take`. None means that the next read is not
        known yet. Nothing is then copied ahead, and the iterator is asked again later. It must not yield None while
        `take` is waiting.
    limits : SlotBytes
        Maximum number of bytes in all slots for keys, and in all slots for queries. Padding does not count: slots are
        rounded up to whole blocks, and have room for one more token, so that they also fit a slightly longer group,
        unless there are few tokens of many heads.
        Only a copy that `take` is waiting for may exceed a limit. With one common limit, queries, which are released
        soon, would use it up, and the keys of the next task would have to wait.
    emit : function, optional
        Function that is called with an event for each group that is copied.
    """

    def __init__(
        self,
        session: Session,
        feed: Feed,
        order: Iterator[PlannedRead | None],
        limits: SlotBytes,
        emit: Emit = None,
    ) -> None:
        self._session = session
        self._feed = feed
        self._order = order
        self._limits = {"keys": limits.keys, "queries": limits.queries}
        self._emit = emit
        self._ready: deque[_Uploaded] = deque()
        self._taken: list[_Uploaded] = []
        self._spare: dict[str, list[_SizedSlot]] = {"queries": [], "keys": []}  # kept apart, since their sizes differ
        self._slot_bytes = {"queries": 0, "keys": 0}
        self._fetched: tuple[int, Read, Loaded | BaseException] | None = None  # taken from the feed, not in a slot yet
        self._skipped: set[int] = set()

    def take(self, read: Read, task: int) -> Loaded:
        """Return queries, or a `KeyChunk`, on the device."""
        while not self._ready:
            self._upload_next(must=True)
        uploaded = self._ready.popleft()
        assert (uploaded.task, uploaded.read) == (task, read), "a worker reads in the order of its plan"
        self._taken.append(uploaded)
        uploaded.place.slot.wait()
        while self._upload_next(only_new=True):
            pass
        return uploaded.groups

    def release(self, groups: Iterable[Loaded]) -> None:
        """Release slots, to be filled again once the computations launched so far are done, and copy the next inputs.

        Copying may wait for pinned memory, and must not delay the next kernel launch. So it starts here, when the
        device has work to do. Only copies to new slots start earlier, in `take`.
        """
        for group in groups:
            uploaded = next((x for x in self._taken if x.groups is group), None)
            if uploaded is not None:
                self._taken.remove(uploaded)
                self._let_go(uploaded)
        while self._upload_next():
            pass

    def skip(self, task: int) -> None:
        """Drop what was copied for a task, and copy nothing more for it."""
        self._skipped.add(task)
        for uploads in self._ready, self._taken:  # `_taken`: if waiting for the copy failed
            for uploaded in [x for x in uploads if x.task == task]:
                uploads.remove(uploaded)
                self._let_go(uploaded)
        if self._fetched is not None and self._fetched[0] == task:
            groups, self._fetched = self._fetched[2], None
            self._feed.release([] if isinstance(groups, BaseException) else [groups])
        self._feed.skip(task)
        self._drop_spare()  # tasks are skipped when memory runs out

    def _let_go(self, uploaded: _Uploaded) -> None:
        uploaded.place.slot.free()
        self._spare[uploaded.read.what].append(uploaded.place)

    def _upload_next(self, must: bool = False, only_new: bool = False) -> bool:
        """Copy the next inputs if a slot is available; return whether they were copied.

        An error of the feed is only raised with `must`, that is, when the inputs are needed.
        """
        start = perf_counter()
        if self._fetched is None:
            self._fetched = self._fetch()
        if self._fetched is None:
            assert not must, "a worker reads no more than its plan says"
            return False
        task, read, groups = self._fetched
        if isinstance(groups, BaseException):
            if not must:
                return False
            self._fetched = None
            raise groups
        try:
            uploaded = self._uploaded(task, read, groups, must, only_new)
        except BaseException:
            if must:  # the caller continues with the next inputs
                self._fetched = None
                self._feed.release([groups])
            raise
        if uploaded is None:
            return False
        self._fetched = None
        self._feed.release([groups])
        self._ready.append(uploaded)
        if self._emit is not None:
            self._emit(BytesUploaded(task=task, start=start, n_bytes=n_bytes_of(groups)))
        return True

    def _uploaded(self, task: int, read: Read, groups: Loaded, must: bool, only_new: bool) -> _Uploaded | None:
        """Start copying arrays to a slot; return None if no slot is available."""
        arrays = groups if isinstance(groups, KeyChunk) else (groups,)
        place = self._place_of(read.what, arrays, must, only_new)
        if place is None:
            return None
        try:
            filled = place.slot.fill(arrays)
        except Exception as error:
            self._spare[read.what].append(place)
            if must or not is_out_of_memory(error):
                raise
            return None
        return _Uploaded(task, read, KeyChunk(*filled) if read.what == "keys" else filled[0], place)

    def _fetch(self) -> tuple[int, Read, Loaded | BaseException] | None:
        """Take the next inputs from the feed; return None if there are none."""
        for entry in self._order:
            if entry is None:
                return None
            task, read, _ = entry
            if task in self._skipped:
                continue
            try:
                return task, read, self._feed.take(read, task)
            except Exception as error:
                return task, read, error
        return None

    def _place_of(self, kind: str, arrays: Sequence[Array], must: bool, only_new: bool) -> _SizedSlot | None:
        """Return a free slot that was used before, a new slot if the limit allows it, or one to wait for."""
        spare, n_bytes = self._spare[kind], sum(array.nbytes for array in arrays)
        size, a_token = padded_bytes(arrays), sum(array.nbytes // max(array.shape[-2], 1) for array in arrays)
        fitting = next((place for place in spare if place.slot.size >= size), None)
        has_room = self._slot_bytes[kind] + n_bytes <= self._limits[kind]
        if fitting is not None and not only_new and (fitting.slot.is_free() or (must and not has_room)):
            spare.remove(fitting)
            return fitting
        if not (has_room or must):
            return None
        if not has_room:
            self._drop_spare()
        is_small = a_token <= max(_SMALL_TOKEN, n_bytes // _MANY_TOKENS)
        slot = self._new_slot(size + a_token * is_small, must)
        if slot is None:
            return None
        self._slot_bytes[kind] += n_bytes
        return _SizedSlot(slot, n_bytes)

    def _new_slot(self, size: int, must: bool) -> Slot | None:
        try:
            return self._session.slot(size)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            if not must:
                return None
        self._drop_spare()
        return self._session.slot(size)

    def _drop_spare(self) -> None:
        """Free the memory of unused slots, after all copies and computations are done."""
        self._session.synchronise()
        for kind, spare in self._spare.items():
            self._slot_bytes[kind] -= sum(place.n_bytes for place in spare)
            spare.clear()
