"""The passes for tangents, without PyTorch: they agree with finite differences, and stay within their budget."""

import tracemalloc
from dataclasses import replace
from functools import partial
from typing import Any

import array_api_strict
import numpy as np
import pytest
from budgets import least_named, masks, padded, plans, tracing
from hypothesis import given, settings
from hypothesis import strategies as st

import cqs
from cqs.backward.gradients import Wanted
from cqs.engines import LocalEngine
from cqs.errors import BudgetError
from cqs.masks import Causal
from cqs.scores import ALiBi, Relative, numbers_of
from cqs.tangents import Direction, Point, gradient_tangents, output_tangents
from cqs.units import parse_bytes

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def point(q: Any, k: Any, v: Any, **options: Any) -> Point:
    common = {name: options[name] for name in ("mask", "softcap", "bias", "sink_logits") if name in options}
    return Point(q, k, v, cqs.attention(q, k, v, **common, return_lse=True)[1], **options)


@pytest.mark.parametrize("xp", [np, array_api_strict], ids=["numpy", "strict"])
def test_tangents_are_finite_differences(xp: Any) -> None:
    rng, step = np.random.default_rng(0), 1e-5
    shapes = (2, 20, 3), (1, 20, 3), (1, 20, 4), (2,), (20, 20)
    x, dot = (Direction(*(xp.asarray(rng.standard_normal(shape)) for shape in shapes)) for _ in range(2))
    dout, dlse = (xp.asarray(rng.standard_normal(shape)) for shape in ((2, 20, 4), (2, 20)))
    options = {"mask": Causal(-2), "softcap": 2.0, "workers": 3}

    def results(t: float) -> list[Any]:
        q, k, v, sinks, bias = (a + t * b for a, b in zip(x, dot, strict=True))
        out, lse = cqs.attention(q, k, v, bias=bias, sink_logits=sinks, return_lse=True, **options)
        *of_qkv, dbias = cqs.attention_backward(
            dout, q, k, v, out, lse, dlse=dlse, bias=bias, return_dbias=True, **options
        )
        return [out, lse, *of_qkv, cqs.backward.sink_logits_backward(dout, out, lse, sinks, dlse), dbias]

    at = point(**x._asdict(), **options)
    known = output_tangents(at, dot)
    found = [*known[:2], *gradient_tangents(at, dot, known, dout, dlse, asks_sinks=True, asks_bias=True)]
    for own, after, before in zip(found, results(step), results(-step), strict=True):
        np.testing.assert_allclose(np.asarray(own), np.asarray((after - before) / (2 * step)), atol=1e-6)


@st.composite
def points(draw: st.DrawFn) -> Point:
    """Draw a call under a budget, which may be anything from too small to ample."""
    G, shared, batch = draw(st.integers(1, 3)), draw(st.sampled_from([1, 2])), draw(st.sampled_from([(), (), (3,)]))
    T, H = draw(st.integers(1, 1200)), G * shared
    S = draw(st.just(T) | st.integers(1, 1200))
    D, E = draw(st.sampled_from([2, 64, 100])), draw(st.sampled_from([2, 64, 100]))
    bias = np.ones([draw(st.sampled_from([1, n])) for n in (*batch, H, T, S)], np.float32)
    options = {
        "mask": draw((masks(T) if T == S else st.none()) | padded(batch, S)),
        "softcap": draw(st.sampled_from([None, 3.0])),
        "bias": draw(st.sampled_from([None, None, ALiBi.standard(H), bias, Relative(np.ones((H, T + S - 1)))])),
        "sink_logits": draw(st.sampled_from([None, np.ones(H)])),
        "memory": int(2 ** draw(st.floats(21, 27))),
        "workers": draw(st.sampled_from([None, None, 7, 12])),
        "engine": LocalEngine(draw(st.integers(1, 3))),
    }
    dtype = draw(st.sampled_from(["float32", "float64", "float16"]))
    return point(*(np.ones((*batch, *x), dtype) for x in ((H, T, D), (G, S, D), (G, S, E))), **options)


def measured(run: Any, memory: Any) -> Any:
    """Return the result of a pass, which must hold no more than it projects, and that no more than the budget."""
    with plans() as chosen, tracing():
        result = run()
        peak = tracemalloc.get_traced_memory()[1]
    assert peak <= chosen[0].projected_bytes() <= memory
    return result


@settings(max_examples=settings().max_examples // 2)
@given(x=points(), wanted=st.builds(Wanted, st.booleans(), st.booleans()))
@pytest.mark.lengthy
def test_no_more_is_held_than_projected(x: Point, wanted: Wanted) -> None:
    has_numbers = hasattr(numbers_of(x.bias), "shape")
    dot = Direction(x.q, None, x.v, x.sink_logits, numbers_of(x.bias) if has_numbers else None)
    asks = {"asks_sinks": x.sink_logits is not None, "asks_bias": has_numbers, "wanted": wanted}
    try:
        known = measured(partial(output_tangents, x, dot), x.memory)
        measured(partial(gradient_tangents, x, dot, known, known.out, x.lse, **asks), x.memory)
    except BudgetError:
        return


def test_the_budget_that_an_error_names_works() -> None:
    q = np.ones((2, 3000, 64), np.float32)
    x, dot = point(q, q, q, mask=cqs.masks.SlidingWindow(9), memory="1 MiB"), Direction(q, q, q, None, None)
    with pytest.raises(BudgetError, match=r"raise it: the tangents themselves take 4\.6 MiB") as caught:
        output_tangents(x, dot)
    output_tangents(replace(x, memory=least_named(caught.value)), dot)


@pytest.mark.lengthy
def test_groups_of_queries_under_a_local_mask_stay_within_the_budget() -> None:
    q, mask = np.ones((1, 1 << 15, 64), np.float32), cqs.masks.SlidingWindow(9) | cqs.masks.Sinks(2)
    x, dot = point(q, q, q, mask=mask, engine=LocalEngine(2)), Direction(q, q, q, None, None)
    known = output_tangents(x, dot)

    def run(memory: int) -> Any:
        return gradient_tangents(replace(x, memory=memory), dot, known, q, x.lse, asks_sinks=False, asks_bias=False)

    with pytest.raises(BudgetError) as caught:
        run(1)
    memory = parse_bytes("memory", least_named(caught.value)) + (4 << 20)
    with plans() as chosen:
        measured(partial(run, memory), memory)
    assert chosen[0].local is not None
