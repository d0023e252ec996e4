"""Plans for GPUs of batches, of few queries, and of jobs: they upload little, and give all devices large calls."""

import threading
from dataclasses import replace
from math import prod
from types import ModuleType
from typing import Any
from unittest.mock import patch

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from fake_cupy import Machine, cupy, fake_gpu  # noqa: F401

import cqs
from cqs.backend import HostDevice
from cqs.backward.kernel import score_gradients
from cqs.events import BytesUploaded, Event, TaskRetried, TaskStarted
from cqs.masks import Causal, KeyLengths, Mask
from cqs.schedule import Scheduler, Setting
from cqs.schedule.call_shape import CallShape
from cqs.schedule.gemm_blocks import buffer_sizes, gemm_block, gemm_bytes
from cqs.testing import assert_exact, assert_exact_gradients

Shape = tuple[int, ...]
GIB = 1 << 30
BATCH, QUESTION, TEXT = (4096, 12, 1024, 64), (32, 512, 128), (1, 10**7, 128)


def planned(q: Shape, k: Shape, n: int = 1, gib: float = 72, mask: Mask | None = None, **more: Any) -> cqs.Plan:
    """Return a plan for n GPUs, which need not exist, with float16 inputs in host memory."""
    names = tuple(f"cuda:{i}" for i in range(n))
    setting = Setting(kernel="cudnn", threads=1, in_flight=1, is_staged=True, devices=names, **more)
    return Scheduler(None, "auto", int(gib * GIB), setting).plan(cqs.plan(q, k, k, dtype="float16", mask=mask).problem)


def times_uploaded(plan: cqs.Plan) -> float:
    return plan.traffic.read / plan.problem.input_bytes(plan.problem.n_queries, plan.problem.n_keys)


@pytest.mark.parametrize("gib", [7, 72])
def test_a_batch_gets_few_tasks_with_large_blocks(gib: int) -> None:
    plan = planned(BATCH, BATCH, gib=gib)
    assert len(plan) <= 256
    assert plan.grain.block_bytes >= 64 << 20


def test_a_result_takes_little_memory_on_the_host_although_the_gpu_has_much() -> None:
    plan = planned((8, 10**7, 64), (8, 77, 64))
    assert plan.partial_bytes(plan.task(0)) < GIB // 2


@pytest.mark.parametrize("q", [(32, 1, 128), QUESTION], ids=str)
def test_gpus_share_the_keys_of_few_queries(q: Shape) -> None:
    plan = planned(q, TEXT, 8)
    assert max(plan.loads()) <= 1.01 * sum(plan.loads()) / 8
    assert times_uploaded(plan) < 1.02


@pytest.mark.parametrize(("n", "gib"), [(1, 7), (1, 72), (8, 72)])
@pytest.mark.parametrize("shapes", [[(256, 32, 8192, 128)] * 2, [QUESTION, TEXT]], ids=["batch", "question"])
def test_a_job_has_many_tasks_and_uploads_its_inputs_once(shapes: list[Shape], n: int, gib: int) -> None:
    plan = planned(*shapes, n, gib, keeps_results=True)
    assert len(plan) >= 31
    assert times_uploaded(plan) < 1.05


def test_padding_of_long_caches_is_hardly_uploaded() -> None:
    plan = planned((64, 32, 1, 128), (64, 8, 1 << 17, 128), mask=KeyLengths([1 << 17] + [2000] * 63))
    assert times_uploaded(plan) < 0.1


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("lengths", [[40_000], [40_000, 0, 900, 7000]], ids=str)
def test_parts_of_caches_are_exact_within_the_budget(lengths: list[int], caplog: pytest.LogCaptureFixture) -> None:
    rng, mask, events = np.random.default_rng(0), KeyLengths(lengths), list[Event]()
    q, k = (rng.standard_normal((len(lengths), h, n, 64), np.float32) for h, n in ((2, 1), (1, 40_000)))
    out = cqs.attention(q, k, k, mask=mask, backend="cupy", devices=[0, 1], memory="16 MiB", on_event=events.append)
    assert_exact(out, q, k, k, mask=mask)
    assert sum(isinstance(event, TaskStarted) for event in events) > 1
    assert sum(event.n_bytes for event in events if isinstance(event, BytesUploaded)) < 1.2 * 512 * sum(lengths)
    assert not caplog.records, "no task ran out of memory"


@pytest.mark.parametrize(("n_tokens", "n_tasks", "n_parts"), [(1 << 21, 8, 16), (1 << 17, 1, 3)])
def test_streamed_keys_get_spare_slots_if_results_return_in_between(n_tokens: int, n_tasks: int, n_parts: int) -> None:
    plan = planned(*[(8, n_tokens, 64)] * 2, gib=8, mask=Causal())
    part_bytes = plan.grain.keys * (8 // n_tasks) * 2 * 64 * 2
    assert (len(plan), plan.slot_bytes.keys) == (n_tasks, n_parts * part_bytes)


@pytest.mark.usefixtures("machine")
def test_spare_slots_of_streamed_keys_fit_in_the_budget(caplog: pytest.LogCaptureFixture) -> None:
    q, k = (np.random.default_rng(0).standard_normal((2, n, 32), np.float32) for n in (40, 70_001))
    options: dict[str, Any] = {"backend": "cupy", "memory": "9 MiB"}
    plan = cqs.plan(q, k, k, **options)
    assert plan.slot_bytes.keys > 4 * plan.grain.keys * 2 * 32 * 4
    assert_exact(cqs.attention(q, k, k, **options), q, k, k)
    assert not caplog.records, "no task ran out of memory"


def test_devices_go_on_while_a_heavy_group_of_queries_is_computed() -> None:
    x, last_has_begun = np.ones((1, 300, 8), np.float32), threading.Event()

    def hold_up(event: Event) -> None:
        if isinstance(event, TaskStarted) and event.task == 29:
            last_has_begun.set()
        if isinstance(event, TaskStarted) and event.task == 0:
            assert last_has_begun.wait(60)

    plan = cqs.plan(x, x, x, workers=30, strategy="tiles", devices=(devices := (HostDevice(), HostDevice())))
    tiler = cqs.Tiler(plan, np.empty_like(x))
    cqs.engines.DeviceEngine(devices).run(plan, cqs.Worker.of(plan, cqs.ArraySource(x, x, x), emit=hold_up), tiler.add)
    np.testing.assert_allclose(tiler.result().out, x, rtol=1e-5)


@pytest.mark.parametrize(("kernel", "launched"), [("gemm", "softmax_block"), ("fused", "attend_tiles")])
def test_short_batch_entries_share_their_launches(machine: Machine, kernel: str, launched: str) -> None:
    x = np.random.default_rng(0).standard_normal((600, 4, 16, 16), np.float32)
    assert_exact(cqs.attention(x, x, x, backend="cupy", kernel=kernel), x, x, x)
    assert machine.n_launched[launched] == 1


@pytest.mark.parametrize("batch", [(11,), (3, 7), (7, 2), (2, 1, 5)], ids=str)
def test_blocks_of_some_batch_entries_are_exact(cupy: ModuleType, batch: Shape) -> None:  # noqa: F811
    rng, mask = np.random.default_rng(0), cqs.masks.Causal()
    q, k = (rng.standard_normal((*batch, h, 16, 8), np.float32) for h in (4, 2))
    assert 1 < gemm_block(CallShape(prod(batch), 2, 2, 16, 16, 8, 8, 4, True, True), 1 << 16).batch < prod(batch)
    keys, region = [cqs.kernels.KeyChunk(cupy.asarray(k), cupy.asarray(k))], cqs.kernels.Region.whole(16, 16, mask)
    result = cqs.kernels.KERNELS["gemm"].attend(cupy.asarray(q), keys, scale=0.3, region=region, block_bytes=1 << 16)
    assert_exact(result.out.get(), q, k, k, mask=mask, scale=0.3, lse=result.lse.get())


@pytest.mark.parametrize("n_tokens", [16, 300, 5000])
def test_the_last_block_of_batch_entries_allocates_no_more_than_the_others(n_tokens: int) -> None:
    call = CallShape(40, 4, 1, n_tokens, n_tokens, 64, 64, 4, True, True)
    for fewer in (replace(call, batch=n) for n in range(1, 41)):
        assert 4 * sum(buffer_sizes(fewer, gemm_block(fewer, 64 << 20)).values()) <= gemm_bytes(call, 64 << 20)


def test_gpus_with_a_head_each_do_not_get_many_shapes_for_a_small_gain() -> None:
    assert planned((32, 1 << 20, 128), (8, 1 << 20, 128), 8, mask=cqs.masks.Causal()).workers <= 4


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.lengthy
def test_rows_are_cut_by_the_blocks_of_a_sparse_mask(machine: Machine, workers: int) -> None:
    rng = np.random.default_rng(0)
    x, layout = rng.standard_normal((4, 4096, 8), np.float32), np.eye(32, dtype=bool) | (rng.random((32, 32)) < 0.15)
    mask = cqs.masks.Blocks(layout, 128) & cqs.masks.Causal()
    assert_exact(cqs.attention(x, x, x, mask=mask, backend="cupy", workers=workers), x, x, x, mask=mask)
    assert machine.n_launched["finish_rows"] >= 16


def test_a_job_saves_few_results_for_each_query() -> None:
    for q, k in ((1, 1 << 18, 128),) * 2, ((1, 1 << 20, 128), (1, 1 << 30, 128)):
        assert planned(q, k, 8, keeps_results=True).completes_each
    assert planned((32, 1, 128), (8, 10 << 20, 128), gib=1 / 128, keeps_results=True).workers <= 32


def test_the_search_makes_no_tasks_of_padded_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.schedule.traffic.gathering_task", None)
    assert planned((64, 32, 1, 128), (64, 8, 1 << 16, 128), 8, mask=KeyLengths(range(1000, 65_000, 1000)))


@pytest.mark.parametrize(
    ("options", "is_large"),
    [
        ({"is_causal": True}, True),
        ({"mask": cqs.masks.SlidingWindow(9)}, False),
        ({"memory": "1 GiB"}, True),
        ({"memory": "20 MiB"}, False),
    ],
    ids=str,
)
@pytest.mark.lengthy_in_part
def test_gradients_take_large_blocks_of_dense_scores(
    cupy: ModuleType,  # noqa: F811
    options: dict[str, Any],
    is_large: bool,
) -> None:
    arrays = np.random.default_rng(0).standard_normal((4, 1, 1500, 8), np.float32)
    known = cqs.attention(*arrays[1:], return_lse=True, **options)
    with patch("cqs.backward.kernel.score_gradients", wraps=score_gradients) as of_block:
        gradients = cqs.attention_backward(*map(cupy.asarray, (*arrays, *known)), **options)
    assert (of_block.call_count == 1) is is_large
    rule = {name: x for name, x in options.items() if name != "memory"}
    assert_exact_gradients(tuple(x.get() for x in gradients), *arrays, **rule)


def test_a_band_of_small_blocks_takes_few_launches(machine: Machine) -> None:
    x = np.ones((1, 2048, 8), np.float32)
    cqs.attention(x, x, x, mask=cqs.masks.Blocks(np.eye(64, dtype=bool), 32), backend="cupy")
    assert machine.n_launched["finish_rows"] <= 8


def test_large_blocks_give_way_to_smaller_ones(cupy: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    x, empty, events = np.random.default_rng(0).standard_normal((1, 1000, 8), np.float32), cupy.empty, list[Event]()

    def up_to_a_mebibyte(shape: Any, *args: Any, **options: Any) -> Any:
        if np.prod(shape) > 1 << 18:
            raise MemoryError
        return empty(shape, *args, **options)

    monkeypatch.setattr("cqs.kernels.gemm.DEVICE_BLOCK_BYTES", 1 << 20)
    monkeypatch.setattr(cupy, "empty", up_to_a_mebibyte)
    assert_exact(cqs.attention(*[cupy.asarray(x)] * 3, on_event=events.append).get(), x, x, x)
    assert not any(isinstance(event, TaskRetried) for event in events)


def test_gradients_take_small_blocks_on_a_full_gpu(cupy: ModuleType, fake_gpu: Machine) -> None:  # noqa: F811
    arrays = np.random.default_rng(0).standard_normal((4, 1, 2048, 8), np.float32)
    known, fake_gpu.memory = cqs.attention(*arrays[1:], return_lse=True), 24 << 20
    assert_exact_gradients(cqs.attention_backward(*map(cupy.asarray, (*arrays, *known))), *arrays)


@pytest.mark.parametrize(("mib", "is_limited"), [(1024, False), (14, True)])
@pytest.mark.lengthy
def test_a_call_whose_sums_do_not_fit_is_planned_for_the_free_memory(
    cupy: ModuleType,  # noqa: F811
    fake_gpu: Machine,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    mib: int,
    is_limited: bool,
) -> None:
    monkeypatch.setattr("cqs.placing._LARGE_OUTPUT", 4 << 20)
    q, fake_gpu.memory = np.random.default_rng(0).standard_normal((8, 2048, 128)).astype(np.float16), mib << 20
    arrays = q, q[:, :8], q[:, 8:16]
    on_device = [cupy.asarray(x) for x in arrays]
    assert (cqs.plan(*on_device).setting.memory is not None) is is_limited
    assert cqs.plan(*on_device, strategy="ring").setting.memory is None
    assert_exact(cqs.attention(*on_device), *arrays)
