"""CUDA devices, through CuPy: three streams, slots with events, and a ring of pinned buffers.

CuPy's memory pool reuses memory in the order of one stream, and does not know whether another stream still reads it.
So all memory is allocated on the computing stream. Slots may be freed only after `CudaSession.synchronise`, and a
download keeps its array until it has been copied.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
import numpy.typing as npt
from array_api_compat import is_cupy_array

from cqs.backend.cuda_libraries import cuda_devices, import_cupy, load_libraries
from cqs.backend.cuda_memory import allocate_at_most, own_pool
from cqs.backend.cuda_pinned import Buffer, Ring, copy_on_threads
from cqs.backend.cuda_times import CudaTimes
from cqs.backend.device import ALIGNED_BYTES, row_parts
from cqs.checks import whole_number
from cqs.errors import BackendError
from cqs.events import Event
from cqs.types import Array, Namespace

__all__ = ["SHARE_OF_FREE", "CudaDevice", "arrays_device", "cuda_number", "free_bytes_beside"]

SHARE_OF_FREE = 0.9  # of a device's free memory that a call may use by default
HostArray = npt.NDArray[Any]

_PINNED_BYTES = 8 << 20  # of a pinned buffer


def cuda_number(value: object) -> int:
    """Check that the index of a device is a whole number, and return it as an int."""
    return whole_number("devices", value, 0, "devices count from 0")


@dataclass(frozen=True, slots=True)
class CudaDevice:
    """A GPU that is used through CuPy.

    Parameters
    ----------
    index : int
        Index of the GPU among those that CUDA shows to this process.

    Raises
    ------
    BackendError
        If CuPy, the driver or the device is missing. The message says what to do.
    OptionError
        If the index is not a whole number.
    """

    index: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "index", cuda_number(self.index))
        n_devices = cuda_devices()
        if self.index >= n_devices:
            valid = "0" if n_devices == 1 else f"0..{n_devices - 1}"
            remedy = "`cqs doctor` lists them; CUDA_VISIBLE_DEVICES says which of them a process sees"
            raise BackendError.of("devices", f"be numbers of CUDA devices, {valid}", self.index, remedy)

    @property
    def name(self) -> str:
        """Index and model of the GPU."""
        properties = import_cupy().cuda.runtime.getDeviceProperties(self.index)
        return f"cuda:{self.index} {properties['name'].decode()}"

    @property
    def xp(self) -> Namespace:
        """The array-API namespace of CuPy."""
        import_cupy()
        import array_api_compat.cupy

        return array_api_compat.cupy

    def free_bytes(self) -> int:
        """Return the number of free bytes on the device, including unused memory in CuPy's pool, within its limit."""
        cupy = import_cupy()
        with cupy.cuda.Device(self.index):
            pool = cupy.get_default_memory_pool()
            free = int(cupy.cuda.Device(self.index).mem_info[0] + pool.free_bytes())
            return min(free, max(int(pool.get_limit() - pool.used_bytes()), 0)) if pool.get_limit() else free

    @contextmanager
    def opened(self, memory: int | None = None) -> Iterator[CudaSession]:
        """Make the GPU current in this thread, with its own streams and memory pool. See `cqs.backend.Device`."""
        cupy = import_cupy()
        load_libraries()
        with cupy.cuda.Device(self.index):
            cupy.cuda.Device(self.index).synchronize()  # a `score_mod` may read arrays that other streams still write
            cupy.get_default_memory_pool().free_all_blocks()
            session = CudaSession(cupy, self.xp, f"cuda:{self.index}")
            with own_pool(cupy, memory), _made_current(cupy, session.computing):
                try:
                    yield session
                finally:
                    session.close()


def free_bytes_beside(array: Array) -> int:
    """Return the bytes that CuPy or PyTorch can allocate on the GPU of their array, including what they have cached.

    If PyTorch is told to be deterministic, this is all memory of the GPU, so that plans do not depend on what is free.
    """
    if is_cupy_array(array):
        return CudaDevice(array.device.id).free_bytes()
    torch, device = sys.modules["torch"], array.device
    free, total = torch.cuda.mem_get_info(device)
    if torch.are_deterministic_algorithms_enabled():
        return int(total)
    return int(free + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device))


@contextmanager
def arrays_device(array: Array, memory: int | None = None, stream: int | None = None) -> Iterator[None]:
    """Make the device of a CuPy array current, and limit the memory allocated on it. Do nothing for other arrays.

    `stream` is the address of another library's stream that will read the results. It is made current as well.

    Raises
    ------
    BackendError
        If a CUDA library that is needed for computing is missing.
    """
    if not is_cupy_array(array):
        yield
        return
    cupy = import_cupy()
    load_libraries()
    with array.device, nullcontext() if memory is None else allocate_at_most(cupy, memory), _on(cupy, stream):
        yield


@contextmanager
def _on(cupy: Any, address: int | None) -> Iterator[None]:
    """Compute on another library's stream, after the earlier work of CuPy's current stream and before its later work.

    The pool then reuses the memory of a result only for that stream, which may still read it when it is freed.
    """
    before = cupy.cuda.get_current_stream()
    if address in (None, before.ptr):
        yield
        return
    stream = cupy.cuda.Stream.from_external(SimpleNamespace(__cuda_stream__=lambda: (0, address)))
    stream.wait_event(before.record())
    try:
        with _made_current(cupy, stream):
            yield
    finally:
        before.wait_event(stream.record())


@contextmanager
def _made_current(cupy: Any, stream: Any) -> Iterator[None]:
    """Make a stream current, and afterwards the one before. Before CuPy 14.3, `with` forgets one chosen by `use`."""
    before = cupy.cuda.get_current_stream()
    try:
        with stream:
            yield
    finally:
        before.use()


class CudaSession:
    """Streams and pinned memory for one run on one device. Use `CudaDevice.opened` to make one."""

    def __init__(self, cupy: Any, xp: Namespace, name: str) -> None:
        self.cupy = cupy
        self.xp = xp
        self._name = name
        self._times: CudaTimes | None = None
        self.computing, self.copying_in, self.copying_out = (cupy.cuda.Stream(non_blocking=True) for _ in range(3))
        self._in, self._out = Ring(cupy, _PINNED_BYTES), Ring(cupy, _PINNED_BYTES)
        self._downloads: deque[_Download] = deque()  # started but not complete, in the order of their copies

    def upload(self, array: HostArray) -> Array:
        """Copy an array to the device on the computing stream, so that no event is needed."""
        copy = self.cupy.empty(array.shape, array.dtype)
        with self.span(self.computing, "copy in", array.nbytes):
            copy.set(np.ascontiguousarray(array), stream=self.computing)
        return copy

    def slot(self, size: int) -> _Slot:
        """Allocate a slot."""
        return _Slot(self, size)

    def download(self, array: Array) -> _Download:
        """Start to copy an array back to the host."""
        download = _Download(self, self.cupy.ascontiguousarray(array))
        self._downloads.append(download)
        download.advance()
        return download

    def synchronise(self) -> None:
        """Wait for all three streams."""
        for stream in (self.copying_in, self.computing, self.copying_out):
            stream.synchronize()

    def listen(self, emit: Callable[[Event], object]) -> None:
        """Time all operations from now on, and report them to `emit`."""
        self._times = CudaTimes(self.cupy, self._name, self.computing, emit)

    @contextmanager
    def timed(self, task: int) -> Iterator[None]:
        """Time what is computed inside the context, and report the operations that have finished so far."""
        with self.span(self.computing, "compute", task=task):
            yield
        if self._times is not None:
            self._times.tell()

    def span(self, stream: Any, what: str, n_bytes: int = 0, task: int = -1) -> AbstractContextManager[None]:
        """Time what is put on a stream inside the context, if there is a listener."""
        return nullcontext() if self._times is None else self._times.span(stream, what, n_bytes, task)

    def close(self) -> None:
        """Wait for all streams, so that no memory is freed while it is in use, even after an error."""
        with suppress(self.cupy.cuda.runtime.CUDARuntimeError):  # the error has been raised where it happened
            self.synchronise()
            self._in.close()
            self._out.close()
            if self._times is not None:
                self._times.tell()
        self._downloads.clear()

    def copy_in(self, target: int, array: HostArray) -> None:
        """Copy an array to an address on the device, piece by piece through pinned memory."""
        runtime = self.cupy.cuda.runtime
        for part in row_parts(array, _PINNED_BYTES):
            buffer = self._in.taken(may_wait=True)
            assert buffer is not None
            with ExitStack() as afterwards:  # also after an error, since the copy may have begun
                afterwards.callback(self._in.give_back, buffer)
                afterwards.callback(buffer.copied.record, self.copying_in)
                copy_on_threads(buffer.viewed(part.nbytes).view(part.dtype).reshape(part.shape), part)
                kind = runtime.memcpyHostToDevice
                with self.span(self.copying_in, "copy in", part.nbytes):
                    runtime.memcpyAsync(target, buffer.address, part.nbytes, kind, self.copying_in.ptr)
            target += part.nbytes

    def next_out(self) -> Buffer | None:
        """Return a free pinned buffer for a download, or None if all are in use."""
        return self._out.taken()

    def copied_out(self, buffer: Buffer) -> None:
        """Make a buffer from `next_out` available again."""
        self._out.give_back(buffer)

    def finish_until(self, last: _Download) -> None:
        """Complete downloads in order, up to and including `last`."""
        while any(download is last for download in self._downloads):
            self._downloads.popleft().complete()
            if self._downloads:
                self._downloads[0].advance()  # before a later download takes all pinned buffers


class _Slot:
    """See `cqs.backend.Slot`."""

    def __init__(self, session: CudaSession, size: int) -> None:
        cupy = session.cupy
        self._session = session
        self.size = size
        self._memory = cupy.empty(size, np.uint8)
        self._full, self._free = (cupy.cuda.Event(disable_timing=True) for _ in range(2))
        self.free()  # pending kernels may still use this memory, which the pool has reused

    def fill(self, arrays: Sequence[HostArray]) -> tuple[Array, ...]:
        session, offset, filled = self._session, 0, []
        session.copying_in.wait_event(self._free)
        for array in arrays:
            place = session.cupy.ndarray(array.shape, array.dtype, memptr=self._memory.data + offset)
            session.copy_in(place.data.ptr, array)
            filled.append(place)
            offset += -(-array.nbytes // ALIGNED_BYTES) * ALIGNED_BYTES
        self._full.record(session.copying_in)
        return tuple(filled)

    def wait(self) -> None:
        self._session.computing.wait_event(self._full)

    def free(self) -> None:
        self._free.record(self._session.computing)

    def is_free(self) -> bool:
        return bool(self._free.done)


class _Download:
    """See `cqs.backend.Download`."""

    def __init__(self, session: CudaSession, array: Array) -> None:
        self._session = session
        self._array = array
        self._host = np.empty(array.shape, array.dtype)
        self._bytes = self._host.reshape(-1).view(np.uint8)
        self._next = 0
        self._under_way: deque[tuple[Buffer, int, int]] = deque()
        computed = session.cupy.cuda.Event(disable_timing=True)
        computed.record(session.computing)
        session.copying_out.wait_event(computed)

    def result(self) -> HostArray:
        self._session.finish_until(self)
        return self._host

    def advance(self) -> None:
        """Start to copy further pieces while there are free pinned buffers."""
        session, runtime = self._session, self._session.cupy.cuda.runtime
        while self._next < self._bytes.size:
            buffer = session.next_out()
            if buffer is None:
                return
            size = min(_PINNED_BYTES, self._bytes.size - self._next)
            source, kind = self._array.data.ptr + self._next, runtime.memcpyDeviceToHost
            try:
                with session.span(session.copying_out, "copy out", size):
                    runtime.memcpyAsync(buffer.address, source, size, kind, session.copying_out.ptr)
                buffer.copied.record(session.copying_out)
            except BaseException:
                session.copied_out(buffer)  # safe, because later copies into it come after this one
                raise
            self._under_way.append((buffer, self._next, size))
            self._next += size

    def complete(self) -> None:
        """Wait for each piece, and copy it to its place in the result."""
        self.advance()
        while self._under_way:
            buffer, offset, size = self._under_way.popleft()
            buffer.copied.synchronize()
            copy_on_threads(self._bytes[offset : offset + size], buffer.viewed(size))
            self._session.copied_out(buffer)
            self.advance()
        assert self._next == self._bytes.size, "whoever waits first has pinned memory"
        self._array = None
