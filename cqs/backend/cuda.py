"""CUDA devices, through CuPy: three streams, slots with events, and rings of pinned buffers.

CuPy's memory pool reuses memory in the order of one stream, and does not know whether another stream still reads it.
So all memory is allocated on the computing stream. Slots may be freed only after `CudaSession.synchronise`, and a
download keeps its array until it has been copied.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
from array_api_compat import is_cupy_array

from cqs.backend.cuda_libraries import cuda_devices, import_cupy, load_libraries
from cqs.backend.cuda_memory import allocate_at_most, own_pool
from cqs.backend.cuda_pinned import Ring
from cqs.backend.cuda_times import CudaTimes
from cqs.backend.device import HostArray, padded_bytes
from cqs.checks import whole_number
from cqs.errors import BackendError
from cqs.events import Event
from cqs.types import Array, Namespace

__all__ = ["SHARE_OF_FREE", "CudaDevice", "arrays_device", "cuda_number", "free_bytes_beside"]

SHARE_OF_FREE = 0.9  # of a device's free memory that a call may use by default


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
        self.ring_in, self.ring_out = Ring(cupy, self.copying_in), Ring(cupy, self.copying_out)

    def upload(self, array: HostArray) -> Array:
        """Copy an array to the device on the computing stream, so that no event is needed."""
        copy = self.cupy.empty(array.shape, array.dtype)
        with self._span("copy in", array.nbytes):
            copy.set(np.ascontiguousarray(array), stream=self.computing)
        return copy

    def slot(self, size: int) -> _Slot:
        """Allocate a slot."""
        return _Slot(self, size)

    def download(self, array: Array) -> _Download:
        """Prepare to copy an array back to the host."""
        return _Download(self, self.cupy.ascontiguousarray(array))

    def synchronise(self) -> None:
        """Wait for all three streams."""
        for stream in (self.copying_in, self.computing, self.copying_out):
            stream.synchronize()

    def listen(self, emit: Callable[[Event], object]) -> None:
        """Time all operations from now on, and report them to `emit`."""
        self._times = CudaTimes(self.cupy, self._name, self.computing, emit)
        self.ring_in.span = partial(self._times.span, self.copying_in, "copy in")
        self.ring_out.span = partial(self._times.span, self.copying_out, "copy out")

    @contextmanager
    def timed(self, task: int) -> Iterator[None]:
        """Time what is computed inside the context, and report the operations that have finished so far."""
        with self._span("compute", task=task):
            yield
        if self._times is not None:
            self._times.tell()

    def _span(self, what: str, n_bytes: int = 0, task: int = -1) -> AbstractContextManager[None]:
        """Time what is put on the computing stream inside the context, if there is a listener."""
        return nullcontext() if self._times is None else self._times.span(self.computing, what, n_bytes, task)

    def close(self) -> None:
        """Wait for all streams, so that no memory is freed while it is in use, even after an error."""
        with suppress(self.cupy.cuda.runtime.CUDARuntimeError):  # the error has been raised where it happened
            self.synchronise()
            self.ring_in.close()
            self.ring_out.close()
            if self._times is not None:
                self._times.tell()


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
        session = self._session
        places = [(self._memory.data + padded_bytes(arrays[:i]), array) for i, array in enumerate(arrays)]
        session.copying_in.wait_event(self._free)
        session.ring_in.copy_in([(pointer.ptr, array) for pointer, array in places])
        self._full.record(session.copying_in)
        return tuple(session.cupy.ndarray(array.shape, array.dtype, memptr=pointer) for pointer, array in places)

    def wait(self) -> None:
        self._session.computing.wait_event(self._full)

    def free(self) -> None:
        self._free.record(self._session.computing)

    def is_free(self) -> bool:
        return bool(self._free.done)


class _Download:
    """See `cqs.backend.Download`. The thread that asks for the result copies it, while the device goes on computing."""

    def __init__(self, session: CudaSession, array: Array) -> None:
        self._session = session
        self._array = array
        self._host = np.empty(array.shape, array.dtype)
        self._computed = session.cupy.cuda.Event(disable_timing=True)
        self._computed.record(session.computing)

    def result(self) -> HostArray:
        if self._array is not None:
            self._session.copying_out.wait_event(self._computed)
            self._session.ring_out.copy_out([(self._array.data.ptr, self._host)])
            self._array = None
        return self._host
