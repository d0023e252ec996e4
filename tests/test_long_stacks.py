"""Long heads with one mask are computed together by array code, and those that share keys read them once."""

from typing import Any

import array_api_strict
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_maps import binned, weights_of

import cqs
from cqs.engines import LocalEngine
from cqs.kernels import KERNELS, KeyChunk, Region, attend_per_head, numpy_threads
from cqs.kernels.recomputed_weights import Blocks
from cqs.maps import Bins
from cqs.masks import Causal, KeyLengths, Predicate
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, Scores
from cqs.testing import assert_exact

B, H, G = 2, 12, 2
MASKS = ["none", "causal", "lengths", "function", "of heads"]
CHANGES = ["none", "ALiBi", "offsets", "Relative", "array", "function", "function of h"]


def problem_of(T: int, S: int, mask: str, change: str, dtype: str = "float64") -> tuple[list[np.ndarray], Any]:
    """Return q, k and v, and options."""
    rng = np.random.default_rng(T * S)
    x = [rng.standard_normal((B, *shape, 8)).astype(dtype) for shape in ((H, T), (G, S), (G, S))]
    masks = {
        "none": None,
        "causal": Causal(S - T),
        "lengths": KeyLengths([S // 3, S - 1]),
        "function": Predicate(lambda b, h, i, j: (i + j // 40 + b) % 3 > 0),
        "of heads": rng.random((H, 1, S)) < 0.5,
    }
    changes = {
        "none": {},
        "ALiBi": {"bias": ALiBi.standard(H, S - T), "softcap": 2.0},
        "offsets": {"bias": ALiBi.standard(H, [S // 3, S - T])},
        "Relative": {"bias": Relative(rng.standard_normal((H, T + S - 1)))},
        "array": {"bias": rng.standard_normal((B, H, 1, S))},
        "function": {"score_mod": lambda score, b, h, i, j: score - abs(i - j) / S},
        "function of h": {"score_mod": lambda score, b, h, i, j: score * (h + 1) / H + (i + j) % 2},
    }
    return x, {"mask": masks[mask], **changes[change]}


@given(T=st.sampled_from([1, 3, 50, 140]), S=st.integers(200, 700), mask=st.sampled_from(MASKS))
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.lengthy_in_part
def test_the_kernel_computes_the_formula(T: int, S: int, mask: str, change: str) -> None:
    (q, k, v), options = problem_of(T, S, mask, change)
    problem = AttentionProblem.of(q, k, v, mask=options.pop("mask"))
    keys = range(S // 2), range(S // 2 + 9, S)
    region = Region((range(T),), keys, problem.mask, scores=Scores.of(problem, q, **options))
    chunks = [KeyChunk(k[..., run.start : run.stop, :], v[..., run.start : run.stop, :]) for run in keys]
    found, expected = (
        attend_per_head(KERNELS[name].attend, q, chunks, scale=0.4, region=region, threads=2, block_bytes=64 << 10)
        for name in ("numpy", "reference")
    )
    np.testing.assert_allclose(found.out, expected.out, rtol=1e-10, atol=1e-12)
    np.testing.assert_allclose(found.lse, expected.lse, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("how", [{"workers": 3}, {"memory": "3 MiB"}], ids=str)
def test_decoding_is_exact(change: str, how: dict[str, Any]) -> None:
    x, options = problem_of(2, 9000, "lengths", change, "float16")
    assert_exact(cqs.attention(*x, kernel="numpy", **options, **how), *x, **options)


@pytest.mark.parametrize("mask", ["causal", "lengths"])
def test_bits_do_not_depend_on_threads(mask: str) -> None:
    x, options = problem_of(4, 40_000, mask, "ALiBi", "float32")
    one, many = (cqs.attention(*x, kernel="numpy", workers=1, engine=LocalEngine(n), **options) for n in (1, 5))
    assert one.tobytes() == many.tobytes()


def count_keys(monkeypatch: pytest.MonkeyPatch, owner: type, method: str) -> list[int]:
    """Note how many rows a method returns, in an array or a list of arrays."""
    counts, original = list[int](), getattr(owner, method)

    def counting(*arguments: Any) -> Any:
        found = original(*arguments)
        counts.extend(x.size // x.shape[-1] for x in (found if isinstance(found, list) else [found]))
        return found

    monkeypatch.setattr(owner, method, counting)
    return counts


@pytest.mark.parametrize("mask", ["none", "lengths"])
@pytest.mark.parametrize("change", ["none", "array", "function of h"])
def test_attention_and_maps_read_each_visible_key_once(mask: str, change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    S = 30_000
    (q, k, v), options = problem_of(1, S, mask, change, "float32")
    n_visible = G * (B * S if mask == "none" else S // 3 + S - 1)
    counts = count_keys(monkeypatch, numpy_threads._UnitKeys, "take")
    _, lse = cqs.attention(q, k, v, kernel="numpy", return_lse=True, **options)
    assert sum(counts) == 2 * n_visible  # and its value
    counts = count_keys(monkeypatch, Blocks, "joined")
    cqs.attention_map(q, k, lse, kernel="blockwise", **options)
    assert sum(counts) == n_visible


@pytest.mark.parametrize("library", [np, array_api_strict], ids=["numpy", "strict"])
@pytest.mark.parametrize("mask", ["none", "lengths", "of heads"])
@pytest.mark.parametrize("T", [1, 20])
@pytest.mark.lengthy_in_part
def test_maps_of_few_queries_are_what_the_formula_says(library: Any, mask: str, T: int) -> None:
    S = 5000
    (q, k, _), options = problem_of(T, S, mask, "array")
    visible = options["mask"]
    if mask == "lengths":
        visible = np.arange(S) < np.reshape([S // 3, S - 1], (B, 1, 1, 1))
    q_given, k_given, bias = map(library.asarray, (q, k, options["bias"]))
    found = cqs.attention_map(q_given, k_given, rows=3, columns=70, mask=options["mask"], bias=bias, kernel="blockwise")
    weights = weights_of(q, k, visible=visible, bias=options["bias"])
    expected = binned(weights, Bins.of("rows", 3, T), Bins.of("columns", 70, S))
    np.testing.assert_allclose(np.from_dlpack(found), expected, rtol=1e-10)


def test_the_weights_of_one_query_do_not_lose_digits_if_heads_share_keys() -> None:
    (q, k, v), _ = problem_of(1, 3000, "none", "none", "float32")
    lse = cqs.attention(q, k, v, return_lse=True)[1]
    shared, own = (
        cqs.attention_map(q, keys, lse, columns=3000, kernel="blockwise") for keys in (k, k.repeat(H // G, axis=1))
    )
    np.testing.assert_array_equal(shared, own)
