"""Only the forward pass uses AMX. The backward pass finds out what that changes, also without `is_complete`."""

from tracemalloc import get_traced_memory
from typing import Any

import numpy as np
import pytest
from allocations import traced
from test_key_offsets import assert_like_formula, dq_by_formula, with_offset

import cqs
from cqs.backend.amx import MAY_USE_AMX, without_amx
from cqs.errors import BudgetError
from cqs.kernels import KeyChunk
from cqs.kernels.numba import kernel
from cqs.masks import Causal, SlidingWindow
from cqs.partial import Partial

pytestmark = pytest.mark.skipif(kernel.missing() is not None, reason="needs Numba")

_ORDER = np.r_[4:17, 18:64, :4, 17]  # of the terms of a score; the large ones are last


@pytest.fixture
def other_rounding(monkeypatch: pytest.MonkeyPatch) -> None:
    """On any processor, let the pass that may use AMX add the terms of scores in another order, as `forward` does."""

    def attend(q: np.ndarray, chunks: list[KeyChunk], **options: Any) -> Partial:
        if MAY_USE_AMX.get():
            q, chunks = q[..., _ORDER], [KeyChunk(chunk.k[..., _ORDER], chunk.v) for chunk in chunks]
        with without_amx():
            return kernel.attend(q, chunks, **options)

    monkeypatch.setattr("cqs.backward.large_scores.uses_amx", lambda dtype: True)
    monkeypatch.setattr("cqs.backward.row_sums.attend", attend)


@without_amx()
def forward(q: np.ndarray, k: np.ndarray, v: np.ndarray, order: Any = _ORDER, **options: Any) -> Any:
    return cqs.attention(q[..., order], k[..., order], v, return_lse=True, **options)


@pytest.mark.parametrize(("before", "workers"), [(1, 1), (7, 1), (1, 7)])
@pytest.mark.parametrize("mask", [None, Causal(), SlidingWindow(40)])
def test_on_this_processor(mask: Any, before: int, workers: int) -> None:
    arrays = with_offset(n=700)
    results = cqs.attention(*arrays[1:], mask=mask, workers=before, return_lse=True)
    dq = cqs.attention_backward(*arrays, *results, mask=mask, workers=workers).dq
    assert_like_formula(dq, arrays, mask is None or mask.block(range(700), range(700)))


@pytest.mark.usefixtures("other_rounding")
@pytest.mark.parametrize("order", [_ORDER, slice(None)], ids=["as with AMX", "by vectors"])
@pytest.mark.parametrize("offset", [30, -30, 200])
@pytest.mark.parametrize("workers", [1, 7])
def test_either_rounding_of_the_forward_pass_is_recognised(workers: int, offset: float, order: Any) -> None:
    arrays = with_offset(offset)
    dq = cqs.attention_backward(*arrays, *forward(*arrays[1:], order), workers=workers).dq
    assert_like_formula(dq, arrays)


@pytest.mark.usefixtures("other_rounding")
@pytest.mark.parametrize("below", [3, 7, 11])
def test_a_sink_keeps_its_gradient_even_if_the_lse_does_not_show_it(below: int) -> None:
    q, k, v = np.zeros((1, 1, 64), np.float32), np.zeros((1, 1, 64), np.float32), np.ones((1, 1, 1), np.float32)
    q[..., 0], k[..., 0], weight = 8, 3000, 1 / (1 + np.exp(below))
    out, lse = forward(q, k, v, sink_logits=np.float32([3000 - below]))
    assert (lse.item() == 3000) == (below == 11)
    dq = cqs.attention_backward(v, q, k, v, out, lse).dq
    np.testing.assert_allclose(dq[..., 0], 3000 / 8 * weight * (1 - weight), rtol=1e-2)


@pytest.mark.usefixtures("other_rounding")
def test_rounding_is_corrected_beside_such_a_sink() -> None:
    dout, q, k, v = (x[0] for x in with_offset())
    dout, q = (x[0, :, None] for x in (dout, q))  # a head for each query, with a sink of its own
    wide = [x.astype(np.float64) for x in (dout, q, k, v)]
    sinks = (forward(*wide[1:])[1][:, 0] - 10).astype(np.float32)
    exact, without = (cqs.attention_backward(*wide, *forward(*wide[1:], sink_logits=x)).dq for x in (sinks, None))
    dq = cqs.attention_backward(dout, q, k, v, *forward(q, k, v, sink_logits=sinks)).dq
    assert np.median(abs(dq - exact)[..., 3] / abs(without - exact)[..., 3]) < 0.1


@pytest.mark.usefixtures("other_rounding")
def test_parts_of_the_keys_are_not_normalised() -> None:
    arrays = dout, q, k, v = with_offset()
    results = forward(q, k, v, slice(None))
    parts = (cqs.attention_backward(dout, q, k[:, :, n::2], v[:, :, n::2], *results).dq for n in (0, 1))
    exact = dq_by_formula(*(x.astype(np.float64) for x in arrays), True, 1)
    assert np.linalg.norm(sum(parts) - exact) <= 4 * np.linalg.norm(dq_by_formula(*arrays, True, 1) - exact)


@pytest.mark.usefixtures("other_rounding")
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("first", [128, 250])
def test_other_keys_that_weigh_as_much_as_amx_rounds_are_not_taken_for_that(
    first: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrays = dout, q, k, v = np.random.default_rng(seed).standard_normal((4, 2, 256, 64), np.float32)
    q[..., [3, 17]] += 30
    k[..., [3, 17]] += 3200
    results, exact = forward(q, k, v, slice(None)), dq_by_formula(*arrays.astype(np.float64), True, 1)

    def error() -> float:
        parts = (cqs.attention_backward(dout, q, k[:, x], v[:, x], *results) for x in np.s_[:first, first:])
        return float(np.linalg.norm(sum(part.dq for part in parts) - exact))

    with_amx = error()
    monkeypatch.setattr("cqs.backward.large_scores.uses_amx", lambda dtype: False)
    with without_amx():
        assert with_amx <= 1.5 * error()


@pytest.mark.usefixtures("other_rounding")
def test_the_weight_of_a_single_key_is_1() -> None:
    q, k = (100 * np.random.default_rng(n).standard_normal((1, n, 64), np.float32) for n in (100, 40))
    v, dout = np.random.default_rng(0).standard_normal((1, 40, 100), np.float32), np.eye(100, dtype=np.float32)[None]
    weights = cqs.attention_backward(dout, q, k, v, *forward(q, k, v)).dv
    np.testing.assert_allclose(weights.sum(axis=1), 1, rtol=1e-5)


@pytest.mark.parametrize(
    ("n", "width"),
    [(200, 4), *(pytest.param(*x, marks=pytest.mark.lengthy) for x in [(700, 64), (20_000, 1), (20_000, 4)])],
)
def test_the_second_pass_stays_within_a_budget(n: int, width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.backward.large_scores.uses_amx", lambda dtype: True)
    arrays = _, q, k, v = np.random.default_rng(0).standard_normal((4, 2, n, width), np.float32)
    q[..., 0], k[..., 0], mask = 300, 300, SlidingWindow(200)
    given = *arrays, *cqs.attention(q, k, v, mask=mask, return_lse=True)
    cqs.attention_backward(*given, mask=mask)  # loads what is compiled
    with pytest.raises(BudgetError) as refusal:
        cqs.attention_backward(*given, mask=mask, memory=1)
    for memory in (refusal.value.least_bytes, 2 * refusal.value.least_bytes):
        with traced():
            cqs.attention_backward(*given, mask=mask, memory=memory)
            assert get_traced_memory()[1] <= memory
