"""Threads take turns for a function that stores values while it runs, and for no other."""

import builtins
import pickle
import sys
import threading
import time
from collections import defaultdict, deque, namedtuple
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backend.threads import Stopped, stopped_by
from cqs.engines import LocalEngine
from cqs.functions.used_values import reached_from
from cqs.masks import Predicate
from cqs.problem import AttentionProblem
from cqs.scores import Scores
from cqs.testing import assert_exact

X = np.random.default_rng(0).standard_normal((4, 600, 8))
PROBLEM = AttentionProblem.of(X, X, X)

Distances = Callable[[int, Any, Any], Any]

latest: Any = None


def plain(h: int, i: Any, j: Any) -> Any:
    return abs(i - j) + 100 * h


def let_another_thread_store() -> None:
    time.sleep(0.002)


class InAttribute:
    def __call__(self, h: int, i: Any, j: Any) -> Any:
        self.distances = plain(h, i, j)
        let_another_thread_store()
        return self.distances


class InSlot:
    __slots__ = "distances", "unused"
    __call__ = InAttribute.__call__


class InGlobal:
    def __call__(self, h: int, i: Any, j: Any) -> Any:
        global latest
        latest = plain(h, i, j)
        let_another_thread_store()
        return latest


def in_closure() -> Distances:
    def distances(h: int, i: Any, j: Any) -> Any:
        nonlocal stored
        stored = plain(h, i, j)
        let_another_thread_store()
        return stored

    stored = None
    return distances


def in_item() -> Distances:
    def distances(h: int, i: Any, j: Any) -> Any:
        layer.logs["distances"] = plain(h, i, j)
        let_another_thread_store()
        return layer.logs["distances"]

    layer = SimpleNamespace(logs=defaultdict(list))
    return distances


def for_latest_head() -> Distances:
    def distances(h: int, i: Any, j: Any) -> Any:
        if own.h != h:
            own.h, own.offset = h, 100 * h
        let_another_thread_store()
        return abs(i - j) + own.offset

    own = SimpleNamespace(h=None)
    return distances


def for_latest_shape() -> Distances:
    def distances(h: int, i: Any, j: Any) -> Any:
        if own.buffer.shape != (i.size, j.size):
            own.buffer = np.empty((i.size, j.size), np.int64)
        own.buffer[...] = plain(h, i, j)
        let_another_thread_store()
        return own.buffer

    own = SimpleNamespace(buffer=np.empty(0))
    return distances


def options_of(name: str, distances: Distances) -> dict[str, Any]:
    if name == "mask":
        return {"mask": Predicate(lambda b, h, i, j: distances(h, i, j) % 7 < 3)}
    return {"score_mod": lambda score, b, h, i, j: score + distances(h, i, j) % 7}


@pytest.mark.parametrize("name", ["mask", "score_mod"])
@pytest.mark.parametrize(
    "storing", [InAttribute, InSlot, InGlobal, in_closure, in_item, for_latest_head, for_latest_shape]
)
def test_no_thread_uses_what_another_has_stored(name: str, storing: Callable[[], Distances]) -> None:
    with ThreadPoolExecutor(3) as pool:
        for engine in (LocalEngine(3), pool):
            found = cqs.attention(X, X, X, workers=3, engine=engine, **options_of(name, storing()))
            assert_exact(found, X, X, X, **options_of(name, plain))


class Unreadable(dict[str, Any]):
    """A mapping that may only be asked for single items, like one that loads them."""

    __len__ = __iter__ = values = None  # type: ignore[assignment]


HOLDERS: dict[str, Callable[[Any], Any]] = {
    "named tuple": namedtuple("Layers", "first"),
    "subclass of list": lambda x: type("Layers", (list,), {})([x]),
    "subclass of dict": lambda x: Unreadable({0: x}),
    "deque": lambda x: deque([x]),
    **({"frozendict": lambda x: builtins.frozendict({0: x})} if hasattr(builtins, "frozendict") else {}),
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_what_stores_is_found_in_any_container(holder: str) -> None:
    layers = HOLDERS[holder](InAttribute())
    options = options_of("score_mod", lambda h, i, j: layers[0](h, i, j))
    found = cqs.attention(X, X, X, workers=3, engine=LocalEngine(3), **options)
    assert_exact(found, X, X, X, **options_of("score_mod", plain))
    layers = HOLDERS[holder](plain)
    assert Scores.of(PROBLEM, X, **options).guard is None


@pytest.mark.parametrize("kind", [deque, set, dict.fromkeys])
def test_another_thread_may_change_a_container_between_any_two_lines(kind: Callable[[Any], Any]) -> None:
    def grow(*_: object) -> Any:
        log.append(0) if isinstance(log, deque) else log.update({len(log): None})
        return grow

    log, earlier = kind([0]), sys.gettrace()
    sys.settrace(grow)
    try:
        found = list(reached_from(lambda: log))
    finally:
        sys.settrace(earlier)
    assert any(x is log and held for x, held in found)


def test_caches_need_no_turns() -> None:
    def cached(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        if h not in tables:
            tables[h] = np.arange(600) / (h + 1)
        own.length = 1000 + len(X)  # an equal number, but another object
        return score + tables[h][j] * slope(h)

    tables, own, slope = dict[int, Any](), SimpleNamespace(), cache(lambda h: 2.0**-h)
    assert Scores.of(PROBLEM, X, score_mod=cached).guard is None


def test_a_thread_whose_work_was_cancelled_does_not_take_its_turn() -> None:
    scores, stop = Scores.of(PROBLEM, X, **options_of("score_mod", InAttribute())).at((0,)), threading.Event()
    stop.set()
    with stopped_by(stop), pytest.raises(Stopped):
        scores.apply(np, np.zeros((2, 2)), [range(2)], [range(2)])


def test_the_search_is_short_and_passes_over_proxies() -> None:
    class Proxy:
        @property
        def __dict__(self) -> Any:
            raise RuntimeError("outside of a request")

    proxy, pairs = Proxy(), tuple((n, n) for n in range(10_000))
    found = list(reached_from(lambda: (proxy, pairs)))
    assert any(x is proxy for x, _ in found)
    assert len(found) + sum(len(held) for _, held in found) < 2000


def storing_rule(b: int, h: int, i: Any, j: Any, distances: Distances = InAttribute()) -> Any:  # noqa: B008
    return distances(h, i, j) < 150


def test_a_mask_that_takes_turns_is_still_a_value() -> None:
    mask, again = (Predicate(storing_rule).bind((), 4, 600, 600) for _ in range(2))
    sent = pickle.loads(pickle.dumps(mask))
    assert mask == again == sent
    assert hash(mask) == hash(sent)
    assert mask.at((1,)) == sent.at((1,))
    assert sent._guard is not None


@pytest.mark.parametrize("is_trained", [False, True])
def test_a_module_may_keep_its_bias_for_a_plot(is_trained: bool) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    class Biased(torch.nn.Module):
        def forward(self, score: Any, b: int, h: int, i: Any, j: Any) -> Any:
            self.bias = plain(h, i, j) % 7
            let_another_thread_store()
            return score * self.bias

    x, found = torch.tensor(X, requires_grad=is_trained), []
    for threads in (1, 3):
        out = attention(x, x, x, score_mod=Biased(), workers=3, engine=LocalEngine(threads))
        found.append(torch.autograd.grad(out.square().sum(), x) if is_trained else out)
    torch.testing.assert_close(*found)


def test_a_module_keeps_its_parameters_after_functional_calls() -> None:
    torch = pytest.importorskip("torch")
    x, layer = torch.tensor(X), torch.nn.Linear(1, 1, bias=False)
    layer.register_forward_pre_hook(lambda *_: let_another_thread_store())
    own, other = layer.weight, {"weight": torch.full((1, 1), 1 / 128)}

    def function(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return score + torch.func.functional_call(layer, other, (abs(i - j)[..., None].float(),))[..., 0]

    found = cqs.attention(x, x, x, score_mod=function, workers=3, engine=LocalEngine(3))
    assert layer.weight is own
    assert_exact(found.numpy(), X, X, X, score_mod=lambda score, b, h, i, j: score + abs(i - j) / 128)
