"""The backward pass under a memory budget: peak memory is at most the projection, and that is within the budget."""

import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import MIB, least_named, masks, padded, plans, tracing
from hypothesis import given, settings
from hypothesis import strategies as st

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, OptionError
from cqs.events import Event, TaskDone
from cqs.masks import KeyLengths, Random
from cqs.scores import ALiBi, Relative
from cqs.testing import assert_exact_gradients

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind", "gradients_are_compiled")


@pytest.fixture(scope="module")
def gradients_are_compiled() -> None:
    """Load compiled code before memory is measured."""
    for dtype in (np.float32, np.float64):
        x = np.zeros((1, 7, 4), dtype)
        cqs.attention_backward(x, x, x, x, *cqs.attention(x, x, x, return_lse=True))


Arrays = list[np.ndarray]


def drawn(*shapes: tuple[int, ...], dtype: str = "float32") -> Arrays:
    rng = np.random.default_rng(0)
    return [rng.standard_normal(shape).astype(dtype) for shape in shapes]


@st.composite
def calls(draw: st.DrawFn) -> tuple[Arrays, dict[str, Any], bool]:
    """Draw inputs, options, and whether inputs are files."""
    G, shared = draw(st.integers(1, 4)), draw(st.sampled_from([1, 2, 4]))
    batch = draw(st.sampled_from([(), (), (2,), (7,)]))
    T = draw(st.integers(1, 1500))
    S = T if draw(st.booleans()) else draw(st.integers(1, 1500))
    D, E = draw(st.sampled_from([8, 64, 100])), draw(st.sampled_from([8, 64, 100]))
    H = G * shared
    mask = draw((masks(T) if T == S else st.none()) | padded(batch, S))
    scores = draw(st.sampled_from([{}, {"softcap": 3.0}, {"bias": ALiBi.standard(H)}, {"return_dbias": True}]))
    if "return_dbias" in scores:
        shape = [draw(st.sampled_from([1, n])) for n in (*batch, H, T, S)]
        is_relative = draw(st.booleans())
        shape = [*shape[:-2], T + S - 1] if is_relative else shape
        bias = np.ones(shape, draw(st.sampled_from(["float32", "float64"])))
        scores["bias"] = Relative(bias) if is_relative else bias
    options = {
        "mask": mask,
        "memory": int(2 ** draw(st.floats(21, 27))),
        "workers": draw(st.sampled_from([None, None, 7, 12])),
        "kernel": draw(st.sampled_from(["auto", "blockwise"])),
        "engine": LocalEngine(draw(st.integers(1, 3))),
        "return_dk": draw(st.sampled_from([True, True, False])),
        "return_dv": draw(st.sampled_from([True, True, False])),
        **scores,
    }
    shapes = ((*batch, h, t, w) for h, t, w in ((H, T, E), (H, T, D), (G, S, D), (G, S, E)))
    return drawn(*shapes, dtype=draw(st.sampled_from(["float32", "float64", "float16"]))), options, draw(st.booleans())


@settings(max_examples=settings().max_examples // 3)
@given(call=calls())
def test_no_more_is_held_than_projected(
    call: tuple[Arrays, dict[str, Any], bool], tmp_path_factory: pytest.TempPathFactory
) -> None:
    (dout, *qkv), options, is_staged = call
    common = {name: options[name] for name in ("mask", "softcap", "bias") if name in options}
    out, lse = cqs.attention(*qkv, **common, return_lse=True)
    given: list[Any] = [dout, *qkv, out]
    if is_staged:
        directory = tmp_path_factory.mktemp("inputs")
        given = [directory / f"{i}.npy" for i in range(5)]
        for path, x in zip(given, (dout, *qkv, out), strict=True):
            np.save(path, x)
    try:
        with plans() as chosen, tracing():
            cqs.attention_backward(*given, lse, **options)
            peak = tracemalloc.get_traced_memory()[1]
    except BudgetError:
        return
    assert peak <= chosen[0].projected_bytes() <= options["memory"]


@pytest.mark.parametrize(
    ("shapes", "options"),
    [
        ([(8, 3000, 64)] * 4, {"memory": "1 GiB", "workers": 7, "engine": LocalEngine(2)}),  # mostly results
        ([(1, 9000, 64)] * 4, {"memory": "64 MiB", "workers": 1, "engine": LocalEngine(2)}),  # mostly sums of threads
        ([(4, 2000, 16)] * 4, {"memory": "1 GiB", "kernel": "blockwise", "engine": LocalEngine(2), "softcap": 2.0}),
    ],
    ids=["results", "sums", "blocks"],
)
@pytest.mark.lengthy_in_part
def test_not_much_more_is_projected_than_held(shapes: list[tuple[int, ...]], options: dict[str, Any]) -> None:
    dout, q, k, v = drawn(*shapes)
    lse = np.zeros(q.shape[:2], np.float32)
    is_ahead = threading.Event()

    def late(event: Event) -> None:  # the peak is highest if results wait for a late one, which is otherwise chance
        if isinstance(event, TaskDone) and event.task == 4:
            is_ahead.set()
        elif isinstance(event, TaskDone) and event.task == 2 and options.get("workers") == 7:
            assert is_ahead.wait(100)

    with plans() as chosen, tracing():
        cqs.attention_backward(dout, q, k, v, q, lse, **options, on_event=late, check_weights=False)
        peak = tracemalloc.get_traced_memory()[1]
    assert 0.4 * chosen[0].projected_bytes() < peak <= chosen[0].projected_bytes()


@pytest.mark.parametrize(
    ("shape", "options"),
    [
        ((20000, 1, 1, 1), {}),
        ((5000, 8, 1, 1), {"bias": ALiBi.standard(8)}),
        ((10000, 1, 2, 1), {"mask": KeyLengths(np.arange(10000) % 2 + 1)}),
        ((5000, 8, 2, 1), {"mask": Random(0.9)}),
        ((2000, 8, 2, 1), {"mask": np.ones((2000, 8, 1, 1), bool) & np.tri(2, dtype=bool)}),
    ],
    ids=["no mask", "slopes", "lengths", "dropout", "arrays"],
)
def test_tables_of_very_many_small_heads_are_projected(shape: tuple[int, ...], options: dict[str, Any]) -> None:
    x, lse = np.ones(shape, np.float32), np.ones(shape[:-1], np.float32)
    with plans() as chosen, tracing():
        cqs.attention_backward(x, x, x, x, x, lse, **options, engine=LocalEngine(1), memory="1 GiB")
        peak = tracemalloc.get_traced_memory()[1]
    assert peak <= chosen[0].projected_bytes()


@pytest.mark.parametrize("lead", [(8,), (1,)], ids=str)
@pytest.mark.parametrize("workers", [1, 7])
def test_a_bias_is_projected_about_as_it_is_held(workers: int, lead: tuple[int, ...]) -> None:
    dout, q, k, v = drawn(*[(8, 1024, 64)] * 4)
    bias, lse = np.ones((*lead, 1024, 1024), np.float32), np.zeros(q.shape[:2], np.float32)
    options = {"workers": workers, "engine": LocalEngine(2), "memory": "1 GiB"}
    with plans() as chosen, tracing():
        cqs.attention_backward(dout, q, k, v, q, lse, bias=bias, return_dbias=True, **options)
        peak = tracemalloc.get_traced_memory()[1]
    least = 0.4 if lead == (8,) else 0.2  # a small bias: the projection includes blocks that are not needed
    assert least * chosen[0].projected_bytes() < peak <= chosen[0].projected_bytes()


@pytest.mark.parametrize("memory", ["6 MiB", "8 MiB", "16 MiB", "1 GiB"])
@pytest.mark.lengthy_in_part
def test_gradients_under_a_budget_are_exact(memory: str) -> None:
    q, k, v, dout = drawn((4, 900, 24), (2, 900, 24), (2, 900, 16), (4, 900, 16))
    out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    found = cqs.attention_backward(dout, q, k, v, out, lse, is_causal=True, memory=memory)
    assert_exact_gradients(found, dout, q, k, v, is_causal=True)


@pytest.mark.parametrize("n_keys", [1200, 700])
@pytest.mark.parametrize("workers", [None, 13])
def test_the_least_that_is_named_is_enough(n_keys: int, workers: int | None) -> None:
    q, k, v, dout = drawn((4, 1200, 32), (2, n_keys, 32), (2, n_keys, 32), (4, 1200, 32))
    out, lse = cqs.attention(q, k, v, return_lse=True)
    options: dict[str, Any] = {"workers": workers, "strategy": "auto" if n_keys == 1200 else "tiles"}
    with pytest.raises(BudgetError, match=r"`memory` must be at least .*raise it: the gradients themselves take") as e:
        cqs.attention_backward(dout, q, k, v, out, lse, memory=MIB, **options)
    cqs.attention_backward(dout, q, k, v, out, lse, memory=least_named(e.value), **options)


def test_a_large_budget_takes_few_tasks() -> None:
    q, k, v, dout = drawn(*[(8, 3000, 64)] * 4)
    lse = np.zeros((8, 3000), np.float32)
    with plans() as chosen:
        for memory in ("1 GiB", "30 MiB"):
            cqs.attention_backward(dout, q, k, v, q, lse, memory=memory, engine=LocalEngine(2), check_weights=False)
    large, small = chosen
    assert large.workers <= 3
    assert large.projected_bytes() > small.projected_bytes()


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"memory": "much"}, OptionError, "`memory` must be"),
        ({"memory": 0}, BudgetError, "`memory` must be at least"),
        ({"memory": "1 GiB", "strategy": "ring"}, OptionError, "under a budget"),
        ({"memory": "1 GiB", "workers": 0}, OptionError, "`workers` must be"),
    ],
)
def test_budgets_that_are_none_are_refused(options: dict[str, Any], error: type[Exception], message: str) -> None:
    x = np.zeros((1, 8, 4), np.float32)
    with pytest.raises(error, match=message):
        cqs.attention_backward(x, x, x, x, x, x[..., 0], **options)


def test_a_mistake_is_refused_whatever_the_budget(tmp_path: Path) -> None:
    x = np.zeros((1, 8, 4), np.float32)
    with pytest.raises(OSError, match=r"none\.npy cannot be read"):
        cqs.attention_backward(tmp_path / "none.npy", x, x, x, x, x[..., 0], memory="1 KiB")


def test_an_executor_runs_no_more_tasks_than_the_budget_has_room_for() -> None:
    q, k, v = drawn((4, 64, 64), (2, 10_000, 64), (2, 10_000, 64))
    out, lse = cqs.attention(q, k, v, return_lse=True)
    with ThreadPoolExecutor(8) as executor, tracing():
        cqs.attention_backward(out, q, k, v, out, lse, memory=16 * MIB, engine=executor)
        assert tracemalloc.get_traced_memory()[1] <= 16 * MIB


@pytest.mark.lengthy
def test_the_keys_of_a_single_query_are_cut_too() -> None:
    q, k, v = drawn((1, 1, 32), (1, 100_000, 32), (1, 100_000, 32))
    out, lse = cqs.attention(q, k, v, return_lse=True)
    into = [np.empty_like(x) for x in (q, k, v)]
    with tracing():
        found = cqs.attention_backward(out, q, k, v, out, lse, memory=6 * MIB, into=into)
        assert tracemalloc.get_traced_memory()[1] <= 6 * MIB < k.nbytes
    assert_exact_gradients(found, out, q, k, v)


def test_gradients_of_files_that_the_machine_cannot_hold_ask_for_a_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    q, k = np.ones((1, 1, 64), np.float32), np.ones((1, 50_000, 64), np.float32)
    out, lse = cqs.attention(q, k, k, return_lse=True)
    np.save(path := tmp_path / "k.npy", k)
    monkeypatch.setattr("cqs.call.total_memory", lambda: 64 * MIB)
    monkeypatch.setattr("cqs.call._LARGE", 0)
    with pytest.raises(BudgetError, match=r"`memory` must be given.*write `memory='32.0 MiB'`"):
        cqs.attention_backward(q, q, path, path, out, lse, workers=1)
    assert cqs.attention_backward(q, q, path, path, out, lse, memory="32.0 MiB").dv.sum() == pytest.approx(64, rel=1e-4)
