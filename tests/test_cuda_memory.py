"""Memory of GPUs is given back after a call, on a fake CuPy that loses what a dropped pool had free."""

from typing import Any

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from fake_cupy import Machine

import cqs
from cqs.backend import CudaDevice
from cqs.backend.cuda_memory import allocate_at_most, own_pool
from cqs.engines.uploads import Uploads
from cqs.feeds import Direct
from cqs.schedule import Group, SlotBytes
from cqs.schedule.task import Read
from cqs.sources import ArraySource

X = np.random.default_rng(0).standard_normal((4, 1500, 64), dtype=np.float32)
CALLS: dict[str, dict[str, Any]] = {
    "float32": {"kernel": "gemm", "workers": 7},
    "little memory": {"kernel": "gemm", "memory": "8 MiB"},
    "tiles": {"memory": "8 MiB", "strategy": "tiles", "is_causal": True},
}


def held(machine: Machine) -> list[int]:
    """Return the bytes that are reserved on each device, apart from what CuPy's own pool can give back."""
    import cupy

    for device in range(machine.n_devices):
        with cupy.cuda.Device(device):
            cupy.get_default_memory_pool().free_all_blocks()
    return list(machine.reserved)


@pytest.mark.parametrize("options", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize("devices", [None, [0, 1]], ids=["first", "two"])
@pytest.mark.lengthy_in_part
def test_nothing_is_held_after_a_call(machine: Machine, options: dict[str, Any], devices: list[int] | None) -> None:
    cqs.attention(X, X, X, backend="cupy", devices=devices, **options)
    assert held(machine) == [0, 0, 0]


@pytest.mark.lengthy
def test_a_result_on_a_device_is_all_that_a_call_leaves(machine: Machine) -> None:
    import cupy

    x = cupy.asarray(X)
    before = held(machine)
    for _ in range(3):
        out = cqs.attention(x, x, x, memory="8 MiB", kernel="gemm", workers=7)
        assert out.shape == X.shape
        del out
        assert held(machine) == before


def test_memory_that_an_exception_refers_to_is_given_back_by_the_next_call(machine: Machine) -> None:
    def fail(score: Any, *_: Any) -> Any:
        raise ZeroDivisionError

    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            cqs.attention(X, X, X, backend="cupy", score_mod=fail)
    cqs.attention(X, X, X, backend="cupy")
    assert held(machine) == [0, 0, 0]


def test_a_limit_counts_what_is_in_use(machine: Machine) -> None:
    import cupy

    with allocate_at_most(cupy, 4096):
        a, b = cupy.ones(2048, np.uint8), cupy.empty(0)
        with pytest.raises(
            cupy.cuda.memory.OutOfMemoryError, match="allocated so far: 2,048 bytes, limit set to: 4,096"
        ):
            cupy.empty(2049, np.uint8)
        view = a[1:]
        del a
        with pytest.raises(MemoryError):
            cupy.empty(2049, np.uint8)
        del view
        c = cupy.ones(4096, np.uint8)
    assert (int(c.sum()), b.size) == (4096, 0)
    cupy.empty(8192, np.uint8)


def test_a_run_waits_for_arrays_that_the_caller_still_writes(machine: Machine) -> None:
    import cupy

    table = cupy.asarray(np.arange(8, dtype=np.float32))  # as one that a `score_mod` reads
    with CudaDevice(0).opened() as session:
        assert session.download(table + 1).result().tolist() == list(range(1, 9))


def test_slots_of_a_skipped_task_are_freed_after_their_copies(machine: Machine) -> None:
    x = np.ones((1, 128, 8), np.float32)
    reads = [Read("queries", Group(i, 64 * i, 64 * (i + 1)), None) for i in range(2)]
    with CudaDevice(0).opened() as session:
        order = ((0, read, x.nbytes // 2) for read in reads)
        feed = Uploads(session, Direct(ArraySource(x, x, x)), order, SlotBytes(keys=0, queries=x.nbytes))
        feed.release([feed.take(reads[0], 0)])  # the second group is copied ahead, and never waited for
        feed.skip(0)
        arrays = [session.xp.zeros(65 * 8, dtype=np.float32) for _ in reads]  # in the memory of the slots
        assert not any(session.download(array).result().any() for array in arrays)


def test_the_stream_that_the_caller_uses_is_still_current_after_a_call(machine: Machine) -> None:
    import cupy

    stream, x = cupy.cuda.Stream(non_blocking=True).use(), X[:, :20]
    cqs.attention(x, x, x, backend="cupy")
    assert cupy.cuda.get_current_stream() == stream


def test_a_small_array_does_not_keep_a_large_block_from_being_used_again(machine: Machine) -> None:
    import cupy

    with own_pool(cupy, 4 << 20):
        cupy.empty(3 << 20, np.uint8)
        kept = cupy.empty(1 << 19, np.uint8)
        cupy.empty(3 << 20, np.uint8)
        cupy.empty(3 << 19, np.uint8)  # for which the large block has to be given back
        assert machine.reserved[0] <= 4 << 20
        with pytest.raises(MemoryError):
            cupy.empty((4 << 20) - kept.nbytes + 512, np.uint8)
