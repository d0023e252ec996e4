"""Large calls without a budget hold little beside what they return."""

import tracemalloc
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import MIB, tracing
from test_teams import plan_of

import cqs
from cqs.cli import main
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, ShapeError
from cqs.masks import Causal, KeyLengths, Predicate, Sinks, SlidingWindow
from cqs.schedule.plan_cache import forget_plans
from cqs.shortcut import forget_shortcuts
from cqs.testing import assert_exact, assert_exact_gradients

TWO = LocalEngine(2)


def halves(*shape: int) -> np.ndarray:
    return np.broadcast_to(np.float16(1), (*shape, 64))


def backward_plan(x: Any, shape: tuple[int, ...], threads: int = 2, **options: Any) -> cqs.Plan:
    lse = np.zeros(shape, np.float32)
    return plan_of(cqs.attention_backward, *[x] * 5, lse, threads=threads, check_weights=False, **options)


def peak_of(call: Callable[[], object]) -> int:
    call()  # loads compiled code
    with tracing():
        call()
        return tracemalloc.get_traced_memory()[1]


@pytest.fixture
def all_is_large(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    least = {"SMALL_BYTES": 0, "_THREAD_BYTES": 1, "_THREAD_ROWS": 1, "_LEAST_ROWS": 16, "_SPAN_PAIRS": 0}
    for name, value in least.items():
        monkeypatch.setattr(f"cqs.schedule.lean.{name}", value)
    for module in ("second_pass.budget", "autograd.layout"):
        monkeypatch.setattr(f"cqs.{module}.SMALL_BYTES", 0)
    monkeypatch.setattr("cqs.autograd.layout._KEYS_A_THREAD", 0)
    monkeypatch.setattr("cqs.schedule.spreading._BLOCK_FLOPS", 1)
    forget_plans(), forget_shortcuts()
    yield
    forget_plans(), forget_shortcuts()


@pytest.mark.parametrize("shape", [(32, 8192), (1, 1 << 18), (256, 16, 64)])
@pytest.mark.lengthy_in_part
def test_an_output_of_16_bits_has_no_copy_in_float32(shape: tuple[int, ...]) -> None:
    x = halves(*shape)
    assert peak_of(partial(cqs.attention, x, x, x, mask=SlidingWindow(8), engine=TWO)) < x.nbytes + 20 * MIB


def test_gradients_of_16_bits_have_sums_for_some_heads_only() -> None:
    x = halves(128, 16, 64)
    lse = np.full(x.shape[:-1], 12, np.float32)
    backward = partial(cqs.attention_backward, x, x, x, x, x, lse, engine=TWO)
    assert peak_of(backward) < 1.5 * 3 * x.nbytes
    assert peak_of(partial(backward, memory=4 * x.nbytes)) <= 4 * x.nbytes


def test_files_are_read_some_heads_at_a_time_and_once(tmp_path: Path) -> None:
    np.save(path := tmp_path / "k.npy", k := halves(32, 8192))
    q = halves(32, 1)
    assert peak_of(partial(cqs.attention, q, path, path, engine=TWO)) < k.nbytes
    assert cqs.plan(q, path, path, engine=TWO).traffic.read == q.nbytes + 2 * k.nbytes


def test_no_queries_for_large_files(tmp_path: Path) -> None:
    np.save(path := tmp_path / "k.npy", halves(32, 4096))
    out, lse = cqs.attention(q := halves(32, 0), path, path, return_lse=True)
    assert not cqs.attention_backward(q, q, path, path, out, lse).dk.any()


@pytest.mark.parametrize("threads", [2, 16, 48, 128])
def test_a_long_call_needs_no_sums_for_all_queries(threads: int) -> None:
    x = halves(8, 1 << 20)
    footprint = cqs.plan(x, x, x, engine=LocalEngine(threads)).footprint
    assert footprint.sums + footprint.results < 0.3 * x.nbytes


def test_the_command_line_says_what_groups_of_queries_save(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", "--tokens", "1000000", "--heads", "32", "--dim", "128", "--dtype", "float16"]) == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert "each with a group of queries" in printed
    assert "With --strategy cqs, the run would hold" in printed


def test_a_function_within_a_window_is_asked_about_few_other_pairs() -> None:
    pytest.importorskip("numba")
    counts: list[int] = []

    def sees(b: int, h: int, i: np.ndarray, j: np.ndarray) -> np.ndarray:
        counts.append((i + j).size)
        return (i + j) % 3 > 0

    x, mask = halves(16, 2048), Predicate(sees) & SlidingWindow(256)
    for _ in range(2):  # the first call also checks the function
        counts.clear()
        cqs.attention(x, x, x, mask=mask, kernel="numba")
    assert sum(counts) < 1.5 * 2048 * 257


@pytest.mark.parametrize("options", [{"workers": 1}, {"strategy": "cqs"}, {"threads": 128}])
def test_tasks_stay_large_if_the_caller_cuts_them_or_threads_would_idle(options: dict[str, Any]) -> None:
    x, options = halves(32, 8192), {"threads": 2} | options
    assert len(plan_of(cqs.attention, x, x, x, **options)) == 1
    assert backward_plan(x, (32, 8192), **options).grain.kv_heads is None


def test_one_task_remains_if_its_results_are_returned_as_they_are() -> None:
    x = np.broadcast_to(np.float32(1), (32, 8192, 64))
    assert len(cqs.plan(x, x, x, engine=TWO)) == len(backward_plan(x, (32, 8192))) == 1


def test_heads_keep_sharing_the_evaluation_of_a_function() -> None:
    x, mask = halves(32, 8192), Predicate(lambda b, h, i, j: (i + j) % 3 > 0)
    assert cqs.plan(x, x, x, mask=mask, engine=TWO).grain.kv_heads is None
    assert len(backward_plan(x, (32, 8192), mask=mask)) == 1 < len(backward_plan(x, (32, 8192)))


@pytest.mark.parametrize(("in_a_chunk", "n_tasks"), [(32, 1), (16, 2)])
def test_heads_of_one_chunk_stay_together(in_a_chunk: int, n_tasks: int) -> None:
    stored = pytest.importorskip("zarr").zeros((32, 8192, 64), chunks=(in_a_chunk, 2048, 64), dtype="float16")
    x = halves(32, 8192)
    assert len(cqs.plan(stored, stored, stored, engine=TWO)) == n_tasks
    assert len(cqs.plan(x, x, x, out=stored, engine=TWO)) == n_tasks
    assert len(backward_plan(stored, (32, 8192))) == n_tasks


@pytest.mark.usefixtures("all_is_large")
@pytest.mark.parametrize("n_keys", [70, 150])
@pytest.mark.parametrize("mask", [None, Causal(), SlidingWindow(9) | Sinks(2), KeyLengths([0, 33, 70])], ids=str)
def test_smaller_tasks_are_exact(mask: Any, n_keys: int) -> None:
    rng = np.random.default_rng(0)
    (q, dout), (k, v) = (rng.standard_normal((2, 3, *x, 8)).astype(np.float16) for x in ((8, 70), (4, n_keys)))
    counts: list[int] = []
    options = {"mask": mask, "engine": TWO, "progress": lambda _, total: counts.append(total)}
    out, lse = cqs.attention(q, k, v, out=np.full(q.shape, np.nan, np.float32), return_lse=True, **options)
    assert_exact(cqs.attention(q, k, v, **options), q, k, v, mask=mask)
    for into in (None, [np.full(x.shape, np.nan, np.float32) for x in (q, k, v)]):
        gradients = cqs.attention_backward(dout, q, k, v, out, lse, into=into, **options)
        assert_exact_gradients(gradients, dout, q, k, v, mask=mask)
    assert min(counts) > 1


@pytest.mark.usefixtures("all_is_large")
@pytest.mark.parametrize("is_trained", [False, True])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_output_of_a_layer_is_not_copied_to_be_transposed(dtype: str, is_trained: bool) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import scaled_dot_product_attention

    torch.manual_seed(0)
    dout, *qkv = (torch.randn(2, 70, 4, 8, dtype=getattr(torch, dtype)).transpose(1, 2) for _ in range(4))
    leaves = [x.detach().requires_grad_(is_trained) for x in qkv]
    with torch.autograd.profiler.profile() as profile:
        out = scaled_dot_product_attention(*leaves, is_causal=True)
    assert "aten::clone" not in {event.name for event in profile.function_events}
    assert out.stride() == dout.stride()
    assert_exact(out.detach(), *qkv, is_causal=True)
    if is_trained:
        assert_exact_gradients(torch.autograd.grad(out, leaves, dout), dout, *qkv, is_causal=True)


@pytest.mark.usefixtures("all_is_large")
@pytest.mark.parametrize("is_trained", [False, True])
def test_the_output_of_a_hugging_face_layer_is_not_copied_either(is_trained: bool) -> None:
    torch = pytest.importorskip("torch")
    from cqs.huggingface.attention import _attention

    torch.manual_seed(0)
    qkv = torch.randn(3, 2, 4, 70, 8, requires_grad=is_trained)
    with torch.autograd.profiler.profile() as profile:
        out, _ = _attention({}, frozenset())(torch.nn.Module(), *qkv, None, is_causal=True)
    assert "aten::clone" not in {event.name for event in profile.function_events}
    assert_exact(out.detach().transpose(1, 2), *qkv.detach(), is_causal=True)


def test_wrong_shapes_are_refused_before_the_output_of_a_layer_is_allocated() -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import scaled_dot_product_attention

    q = torch.ones(1, 1024, 2, 8, dtype=torch.bfloat16).transpose(1, 2).expand(1 << 36, -1, -1, -1)
    with pytest.raises(ShapeError):
        scaled_dot_product_attention(q, q[..., :4], q)


@pytest.mark.parametrize("is_trained", [False, True])
@pytest.mark.parametrize("is_of_transformers", [False, True])
def test_a_budget_counts_the_output_of_a_layer_and_no_copy_is_made(is_of_transformers: bool, is_trained: bool) -> None:
    torch = pytest.importorskip("torch")
    from cqs.huggingface.attention import _attention

    x = torch.randn(256, 16, 8, 40, generator=torch.Generator().manual_seed(0)).transpose(1, 2)
    x.requires_grad_(is_trained)

    def layer(memory: int | None) -> Any:
        if is_of_transformers:
            attend = _attention({"memory": memory}, frozenset())
            return attend(torch.nn.Module(), x, x, x, None, is_causal=False)[0].transpose(1, 2)
        return cqs.autograd.scaled_dot_product_attention(x, x, x, memory=memory)

    with pytest.raises(BudgetError, match=r"at least .* \(tiles, ") as refusal:
        layer(x.nbytes // 2)
    memory = refusal.value.least_bytes + MIB
    assert memory < 2 * x.nbytes
    assert x.nbytes + peak_of(partial(layer, memory)) <= memory  # PyTorch's allocations are not traced
    with torch.autograd.profiler.profile() as profile:
        out = layer(memory)
    assert "aten::clone" not in {event.name for event in profile.function_events}
    assert out.stride() == x.stride()
    assert_exact(out.detach(), *[x.detach()] * 3)


def test_a_layer_copies_a_small_output_and_refuses_a_huge_one_before_it_is_allocated() -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd.layout import is_better_by_tokens

    q = torch.ones(1, 1024, 2, 8).transpose(1, 2)
    assert [is_better_by_tokens(q, q, n * q.nbytes) for n in (3, 4)] == [True, False]
    assert [is_better_by_tokens(q.expand(n, -1, -1, -1), q[..., :9, :], None) for n in (4096, 4097)] == [False, True]
    with pytest.raises(BudgetError, match="leave `workers` out"):
        cqs.autograd.scaled_dot_product_attention(*[q.expand(1 << 30, -1, -1, -1)] * 3, memory="1 GiB", workers=7)
