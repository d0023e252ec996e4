"""Biases that depend on the distance of query and key: exact like dense biases, and their gradients too."""

import pickle
import tracemalloc
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import array_api_strict
import numpy as np
import pytest
from allocations import traced
from engine_cases import ShuffledEngine
from hypothesis import given
from hypothesis import strategies as st
from problems import Problem, dout_for, odd_qkv, problems

import cqs
from cqs.engines import ExecutorEngine, LocalEngine
from cqs.errors import BackendError, CQSError, DTypeError, OptionError, ShapeError
from cqs.masks import Causal, Dense, Documents, Mask, SlidingWindow
from cqs.schedule import call_shape
from cqs.scores import ALiBi, Relative, Scores
from cqs.testing import assert_exact, assert_exact_gradients

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")
KERNELS = ("auto", "blockwise")
Arrays = list[Any]


@pytest.fixture
def qkv() -> Arrays:
    return odd_qkv()  # (4, 331, 16), (2, 331, 16), (2, 331, 24)


def drawn(*shape: int, dtype: Any = np.float32) -> np.ndarray:
    return np.random.default_rng(5).standard_normal(shape).astype(dtype)


def spread(table: Any, T: int, S: int) -> Any:
    """Return the dense bias of a table, `(..., T, S)`, by the formula of the documentation."""
    i, j = np.arange(T)[:, None], np.arange(S)
    return table[..., j - i + T - 1]


def gathered(dense: np.ndarray) -> np.ndarray:
    """Return the sums of the diagonals of `(..., T, S)` numbers, one after the other."""
    T, S = dense.shape[-2:]
    return np.stack([np.trace(dense, n, -2, -1) for n in range(1 - T, S)], axis=-1)


def gradients(qkv: Arrays, bias: Any, how: dict[str, Any], **options: Any) -> Any:
    out, lse = cqs.attention(*qkv, bias=bias, **options, return_lse=True)
    dout = dout_for(qkv[0], qkv[2])
    return cqs.attention_backward(dout, *qkv, out, lse, bias=bias, return_dbias=True, **options, **how)


def check(qkv: Arrays, bias: Relative, how: dict[str, Any], **options: Any) -> None:
    found = gradients(qkv, bias, how, **options)
    assert found.dbias.shape == bias.table.shape
    assert found.dbias.dtype == bias.table.dtype
    assert_exact_gradients(found, dout_for(qkv[0], qkv[2]), *qkv, bias=bias, **options)


# The output


@pytest.mark.parametrize("lead", [(), (1,), (4,)], ids=str)
@pytest.mark.parametrize("kernel", ["numba", "numpy", "blockwise", "reference"])
@pytest.mark.parametrize("n_queries", [331, 40, 1])
def test_it_is_the_dense_bias_of_its_formula(qkv: Arrays, lead: tuple[int, ...], kernel: str, n_queries: int) -> None:
    q, k, v = qkv
    q, table = q[:, :n_queries], drawn(*lead, n_queries + 330)
    out, lse = cqs.attention(q, k, v, bias=Relative(table), kernel=kernel, workers=7, return_lse=True)
    assert_exact(out, q, k, v, bias=spread(table, n_queries, 331), lse=lse)


def test_decoding_takes_part_of_the_same_table(qkv: Arrays) -> None:
    q, k, v = qkv
    table = drawn(4, 2 * 331 - 1)  # for the distances 1 - 331 to 330
    whole = cqs.attention(q, k, v, bias=Relative(table), is_causal=True)
    for T, S in ((1, 1), (1, 200), (5, 331)):  # the last T of S tokens
        own = Relative(table[:, 331 - S : 330 + T])
        part = cqs.attention(q[:, S - T : S], k[:, :S], v[:, :S], bias=own, mask=Causal(S - T))
        np.testing.assert_allclose(part, whole[:, S - T : S], atol=1e-5)


def test_it_agrees_with_torch(qkv: Arrays) -> None:
    torch = pytest.importorskip("torch")
    q, k, v = (torch.from_numpy(x)[None] for x in qkv)
    table = torch.from_numpy(drawn(4, 661))
    expected = torch.nn.functional.scaled_dot_product_attention(
        q, k, v, attn_mask=spread(table, 331, 331)[None], enable_gqa=True
    )
    torch.testing.assert_close(cqs.attention(q, k, v, bias=Relative(table), workers=7), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("library", ["array_api_strict", "torch"])
def test_other_libraries_have_it(qkv: Arrays, library: str) -> None:
    convert = array_api_strict.asarray if library == "array_api_strict" else pytest.importorskip(library).from_numpy
    table, dout = drawn(4, 661), dout_for(qkv[0], qkv[2])
    given = [convert(x) for x in qkv]
    out, lse = cqs.attention(*given, bias=Relative(convert(table)), kernel="blockwise", workers=7, return_lse=True)
    assert type(out) is type(given[0])
    found = cqs.attention_backward(
        convert(dout), *given, out, lse, bias=Relative(convert(table)), return_dbias=True, kernel="blockwise"
    )
    assert type(found.dbias) is type(given[0])
    assert_exact(out, *qkv, bias=spread(table, 331, 331))
    assert_exact_gradients(found, dout, *qkv, bias=Relative(table))


def test_maps_have_it(qkv: Arrays) -> None:
    q, k, _ = qkv
    table = drawn(4, 661)
    biases = Relative(table), spread(table, 331, 331)
    found, expected = (cqs.attention_map(q, k, rows=9, columns=7, bias=bias, workers=7) for bias in biases)
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize("table", [drawn(4, 1322)[:, ::2], drawn(4, 661)[:, ::-1], np.broadcast_to(drawn(1), (661,))])
def test_a_table_may_be_any_view(qkv: Arrays, table: np.ndarray) -> None:
    found, expected = (cqs.attention(*qkv, bias=Relative(x)) for x in (table, table.copy()))
    np.testing.assert_array_equal(found, expected)


def test_no_array_of_all_pairs_is_made() -> None:
    N = 4096
    q, k, v, dout = (np.random.default_rng(i).standard_normal((1, N, 8), dtype=np.float32) for i in range(4))
    bias = Relative(drawn(2 * N - 1))
    for measuring in (nullcontext, traced):  # first, code is compiled
        with measuring():
            out, lse = cqs.attention(q, k, v, bias=bias, return_lse=True)
            cqs.attention_backward(dout, q, k, v, out, lse, bias=bias, return_dbias=True)
            peak = tracemalloc.get_traced_memory()[1]
    assert peak < N * N  # a byte for each pair
    problem = cqs.plan(q, k, v).problem
    assert len(pickle.dumps(Scores.of(problem, q, bias=bias))) < 10 * N  # what a process gets


def test_a_job_knows_the_numbers_of_its_table(qkv: Arrays, tmp_path: Path) -> None:
    table, job = np.arange(661, dtype=np.float32), tmp_path / "run.job"
    cqs.work(*qkv, workers=7, bias=Relative(table), job=job, tasks=[0])
    cqs.work(*qkv, bias=Relative(table.copy()), job=job, tasks=[1])
    for other in (Relative(table + 1), spread(table, 331, 331)):
        with pytest.raises(OptionError, match=r"it was started with `bias` Relative\(table=array\("):
            cqs.work(*qkv, bias=other, job=job)


# The gradient


@pytest.mark.lengthy
@given(problem=problems(dtypes=("float32", "float64")), data=st.data(), kernel=st.sampled_from(KERNELS))
def test_its_gradient_is_exact(problem: Problem, data: st.DataObject, kernel: str) -> None:
    heads = problem.q.shape[:-2]
    lead = data.draw(st.tuples(*(st.sampled_from([1, n]) for n in heads)))[data.draw(st.integers(0, len(heads))) :]
    n = problem.q.shape[-2] + problem.k.shape[-2] - 1
    how = {"workers": problem.workers, "kernel": kernel}
    check([problem.q, problem.k, problem.v], Relative(drawn(*lead, n, dtype=problem.q.dtype)), how, **problem.options)


MASKS: dict[str, Mask] = {
    "window": SlidingWindow(40, 7),
    "documents": Documents([100, 3, 150]) & Causal(),
    "an array for each head": Dense(np.random.default_rng(3).random((4, 331, 331)) > 0.9),
}


@pytest.mark.parametrize("how", [{"workers": 1}, {"workers": 31}, {"workers": 7, "kernel": "blockwise"}], ids=str)
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_its_gradient_is_exact_under_masks(qkv: Arrays, mask: Mask, how: dict[str, Any]) -> None:
    check(qkv, Relative(drawn(4, 661)), how, mask=mask, softcap=2.0)


@pytest.mark.parametrize("strategy", ["cqs", "tiles", "ring", "tree"])
def test_its_gradient_is_that_of_a_dense_bias_summed_up(qkv: Arrays, strategy: str) -> None:
    qkv = [x.astype(np.float64) for x in qkv]
    table, how = drawn(661, dtype=np.float64), {"workers": 5, "strategy": strategy}
    found, dense = (gradients(qkv, bias, how) for bias in (Relative(table), spread(table, 331, 331)))
    np.testing.assert_allclose(found.dbias, gathered(dense.dbias), atol=1e-12)


@pytest.mark.parametrize("lead", [(), (4,)], ids=str)
def test_its_gradient_has_the_same_bits_on_any_engine(
    qkv: Arrays, lead: tuple[int, ...], processes: ProcessPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_shape, "SHARED_FLOPS", 0)  # threads share even small calls
    bias = Relative(drawn(*lead, 661))
    engines = (LocalEngine(1), LocalEngine(3), ShuffledEngine(5), ExecutorEngine(processes, 2))
    found = [gradients(qkv, bias, {"workers": 7, "engine": engine}).dbias.tobytes() for engine in engines]
    assert len(set(found)) == 1


@pytest.mark.parametrize("workers", [1, 7])
def test_a_head_that_is_not_finite_costs_others_nothing(qkv: Arrays, workers: int) -> None:
    qkv[2][1, 7, 3] = np.nan  # of the last two heads
    one, other = (gradients(qkv, Relative(drawn(4, 661)), {"workers": workers, "kernel": kernel}) for kernel in KERNELS)
    np.testing.assert_allclose(one.dbias, other.dbias, atol=2e-4)
    assert np.isfinite(one.dbias[:2]).all()


@pytest.mark.parametrize(("n_queries", "n_keys"), [(0, 0), (0, 1), (1, 0)])
def test_no_pairs_may_have_an_empty_table(n_queries: int, n_keys: int) -> None:
    q, k = (np.zeros((1, n, 8), np.float32) for n in (n_queries, n_keys))
    bias = Relative(np.zeros((1, 0), np.float32))
    out, lse = cqs.attention(q, k, k, bias=bias, return_lse=True)
    gradients = cqs.attention_backward(q, q, k, k, out, lse, bias=bias, return_dbias=True)
    assert_exact_gradients(gradients, q, q, k, k, bias=bias)


def test_it_is_the_remedy_for_alibi_with_a_traced_offset(qkv: Arrays) -> None:
    jax = pytest.importorskip("jax")
    q, k, v = (jax.numpy.asarray(x[:1, :20]) for x in qkv)
    with pytest.raises(OptionError, match=r"`offset` must be numbers that are known, .*use `Relative`"):
        jax.jit(lambda n: cqs.jax.attention(q, k, v, bias=ALiBi([0.5], n)))(7)
    out = jax.jit(lambda n: cqs.jax.attention(q, k, v, bias=Relative(-0.5 * abs(n - jax.numpy.arange(-19.0, 20)))))(7)
    assert_exact(out, q, k, v, bias=ALiBi([0.5], 7))


def test_jax_takes_an_empty_table() -> None:
    jax = pytest.importorskip("jax")
    x, table = jax.numpy.zeros((1, 0, 8)), jax.numpy.zeros((1, 0))
    assert jax.grad(lambda table: cqs.jax.attention(x, x, x, bias=Relative(table)).sum())(table).shape == (1, 0)


@pytest.mark.parametrize("lead", [(), (4,), (3, 1)], ids=str)
def test_torch_learns_it(lead: tuple[int, ...]) -> None:
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    q, k, v = (torch.randn(3, 4, n, 8, dtype=torch.float64) for n in (50, 60, 60))
    table, dout = torch.randn(*lead, 109, dtype=torch.float64, requires_grad=True), torch.randn_like(q)
    (cqs.autograd.attention(q, k, v, bias=Relative(table), workers=7) * dout).sum().backward()
    own, table.grad = table.grad, None
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, attn_mask=spread(table, 50, 60))
    (expected * dout).sum().backward()
    torch.testing.assert_close(own, table.grad)


def test_torch_learns_it_with_dropout() -> None:
    torch = pytest.importorskip("torch")
    q, k, v, table = (torch.randn(*shape, dtype=torch.float64) for shape in (*[(2, 6, 3)] * 3, (2, 11)))
    assert torch.autograd.gradcheck(
        lambda x: cqs.autograd.attention(q, k, v, bias=Relative(x), dropout_p=0.3, seed=1), table.requires_grad_()
    )


# Refused


@pytest.mark.parametrize(
    ("table", "error", "message"),
    [
        ([1.0, 2.0], OptionError, "`table` must be an array with a number for each distance, got "),
        (np.zeros(331), ShapeError, r"`bias` must have a table of T \+ S - 1 = 661 numbers.*; one for each distance"),
        (np.zeros((3, 661)), ShapeError, r"or of a shape that broadcasts to \(4,\), got shape \(3, 661\)"),
        (np.zeros(()), ShapeError, r"got shape \(\)"),
        (np.zeros(661, int), DTypeError, "`bias` must have one of the types"),
        (array_api_strict.zeros(661), BackendError, "`bias` must be of the same library as `q`"),
    ],
    ids=["list", "length", "heads", "number", "type", "library"],
)
def test_what_is_wrong_is_refused(qkv: Arrays, table: Any, error: type[CQSError], message: str) -> None:
    with pytest.raises(error, match=message):
        cqs.attention(*qkv, bias=Relative(table))


def test_an_output_over_the_table_is_refused(qkv: Arrays) -> None:
    out = np.empty((4, 331, 24), np.float32)
    with pytest.raises(OptionError, match="`out` must not share memory with `bias`"):
        cqs.attention(*qkv, bias=Relative(out.reshape(-1)[:661]), out=out)


def test_a_table_that_requires_gradients_is_sent_to_what_passes_them_on() -> None:
    torch = pytest.importorskip("torch")
    x = torch.zeros(2, 6, 3)
    with pytest.raises(BackendError, match=r"`bias` must not require gradients, which only `cqs\.autograd\.attention`"):
        cqs.attention(x, x, x, bias=Relative(torch.zeros(11, requires_grad=True)))
