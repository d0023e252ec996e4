"""Caches: lazy properties, which never wait for another thread, and a bounded cache of lists."""

import gc
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.caching import BoundedCache, lazy_property
from cqs.masks import Mask, Predicate, Ranges


@dataclass(frozen=True)
class Square:
    side: int

    @lazy_property
    def area(self) -> list[int]:
        """What it covers."""
        return [self.side**2]


def test_a_property_is_computed_once_for_each_object() -> None:
    a, b = Square(3), Square(4)
    assert a.area == [9]
    assert a.area is a.area
    assert b.area == [16]
    assert a == Square(3)


def test_it_can_be_asked_for_on_the_class() -> None:
    assert isinstance(Square.area, lazy_property)
    assert Square.area.__doc__ == "What it covers."


def test_an_object_may_wait_for_another_that_computes_it_in_another_thread() -> None:
    class Waiting(Square):
        @lazy_property
        def area(self) -> list[int]:
            if self.side > 0:
                other = threading.Thread(target=lambda: Waiting(self.side - 1).area)
                other.start()
                other.join(timeout=10)
                assert not other.is_alive()
            return [self.side]

    assert Waiting(3).area == [3]


def test_threads_that_compute_it_at_the_same_time_get_the_same_object() -> None:
    both = threading.Barrier(2)

    class Slow(Square):
        @lazy_property
        def area(self) -> list[int]:
            both.wait(timeout=10)
            return [self.side]

    slow, found = Slow(3), []
    threads = [threading.Thread(target=lambda: found.append(slow.area)) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found[0] is found[1]


def test_lists_are_remembered_as_long_as_they_are_few() -> None:
    few, made = BoundedCache[int](10), []

    def make(n: int) -> list[int]:
        made.append(n)
        return list(range(n))

    for n in (4, 4, 9, 9, 4, 4, 0, 0):
        assert few.get(n, lambda n=n: make(n)) == list(range(n))
    assert made == [4, 9, 9, 0]  # 9 items do not fit next to 4
    few.get("other", lambda: make(4))
    few.get("other", lambda: make(4))
    assert made == [4, 9, 9, 0, 4, 4]


def test_plans_are_not_kept_for_a_mask_of_a_users_class() -> None:
    class First(Mask):
        n = 10

        def visible(self, q_idx: Any, k_idx: Any) -> Any:
            return (k_idx < self.n) & (q_idx >= 0)

        def edges(self, queries: Any) -> Any:
            return np.full((len(queries), 1), self.n)

    x, first = np.random.default_rng(0).standard_normal((1, 70, 4)), First()
    for first.n in (50, 10, 50):  # the plan for 50 lacks tiles that are seen with 10
        out = cqs.attention(x, x, x, mask=~first, workers=7)
        np.testing.assert_allclose(out, cqs.attention(x, x[:, first.n :], x[:, first.n :]), atol=1e-12)


@pytest.mark.parametrize(
    "make", [lambda x: Ranges(0, x), lambda x: Predicate(lambda b, h, q, k: k < x[q])], ids=["ranges", "function"]
)
def test_plans_are_not_kept_for_a_mask_that_holds_arrays(make: Callable[[np.ndarray], Mask]) -> None:
    stops = np.arange(70)
    held = cqs.plan(*[(1, 70, 4)] * 3, mask=make(stops)).problem.mask.arrays or [stops]
    references = list(map(weakref.ref, held))
    del stops, held
    gc.collect()
    assert all(reference() is None for reference in references)
