"""`verify_gradients`: some rows of gradients of any length are compared with float64."""

import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from allocations import traced
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from ml_dtypes import bfloat16
from problems import Problem, dout_for, odd_qkv, problems

import cqs
import cqs.verify.gradients
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.masks import Causal, Dense, Documents, KeyLengths, Predicate, Sinks, SlidingWindow
from cqs.scores import ALiBi, Relative
from cqs.testing import assert_exact_gradients
from cqs.verify import verify_gradients
from cqs.verify.critical_rows import edge_keys

RNG = np.random.default_rng(0)


def both_passes(q: Any, k: Any, v: Any, dlse: Any = None, **options: Any) -> dict[str, Any]:
    """Return the arrays that `verify_gradients` takes, by their names."""
    out, lse = cqs.attention(q, k, v, **options, return_lse=True)
    options.pop("sink_logits", None)
    arrays = {"dout": dout_for(q, v), "q": q, "k": k, "v": v, "out": out, "lse": lse, "dlse": dlse}
    return arrays | {"gradients": list(cqs.attention_backward(**arrays, **options))}


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cqs.verify.gradients, "_AREA", 5000)


@pytest.mark.filterwarnings("ignore:the check of .* says little")
@pytest.mark.lengthy
@settings(derandomize=True)
@given(problems(scales=(1.0,), value_magnitudes=(1e-3, 1.0)), st.sampled_from([64, None]))
def test_there_are_no_false_alarms(problem: Problem, n_rows: int | None) -> None:
    assume(min(problem.q.size, problem.k.size, problem.v.size) >= 64)  # errors of few numbers are mostly chance
    arrays = both_passes(problem.q, problem.k, problem.v, **problem.options, workers=problem.workers)
    found = verify_gradients(**arrays, **problem.options, n_rows=n_rows)
    assert found, found


OPTIONS: dict[str, dict[str, Any]] = {
    "scale": {"scale": 0.4},
    "rows that see nothing": {"mask": Causal(-50)},
    "window": {"mask": SlidingWindow(40, 7)},
    "padding": {"mask": KeyLengths(200)},
    "a mask for each head": {"mask": Dense(RNG.random((4, 331, 331)) > 0.9)},
    "softcap": {"softcap": 2.0},
    "bias": {"bias": RNG.standard_normal((331, 331), dtype=np.float32)},
    "slopes": {"bias": ALiBi([0.5, 0.25, 0.1, 0.01])},
    "table": {"bias": Relative(RNG.standard_normal((4, 661), dtype=np.float32))},
    "dlse": {"dlse": RNG.standard_normal((4, 331), dtype=np.float32)},
}


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@pytest.mark.lengthy_in_part
def test_every_option_counts(options: dict[str, Any]) -> None:
    arrays = both_passes(*odd_qkv(), **options)
    assert verify_gradients(**arrays | options)
    without = verify_gradients(**arrays | options | {"gradients": both_passes(*odd_qkv())["gradients"]}, n_rows=8)
    assert without.out
    assert not without.dq
    assert not without.dk


def test_sink_logits_are_part_of_the_forward_pass() -> None:
    logits = np.arange(4, dtype=np.float32)
    arrays = both_passes(*odd_qkv(), sink_logits=logits)
    assert verify_gradients(**arrays, sink_logits=logits)
    assert not verify_gradients(**arrays, n_rows=8)


@pytest.mark.usefixtures("small_blocks")
def test_the_errors_are_those_against_pytorch_in_float64() -> None:
    torch = pytest.importorskip("torch")
    arrays = both_passes(*odd_qkv(), is_causal=True)
    q, k, v = (torch.tensor(arrays[name], dtype=torch.float64, requires_grad=True) for name in "qkv")
    out = torch.nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
    exact = [x.numpy() for x in torch.autograd.grad(out, (q, k, v), torch.tensor(arrays["dout"]).double())]
    arrays["gradients"] = [(x + 1e-2 * RNG.standard_normal(x.shape)).astype(np.float32) for x in exact]
    found = verify_gradients(**arrays, is_causal=True, n_rows=None)
    for of_one, x, due in zip((found.dq, found.dk, found.dv), arrays["gradients"], exact, strict=True):
        errors = abs(x - due)
        assert (of_one.n_rows, of_one.worst) == (x[..., 0].size, np.unravel_index(errors.argmax(), x.shape))
        assert of_one.error == pytest.approx(errors.max(), abs=1e-5)


@pytest.mark.lengthy
@pytest.mark.parametrize("dtype", [np.float32, np.float16, bfloat16])
def test_a_block_of_queries_that_is_lost_among_many_is_found(dtype: Any) -> None:
    arrays = both_passes(*RNG.standard_normal((3, 1, 8192, 32)).astype(dtype))
    assert verify_gradients(**arrays, n_rows=16)
    others = {name: x for name, x in arrays.items() if name != "gradients"} | {"dout": arrays["dout"].copy()}
    others["dout"][:, 4096:4160] = 0
    arrays["gradients"][1:] = cqs.attention_backward(**others)[1:]
    found = verify_gradients(**arrays, n_rows=16)
    assert [x.passed for x in (found, found.out, found.dq, found.dk, found.dv)] == [False, True, True, False, False]


@pytest.mark.parametrize("which", range(3))
@pytest.mark.parametrize(("row", "options"), [(110, {"workers": 3}), (99, {"mask": Documents([100, 231])})])
def test_rows_at_borders_are_checked(which: int, row: int, options: dict[str, Any]) -> None:
    arrays = both_passes(*odd_qkv(), **options)
    arrays["gradients"][which][1, row, 3] += 1e-3
    found = verify_gradients(**arrays, **options, n_rows=2)
    results = found.dq, found.dk, found.dv
    assert [x.passed for x in results] == [i != which for i in range(3)]
    assert results[which].worst == (1, row, 3)


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"mask": KeyLengths(1500)}, 1499),
        ({"mask": KeyLengths(1500)}, 1500),
        ({"mask": np.arange(2000)[None] < 1500}, 1499),
        ({"mask": Documents([300, 700], [700, 1300])}, 699),
        ({"mask": Causal()}, 999),
        ({"mask": SlidingWindow(50) | Sinks(4)}, 3),
        ({"plan": cqs.plan((1, 1000, 8), (1, 2000, 8), (1, 2000, 8), workers=4)}, 1000),
    ],
)
def test_keys_at_edges_are_checked(options: dict[str, Any], key: int) -> None:
    q, k, v = (RNG.standard_normal((1, n, 8), dtype=np.float32) for n in (1000, 2000, 2000))
    arrays = both_passes(q, k, v, mask=options.get("mask"))
    arrays["gradients"][2][0, key] += 1e-3
    assert verify_gradients(**arrays, **options, n_rows=2).dv.worst[:2] == (0, key)


@pytest.mark.parametrize(("name", "value"), [("lse", np.nan), ("lse", -100), ("out", np.nan), ("out", np.inf)])
def test_a_broken_row_that_is_not_drawn_does_not_excuse_broken_gradients(name: str, value: float) -> None:
    arrays = both_passes(*odd_qkv())
    del arrays["gradients"]
    arrays[name][0, 123] = value
    found = verify_gradients(cqs.attention_backward(**arrays), **arrays, n_rows=2)
    assert found.out.passed == np.isfinite(value)  # only NaN and infinity are searched for
    assert found.dk.n_broken > 0
    zeros = [np.zeros_like(arrays[x]) for x in "qkv"]
    assert not verify_gradients(zeros, **arrays, n_rows=2).dk


@pytest.mark.filterwarnings("ignore:the check of .* says little")
@pytest.mark.parametrize("dtype", [np.float16, bfloat16])
@pytest.mark.parametrize("kind", ["uniform", "large mean"])
def test_gradients_of_a_wider_output_than_the_given_one_pass(kind: str, dtype: Any) -> None:
    shape = 3, 1, 2000, 32
    q, k, v = (RNG.random(shape) if kind == "uniform" else RNG.standard_normal(shape) + 3).astype(dtype)
    arrays = both_passes(*(x.astype(np.float32) for x in (q, k, v)))
    dout = abs(arrays["dout"]).astype(dtype)
    wide = {name: arrays[name] for name in ("q", "k", "v", "out", "lse")}
    gradients = [x.astype(dtype) for x in cqs.attention_backward(dout.astype(np.float32), **wide)]
    assert verify_gradients(gradients, dout, q, k, v, arrays["out"].astype(dtype), arrays["lse"])


def test_gradients_of_a_wrong_forward_pass_fail() -> None:
    arrays = both_passes(*odd_qkv())
    del arrays["gradients"]
    arrays["lse"] = arrays["lse"] + np.float32(0.01)
    found = verify_gradients(cqs.attention_backward(**arrays), **arrays, n_rows=8)
    assert [x.passed for x in (found, found.out, found.dq, found.dk, found.dv)] == [False, False, True, True, True]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_gradients_of_pytorch_pass_with_our_forward_pass(dtype: str) -> None:
    torch = pytest.importorskip("torch")
    q, k, v, dout = torch.from_numpy(RNG.standard_normal((4, 1, 2, 3000, 64))).to(getattr(torch, dtype))
    leaves = [x.clone().requires_grad_() for x in (q, k, v)]
    theirs = torch.nn.functional.scaled_dot_product_attention(*leaves, is_causal=True)
    out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    assert verify_gradients(torch.autograd.grad(theirs, leaves, dout), dout, q, k, v, out, lse, is_causal=True)


@pytest.mark.parametrize(("T", "S"), [(0, 5), (5, 0), (0, 0), (1, 1)])
def test_empty_sequences(T: int, S: int) -> None:
    q, k = np.ones((2, T, 4), np.float32), np.ones((1, S, 4), np.float32)
    arrays = both_passes(q, k, k)
    assert verify_gradients(**arrays)
    arrays["gradients"] = [x + 1 for x in arrays["gradients"]]
    assert verify_gradients(**arrays).passed == (T == S == 0)


@pytest.mark.lengthy
@pytest.mark.usefixtures("nothing_is_left_behind")
@pytest.mark.parametrize(("T", "S"), [(60, 100_000), (100_000, 60)])
def test_files_are_read_in_memory_that_does_not_grow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, T: int, S: int
) -> None:
    monkeypatch.setattr("cqs.verify.gradients._AREA", 1 << 14)
    monkeypatch.setattr("cqs.oracle.forward._AREA", 1 << 16)
    arrays = both_passes(*(RNG.standard_normal((1, n, 16), dtype=np.float32) for n in (T, S, S)))

    def saved(name: str, x: np.ndarray) -> Path:
        np.save(tmp_path / name, x)
        return tmp_path / f"{name}.npy"

    files: dict[str, Any] = {name: saved(name, arrays[name]) for name in ("dout", "q", "k", "v", "out")}
    files["gradients"] = [saved(f"d{name}", x) for name, x in zip("qkv", arrays["gradients"], strict=True)]
    reports = []
    with traced():
        assert verify_gradients(**files, lse=arrays["lse"], report=lambda *progress: reports.append(progress))
        assert tracemalloc.get_traced_memory()[1] < 4 << 20  # one long input has 6 MiB
    assert sorted(set(reports)) == [(1, 3), (2, 3), (3, 3)]


def test_bad_arguments_are_refused() -> None:
    arrays = both_passes(*odd_qkv())
    dq, dk, dv = arrays["gradients"]
    cases = [
        ({"gradients": dq}, OptionError, "`gradients` must be dq, dk and dv, got ndarray"),
        ({"gradients": (dq, dk, dv, dv)}, OptionError, "got 4 arrays"),
        ({"gradients": (dq, dv, dk)}, ShapeError, r"`dk` must have the shape \(2, 331, 16\)"),
        ({"gradients": (dq, dk, dv.astype(int))}, DTypeError, "`dv` must be of type"),
        ({"dout": dq}, ShapeError, "`dout` must have the shape"),
        ({"lse": None}, OptionError, "`lse` must be given"),
        ({"dlse": dq}, ShapeError, "`dlse` must have the shape"),
        ({"dout": arrays["dout"] * np.float32("inf")}, OptionError, "`dout` must be finite"),
        ({"lse": arrays["lse"] - np.float32(1e9)}, OptionError, r"`lse` must be small enough.*-1e\+09"),
    ]
    for changes, error, words in cases:
        with pytest.raises(error, match=words):
            verify_gradients(**arrays | changes, n_rows=2)


def test_dlse_does_not_count_in_rows_that_see_nothing() -> None:
    dlse = np.where(np.arange(331) < 50, np.nan, np.ones((4, 1))).astype(np.float32)  # as merging them gives
    arrays = both_passes(*odd_qkv(), dlse=dlse, mask=Causal(-50))
    assert verify_gradients(**arrays, mask=Causal(-50), n_rows=8)
    del arrays["out"], arrays["lse"]
    assert_exact_gradients(**arrays, mask=Causal(-50))
    arrays["gradients"][1][:] = np.nan
    with pytest.raises(AssertionError, match="dk must be finite"):
        assert_exact_gradients(**arrays, mask=Causal(-50))


@pytest.mark.parametrize("which", range(3))
def test_one_wrong_gradient_fails_the_whole(which: int) -> None:
    arrays = both_passes(*odd_qkv())
    arrays["gradients"][which] *= np.float32(1.01)
    assert not verify_gradients(**arrays, n_rows=2)


@pytest.mark.parametrize("border", [65_535, 65_536, 65_537])
def test_edges_of_keys_are_found_between_the_parts_that_are_searched(border: int) -> None:
    mask = Predicate(lambda b, h, i, j: j < border + i).bind((), 1, 1, 70_000).at((0,))
    assert edge_keys(mask, 1, 70_000).tolist() == [border - 1, border]


@pytest.mark.parametrize(("offset", "of_out"), [(0.5, bfloat16), (20, np.float32)])
def test_a_check_that_zeros_would_pass_gets_a_warning(offset: float, of_out: Any) -> None:
    q, k, v, dout = np.random.default_rng(0).random((4, 1, 2048, 64))
    q, k, v, dout = (x.astype(bfloat16) for x in (q, k + offset, v + offset, dout))
    out, lse = cqs.attention(q, k, v, out=np.empty(q.shape, of_out), return_lse=True)
    dq, dk, dv = cqs.attention_backward(dout, q, k, v, out, lse)
    with pytest.warns(RuntimeWarning, match="the check of dq.* says little: .* inputs of mean 0") as warned:
        found = verify_gradients((np.zeros_like(dq), dk, dv), dout, q, k, v, out, lse)
    assert found.passed
    assert (found.dq.passes_zeros, found.dv.passes_zeros) == (True, False)
    assert warned[0].filename == __file__


@pytest.mark.parametrize("dtype", [bfloat16, np.float32, np.float64])
@pytest.mark.parametrize("n_keys", [1, 500])
def test_centred_inputs_and_gradients_that_are_zero_get_no_warning(n_keys: int, dtype: Any) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 500, 64)).astype(dtype)
    assert verify_gradients(**both_passes(q, k[:, :n_keys], v[:, :n_keys]))


@pytest.mark.parametrize(
    ("n_keys", "options"),
    [
        (1, {}),
        (500, {"mask": SlidingWindow(0, 0)}),
        *((500, {"bias": np.where(np.eye(500), 0, np.float32(hidden))}) for hidden in (-np.inf, -1e9)),
    ],
)
def test_single_keys_get_no_warning_if_the_output_is_not_exactly_their_value(n_keys: int, options: Any) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 500, 64), dtype=np.float32)
    arrays = both_passes(q, k[:, :n_keys], v[:, :n_keys], **options)
    out = arrays["out"]
    out[:, ::7] = np.nextafter(out[:, ::7], np.float32(0))  # as from a kernel that computes weight * value / weight
    found = verify_gradients(**arrays, **options)
    assert found, found
    assert (found.dq.passes_zeros, found.dk.passes_zeros, found.dv.passes_zeros) == (None, None, False)


def test_remedies_for_a_wide_output_and_a_finite_log_sum_exp_without_keys() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 20, 8), dtype=np.float32)
    arrays = both_passes(q, k, v, mask=(mask := Causal(-3)))
    with pytest.raises(DTypeError, match="got float64; convert it to float32"):
        verify_gradients(**arrays | {"out": arrays["out"].astype(float)}, mask=mask)
    with pytest.raises(OptionError, match="a query that sees no key needs -inf"):
        verify_gradients(**arrays | {"lse": np.maximum(arrays["lse"], np.float32(-1e30))}, mask=mask)
