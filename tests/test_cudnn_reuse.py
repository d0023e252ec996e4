"""cuDNN's graphs and handles are used again, and its quirks are mended, on a fake CuPy and a fake cuDNN."""

import threading
from types import ModuleType

import numpy as np
import pytest
from fake_cupy import Machine, cupy, fake_gpu  # noqa: F401
from test_cudnn_kernel import CASES, Case, check, computed, cudnn  # noqa: F401

import cqs
from cqs.kernels import KERNELS, KeyChunk, Region, cudnn_graphs, tensor_cores
from cqs.kernels.band_parts import FULL
from cqs.kernels.by_coverage import cut_by_coverage
from cqs.kernels.cudnn import attend
from cqs.masks import Blocks, Causal, Documents, KeyLengths, Mask, Ranges, SlidingWindow
from cqs.schedule.call_shape import CallShape
from cqs.schedule.scratch import scratch_bytes
from cqs.testing import assert_exact


def test_graphs_are_built_once(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    for _ in range(3):
        check(cupy, CASES["causal"])
    assert len(cudnn.graphs) == 1
    threads = [threading.Thread(target=check, args=(cupy, CASES["causal"])) for _ in range(2)]
    for thread in threads:
        thread.start()
        thread.join()
    assert len(cudnn.graphs) == 1, "a thread takes over the graphs of one that is done"


def test_each_device_has_handles_of_its_own(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    case = CASES["causal, off the grid"]
    for device in (0, 1):
        q, k, v = case.arrays()
        with cupy.cuda.Device(device):
            arrays = [cupy.asarray(x) for x in (q, k, v)]
        out, lse = computed(cupy, case, *arrays)  # outside the context: the arrays determine the device
        assert_exact(out.astype(q.dtype), q, k, v, mask=case.mask, scale=0.25, lse=lse)
    assert {graph.handle.device for graph in cudnn.graphs} == {0, 1}


def test_graphs_do_not_depend_on_how_many_tokens_are_joined(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    for n in (2, 3):
        keys = tuple(range(8 * i, 8 * i + 8) for i in range(n))
        region = Region(tuple(range(8 * i, 8 * i + 8) for i in range(2)), keys, foreign=frozenset({(1, n - 1)}))
        q, k, v = (cupy.asarray(x) for x in Case(queries=16, keys=8 * n).arrays())
        chunks = [KeyChunk(k[:, part.start : part.stop], v[:, part.start : part.stop]) for part in keys]
        attend(q, chunks, scale=1.0, region=region)
    tensors = [graph.tensors for graph in cudnn.graphs]
    strides = {tuple(found[name].stride) for found in tensors for name in ("q", "k", "v")}
    assert (len(tensors), strides) == (3, {(32, 16, 32, 1)})


def test_the_graph_that_was_not_used_for_longest_is_dropped(
    cupy: ModuleType,  # noqa: F811
    cudnn: ModuleType,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cudnn_graphs, "_MOST_GRAPHS", 2)
    for queries in (8, 16, 8, 24, 8, 16):
        check(cupy, Case(queries=queries))
    assert [graph.tensors["q"].dim[2] for graph in cudnn.graphs] == [8, 16, 24, 16]


def test_a_graph_is_dropped_only_after_it_has_run(
    cupy: ModuleType,  # noqa: F811
    cudnn: ModuleType,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cudnn_graphs, "_MOST_GRAPHS", 1)
    first, second = ([cupy.asarray(x) for x in Case(queries=n).arrays()] for n in (8, 16))
    attend(first[0], [KeyChunk(*first[1:])], scale=1.0)
    has_run = cupy.cuda.get_current_stream().record()
    assert not has_run.done
    attend(second[0], [KeyChunk(*second[1:])], scale=1.0)
    assert has_run.done


def test_a_graph_is_not_used_for_another_scale(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    arrays = Case().arrays()
    for scale in (0.25, 0.5):
        assert_exact(cqs.attention(*arrays, scale=scale, backend="cupy", kernel="cudnn"), *arrays, scale=scale)


def test_a_graph_is_not_used_for_another_dtype_or_other_strides(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    for dtype, wider in (("bfloat16", None), *(("float16", n) for n in (None, 0, 1, 2))):
        q, k, v = Case(queries=4, keys=4, dtype=dtype).arrays()
        inputs = (cupy.asarray(np.tile(x, 1 + (n == wider)))[None, ..., :16] for n, x in enumerate((q, k, v)))
        out, _ = cudnn_graphs.sdpa(*inputs, scale=1, shape=FULL)
        assert_exact(out.get()[0], q, k, v, scale=1)


def test_a_handle_is_lent_to_one_thread_at_a_time(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    check(cupy, CASES["all"])
    with cudnn_graphs._lent(cupy) as (_, first), cudnn_graphs._lent(cupy) as (_, second):
        assert first.handle is not second.handle


@pytest.mark.parametrize("heads", [(2, 2), (6, 3), (10, 2), (7, 1)], ids=str)
def test_no_graph_has_more_batch_entries_or_heads_than_cudnn_can_launch(
    cupy: ModuleType,  # noqa: F811
    cudnn: ModuleType,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    heads: tuple[int, int],
) -> None:
    monkeypatch.setattr(cudnn_graphs, "_MOST_HEADS", 3)
    check(cupy, Case(batch=(2, 2), heads=heads, queries=5, keys=7, mask=Causal(1)))
    assert max(n for graph in cudnn.graphs for n in graph.tensors["q"].dim[:2]) <= 3


@pytest.mark.parametrize("workers", [1, 7])
def test_a_key_of_nan_gives_a_log_sum_exp_of_nan(cupy: ModuleType, cudnn: ModuleType, workers: int) -> None:  # noqa: F811
    q, k, v = Case().arrays()
    k[0, 3] = np.nan
    _, lse = cqs.attention(q, k, v, backend="cupy", kernel="cudnn", workers=workers, return_lse=True)
    assert np.isnan(lse).tolist() == [[True] * 40, [False] * 40]


def test_rows_that_are_far_apart_are_copied(cupy: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.setattr(tensor_cores, "_FAR", 1024)
    x = cupy.asarray(np.ones((2, 4, 64, 16), np.float16))
    views = x, x[:, :1, :1], x[:, :, :1], x[:, :, ::32]
    assert [tensor_cores.readable(view) is view for view in views] == [True, True, False, False]


def test_decoding_and_padded_batches_build_no_graphs_unless_asked_to(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    q, k, v = Case(batch=(3,)).arrays()
    for queries, mask in (q[..., :1, :], None), (q, KeyLengths([40, 7, 23])):
        assert_exact(cqs.attention(queries, k, v, mask=mask, backend="cupy"), queries, k, v, mask=mask)
    assert not cudnn.graphs
    cqs.attention(q, k, v, mask=mask, backend="cupy", kernel="cudnn")
    assert len(cudnn.graphs) == 3


@pytest.mark.usefixtures("cupy", "cudnn")
@pytest.mark.parametrize(
    ("n_keys", "width", "kernel"), [(10**5, 256, "cudnn"), (10**5, 128, "fused"), (10**7, 128, "cudnn")]
)
def test_long_calls_are_worth_a_graph_for_each_length(n_keys: int, width: int, kernel: str) -> None:
    k = 2, 8, n_keys, width
    assert cqs.plan((2, 32, 1, width), k, k, dtype="float16", backend="cupy").setting.kernel == kernel
    assert cqs.plan(k, k, k, dtype="float16", mask=KeyLengths([n_keys, 5]), backend="cupy").setting.kernel == "cudnn"


@pytest.mark.usefixtures("cupy", "cudnn")
def test_less_work_is_worth_a_graph_if_the_fused_kernel_refuses_the_mask() -> None:
    k, mask = (2, 8, 102_400, 128), Blocks(np.arange(800)[None] != 5, 128)
    assert cqs.plan((2, 32, 1, 128), k, k, dtype="float16", mask=mask, backend="cupy").setting.kernel == "cudnn"


@pytest.mark.parametrize("n_documents", [4, 12, 50])
def test_unequal_documents_get_graphs_by_their_work_and_not_by_their_share(n_documents: int) -> None:
    lengths = list(range(1000 - n_documents, 1000))
    n = sum(lengths)
    cut = cut_by_coverage(Region.whole(n, n, Documents(lengths)), [n], graph_pairs=997**2)
    assert [len(part.rows) for part in cut.parts] == [997, 998, 999]
    assert [rest.rows for rest in cut.rest] == [range(sum(lengths[:-3]))]


@pytest.mark.parametrize("mask", [SlidingWindow(5), SlidingWindow(5, 9)], ids=str)
def test_a_window_is_one_call_of_cudnn(fake_gpu: Machine, cupy: ModuleType, cudnn: ModuleType, mask: Mask) -> None:  # noqa: F811
    q, k, v = Case().arrays()
    assert_exact(cqs.attention(*map(cupy.asarray, (q, k, v)), mask=mask).get(), q, k, v, mask=mask)
    assert len(cudnn.graphs) == 1
    assert {name for name in fake_gpu.n_launched if "_rows" in name or "_tiles" in name} == {"attend_rows"}


def test_the_fused_kernel_gets_the_rest_and_finds_its_spans_once(
    fake_gpu: Machine,  # noqa: F811
    cupy: ModuleType,  # noqa: F811
    cudnn: ModuleType,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (q, k, v), mask = Case().arrays(), Documents([3, 4, 2, 5, 6] * 2)
    for n in 1, 2:
        assert_exact(cqs.attention(*map(cupy.asarray, (q, k, v)), mask=mask, kernel="cudnn").get(), q, k, v, mask=mask)
        assert (cudnn.graphs, fake_gpu.n_launched["attend_tiles"]) == ([], n)
        monkeypatch.setattr("cqs.kernels.column_spans._as_columns", None)


SHORT_DOCUMENTS = Documents([3, 4, 2, 5, 6] * 30)
JUMPS = 7 * np.arange(600) % 75  # at every row, so that all rows are one rest


@pytest.mark.usefixtures("cudnn")
@pytest.mark.parametrize(
    ("mask", "S", "block_bytes"),
    [(SHORT_DOCUMENTS, 600, 1 << 20), (SHORT_DOCUMENTS, 600, 1 << 10), (Ranges(JUMPS, JUMPS + 5), 80, 1 << 14)],
)
def test_plans_count_the_memory_of_a_rest_that_is_fused(
    fake_gpu: Machine,  # noqa: F811
    cupy: ModuleType,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    mask: Mask,
    S: int,
    block_bytes: int,
) -> None:
    """With few keys in chunks that stay apart, the second result of `fused` exceeds all that cuDNN's parts take."""
    monkeypatch.setattr("cqs.schedule.scratch._CUDNN_WORKSPACE", 0)  # which would cover all of so short a call
    T, first = 600, S * 5 // 12
    q, k, v = (cupy.asarray(np.ones((1, 8, n, 256), np.float16))[..., ::2] for n in (T, S, S))
    chunks = [KeyChunk(k[..., cut, :], v[..., cut, :]) for cut in (slice(first), slice(first, None))]
    fake_gpu.reset_peaks()
    before = fake_gpu.peak_bytes()
    part = KERNELS["cudnn"].attend(q, chunks, scale=0.25, region=Region.whole(T, S, mask), block_bytes=block_bytes)
    held = fake_gpu.peak_bytes() - before - part.out.nbytes - part.lse.nbytes
    call = CallShape(1, 8, 1, T, S, 128, 128, 4, True, True, n_chunks=2, input_itemsize=2, is_strided=True)
    assert fake_gpu.n_launched["attend_tiles"]
    assert held <= scratch_bytes("cudnn", call, block_bytes)


def test_a_mask_is_analysed_once(cupy: ModuleType, cudnn: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    check(cupy, Case(mask=Documents([15, 25])))
    monkeypatch.setattr("cqs.kernels.by_coverage._cut_rectangle", None)
    check(cupy, Case(mask=Documents([15, 25])))
