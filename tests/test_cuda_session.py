"""A session on a fake GPU: which device it uses, how much of its memory, and copies that take several pieces."""

import threading
from math import prod
from typing import Any

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from fake_cupy import Machine

import cqs
from cqs.backend import CudaDevice, cuda_pinned, padded_bytes
from cqs.backend.cuda import arrays_device
from cqs.backend.device import COPYING_THREADS
from cqs.testing import assert_exact


def test_arrays_may_be_larger_than_all_pinned_buffers(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cuda_pinned, "_PINNED_BYTES", 64)
    arrays = [np.arange(3 * 7 * 9, dtype=dtype).reshape(3, 7, 9).mT for dtype in (np.float16, np.float64)]
    with CudaDevice(0).opened() as session:
        slot = session.slot(padded_bytes(arrays))
        filled = slot.fill(arrays)
        slot.wait()
        assert [x.data.ptr % 256 for x in filled] == [0, 0]
        before = machine.used[0]
        first, second = (session.download(x + 1) for x in filled)
        np.testing.assert_array_equal(first.result(), arrays[0] + 1)
        third = session.download(filled[0])  # before the second is asked for
        np.testing.assert_array_equal(third.result(), arrays[0])
        np.testing.assert_array_equal(second.result(), arrays[1] + 1)
        assert machine.used[0] == before


def test_a_session_ends_after_downloads_that_nobody_has_waited_for(machine: Machine) -> None:
    with CudaDevice(0).opened() as session:
        session.download(session.xp.ones(8))
    assert machine.used[0] == 0


def test_the_device_that_is_named_is_the_one_that_is_used(machine: Machine) -> None:
    import cupy

    with CudaDevice(2).opened() as session:
        assert session.upload(np.ones(8)).device.id == 2
    with cupy.cuda.Device(1):
        taken = cupy.empty(1 << 20, np.uint8)
    assert CudaDevice(1).free_bytes() == CudaDevice(0).free_bytes() - taken.nbytes
    with cupy.cuda.Device(0):
        cupy.empty(1 << 10, np.uint8)  # which stays in the pool of another device
    assert CudaDevice(1).free_bytes() == machine.memory - taken.nbytes
    with arrays_device(taken, 4096):
        assert cupy.empty(8).data.device_id == 1


def test_the_limit_of_the_default_pool_bounds_what_is_free(machine: Machine) -> None:
    import cupy

    taken = cupy.empty(1 << 20, np.uint8)
    cupy.get_default_memory_pool().set_limit(size=3 << 20)  # as CUPY_GPU_MEMORY_LIMIT does
    assert CudaDevice(0).free_bytes() == (3 << 20) - taken.nbytes


def test_a_session_has_the_memory_that_it_is_given(machine: Machine) -> None:
    import cupy

    cupy.empty(1 << 20, np.uint8)  # which stays in CuPy's pool until the session begins
    with CudaDevice(0).opened(4096) as session:
        assert machine.reserved[0] == 0
        session.slot(4096)
        with pytest.raises(MemoryError):
            session.slot(4097)


def test_what_outlives_a_session_is_given_back_when_the_next_one_begins(machine: Machine) -> None:
    import cupy

    with CudaDevice(1).opened() as session:
        kept, allocator = session.xp.ones(8), cupy.cuda.get_allocator()
    del kept
    with CudaDevice(0).opened(), CudaDevice(1).opened():
        assert machine.reserved == [0, 0, 0]
        assert cupy.cuda.get_allocator() == allocator, "a pool that is dropped would lose memory"


def test_a_device_refuses_more_than_the_budget_of_a_call(machine: Machine) -> None:
    import cupy

    def allocates(score: Any, *_: Any) -> Any:
        try:
            cupy.empty(5 << 20, np.uint8)
        except MemoryError:
            refused.append(True)
        return score

    x, refused = np.ones((1, 4, 8), np.float32), list[bool]()
    cqs.attention(x, x, x, backend="cupy", memory="4 MiB", score_mod=allocates)
    assert refused


def test_pinned_memory_is_kept_for_the_next_session(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    import cupy

    def copy_there_and_back(x: np.ndarray) -> None:
        with CudaDevice(0).opened() as session:
            slot = session.slot(x.nbytes)
            [filled] = slot.fill([x])
            slot.wait()
            np.testing.assert_array_equal(session.download(filled).result(), x)

    monkeypatch.setattr(cuda_pinned, "_PINNED_BYTES", 64)
    copy_there_and_back(np.arange(800.0).reshape(-1, 4))
    monkeypatch.setattr(cupy.cuda, "PinnedMemory", None)
    copy_there_and_back(-np.arange(800.0).reshape(-1, 4))


@pytest.fixture
def many_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let all copying threads share even short arrays, on any machine."""
    monkeypatch.setattr(cuda_pinned, "_PINNED_BYTES", 256)
    monkeypatch.setattr(cuda_pinned, "_LEAST_BYTES", 16)
    monkeypatch.setattr("cqs.backend.row_passes._LEAST_NUMBERS", 4)
    for module in "cqs.backend.cuda_pinned", "cqs.call":
        monkeypatch.setattr(f"{module}.available_cpus", lambda wanted: wanted)


@pytest.mark.usefixtures("many_threads")
@pytest.mark.parametrize("shape", [(0, 4), (64,), (63,), (1, 500), (3, 70, 9)], ids=str)
def test_threads_share_copies_and_each_byte_is_reported_once(machine: Machine, shape: tuple[int, ...]) -> None:
    source, events = np.arange(2 * prod(shape)).reshape(*shape[:-1], 2 * shape[-1])[..., ::2], list[Any]()
    with CudaDevice(1).opened() as session:
        session.listen(events.append)
        slot = session.slot(padded_bytes([source, source]))
        filled = slot.fill([source, -source])
        slot.wait()
        np.testing.assert_array_equal(session.download(filled[0] - filled[1]).result(), 2 * source)
    copied = {what: sum(e.n_bytes for e in events if e.what == what) for what in ("copy in", "copy out")}
    assert copied == {"copy in": 2 * source.nbytes, "copy out": source.nbytes}


@pytest.mark.usefixtures("many_threads")
def test_pieces_are_copied_at_the_same_time(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    together, copy = threading.Barrier(COPYING_THREADS, timeout=60), np.copyto

    def copy_together(target: np.ndarray, source: np.ndarray) -> None:
        if target.dtype == np.float32:  # the fake copies bytes
            together.wait()
        copy(target, source)

    x = np.arange(64 * COPYING_THREADS, dtype=np.float32)
    monkeypatch.setattr(np, "copyto", copy_together)
    with CudaDevice(2).opened() as session:
        slot = session.slot(x.nbytes)
        [filled] = slot.fill([x])
        slot.wait()
        np.testing.assert_array_equal(session.download(filled).result(), x)


@pytest.mark.usefixtures("many_threads")
@pytest.mark.parametrize("devices", [[0], [1, 2]], ids=str)
def test_threads_write_results_to_a_strided_output(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, devices: list[int]
) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 4, 90, 16), np.float32)
    out, options = np.zeros((2, 90, 4, 16), np.float32).swapaxes(1, 2), {"workers": 3, "strategy": "tiles"}
    copy, shapes = np.copyto, list[tuple[int, ...]]()

    def noted(target: np.ndarray, source: np.ndarray) -> None:
        shapes.extend([target.shape] * np.shares_memory(target, out))
        copy(target, source)

    monkeypatch.setattr(np, "copyto", noted)
    cqs.attention(q, k, v, out=out, backend="cupy", devices=devices, kernel="gemm", **options)
    assert_exact(out, q, k, v)
    assert {shape[:2] for shape in shapes} == {(1, 1)}, "each of eight threads has a head"
