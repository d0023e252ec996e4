"""Keys that a mask hides from all queries, such as missing values, take no time of their own, and may be anything."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.kernels import Region
from cqs.kernels.numba.masks import without_hidden_keys
from cqs.kernels.numba.modules import compiled
from cqs.masks import Causal, Dense, Documents, Mask, NoMask, SlidingWindow
from cqs.schedule.block_sizes import MOST_NUMBA_KEYS, PANEL, TILE_KEYS
from cqs.testing import assert_exact, assert_exact_gradients

N = 700
RNG = np.random.default_rng(0)
KNOWN = RNG.random(N) < 0.8
KNOWN[200:450] = False  # whole tiles
MASKS: dict[str, Mask] = {
    "alone": Dense(KNOWN[None]),
    "causal": Dense(KNOWN[None]) & Causal(),
    "twice, and a window": SlidingWindow(300, 5) & (Dense(KNOWN[None]) & Dense(RNG.random((1, N)) < 0.9)),
    "without oneself": Dense(KNOWN[None]) & ~SlidingWindow(0),
    "with documents": Documents([100, 600]) & Dense(KNOWN[None]),
    "of each head": Dense(RNG.random((4, 1, N)) < 0.5),
}


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("name", MASKS)
@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.lengthy_in_part
def test_results_and_gradients_are_exact(name: str, workers: int, dtype: str) -> None:
    n_heads = 4 if name == "of each head" else 2 if dtype == "float32" else 1  # float64 is checked in long double
    q, k, v, dout = (x.astype(dtype) for x in RNG.standard_normal((4, n_heads, N, 8)))
    options: dict[str, Any] = {"mask": MASKS[name]}
    out, lse = cqs.attention(q, k, v, workers=workers, return_lse=True, **options)
    assert_exact(out, q, k, v, lse=lse, **options)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, workers=workers, **options)
    assert_exact_gradients(gradients, dout, q, k, v, **options)


def test_what_is_hidden_may_be_anything() -> None:
    q, k, v = RNG.standard_normal((3, 2, N, 8))
    expected = cqs.attention(q, k[:, KNOWN], v[:, KNOWN])
    k[:, ~KNOWN], v[:, ~KNOWN] = np.nan, np.inf
    np.testing.assert_allclose(cqs.attention(q, k, v, mask=KNOWN[None]), expected, atol=1e-14)


def test_a_hidden_tile_hides_no_tile_of_the_keys_that_are_copied_next() -> None:
    rng, n_keys = np.random.default_rng(0), MOST_NUMBA_KEYS + 2 * TILE_KEYS
    q, k, v, dout = (rng.standard_normal((1, n, 8)) for n in (9, n_keys, n_keys, 9))
    mask = np.arange(n_keys)[None] // TILE_KEYS != 1
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
    assert_exact_gradients(cqs.attention_backward(dout, q, k, v, out, lse, mask=mask), dout, q, k, v, mask=mask)


def test_the_rest_of_the_mask_has_simple_tables() -> None:
    array = np.broadcast_to(KNOWN, (N, N))
    keys = range(100, 300), range(500, 600)
    for mask, expected in (
        (Dense(array), NoMask()),
        (Causal() & Dense(array), Causal()),
        ((Causal() & Dense(array)) & Documents([300, 400]), Causal() & Documents([300, 400])),
    ):
        region, hidden = without_hidden_keys(Region((range(50),), keys, mask))
        assert region == Region((range(50),), keys, expected)
        np.testing.assert_array_equal(hidden, ~np.concatenate([KNOWN[100:300], KNOWN[500:600]]))
    for mask in (Causal(), Dense(array.copy()), Dense(array) | Causal(), ~Dense(array)):
        region = Region.whole(N, N, mask)
        found, hidden = without_hidden_keys(region)
        assert found is region
        assert not hidden.size


@pytest.mark.parametrize("is_array", [False, True])
def test_joined_keys_are_hidden_likewise(is_array: bool) -> None:
    """With AMX, keys of several runs are side by side. These functions run on any processor."""
    joined_keys: Any = compiled("joined", "float32")
    hiding: Any = compiled("hiding", "float32")
    panels: Any = compiled("panels", "float32")
    scores: Any = compiled("scores", "float32")
    runs = np.array([[1, 30, 250, 0, 0, 130], [0, 5, 60, 0, 0, 5]], np.int64)  # see `Tables.pieces`
    starts, hidden = np.array([0, 100], np.int64), np.zeros(400, bool)
    hidden[100 + 30 + 96 : 100 + 30 + 2 * 96 + 10], hidden[5:20] = True, True
    expected = np.concatenate([hidden[130:380], hidden[5:65]])
    flags = hiding.Flags(0, 0, 0 if is_array else hidden.ctypes.data, starts.ctypes.data)
    joined = joined_keys.Joined(0, 0, 0, 0, len(expected), runs.ctypes.data, 0, *flags)
    seen, tokens, room = ~hidden, np.arange(PANEL), np.zeros((3, scores.CHANGE_ITEMS), np.float32)
    panel = panels.Panel(0, 8, PANEL, 0, PANEL, 0, 0, 8, 0, tokens.ctypes.data, 3, 128)
    between, noted, words = (x.ctypes.data for x in room)
    change = scores.Change(False, *np.float32([1, 0, 0]), mask=seen.ctypes.data if is_array else 0)
    assert joined_keys.seen_tiles(panel, joined, change, between, words) == 0b1101
    for tile in range(4):
        found, here = np.zeros((TILE_KEYS, PANEL), np.float32), tile * TILE_KEYS
        n = min(TILE_KEYS, len(expected) - here)
        joined_keys.mask_tile(panel, joined, change, found.ctypes.data, here, n, between, noted, words)
        np.testing.assert_array_equal(
            np.isneginf(found[:n]), np.broadcast_to(expected[here : here + n, None], (n, PANEL))
        )


@pytest.mark.parametrize("n_queries", [30, N])
@pytest.mark.parametrize("dtype", ["float64", "float16"])
def test_compiled_loops_compute_missing_values_and_padding(
    monkeypatch: pytest.MonkeyPatch, dtype: str, n_queries: int
) -> None:
    loops = compiled("loops", "float32")
    if loops is None or (loops.has_amx() and dtype != "float64"):
        pytest.skip("needs Numba, and products without AMX")
    q, dout = RNG.standard_normal((2, 4, n_queries, 20)).astype(dtype)
    k, v = RNG.standard_normal((2, 2, N, 20)).astype(dtype)
    is_text = np.arange(n_queries) % 7 != 3
    mask = Dense(KNOWN[None]) & Dense(is_text[:, None])

    def results() -> list[np.ndarray]:
        out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
        return [out, lse, *cqs.attention_backward(dout, q, k, v, out, lse, mask=mask)]

    expected = results()
    k[:, ~KNOWN], v[:, ~KNOWN], q[:, ~is_text], dout[:, ~is_text] = np.inf, np.nan, np.nan, np.nan
    monkeypatch.delattr("cqs.kernels.numba.kernel._Call._attend_carefully")
    monkeypatch.delattr("cqs.backward.numba.Call.differentiate_carefully")
    v.flags.writeable = k.flags.writeable = False
    assert all(map(np.array_equal, results(), expected, strict=True))
    assert np.isnan(v[:, ~KNOWN]).all()  # only copies are cleared


@pytest.mark.parametrize("name", ["alone", "causal", "twice, and a window", "with documents"])
def test_array_code_hides_whole_columns_without_evaluating_pairs(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mask, runs = MASKS[name].bind((), 1, N, N), (range(50, 250), range(400, 700))
    region, pieces = Region(runs, runs, mask, frozenset({(1, 0)})), [range(10, 90), range(120, 480)]
    expected = np.hstack([region.evaluated(range(500), piece) for piece in pieces])
    monkeypatch.setattr(Dense, "block", None)
    np.testing.assert_array_equal(region.visible(range(500), pieces), expected)


@pytest.mark.parametrize("name", MASKS)
@pytest.mark.lengthy_in_part
def test_array_code_is_exact(name: str) -> None:
    (q, k, v, dout), mask = np.random.default_rng(0).standard_normal((4, 4, N, 8), np.float32), MASKS[name]
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True, kernel="numpy", workers=3)
    assert_exact(out, q, k, v, lse=lse, mask=mask)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, kernel="blockwise")
    assert_exact_gradients(gradients, dout, q, k, v, mask=mask)
