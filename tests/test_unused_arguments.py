"""An argument counts as unused only if the result cannot depend on it."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cqs.functions.unused_arguments import uses_argument


def first(x: int, y: int) -> int:
    return x


def second(x: int, y: int) -> int:
    return y


def wrapped(first: Callable[[int, int], int]) -> Callable[[int, int], int]:
    def wrapper(h: int, i: int) -> int:
        shifted, table = i - 5, range(20)
        return first(h, shifted + table[i]) if i > 9 else 0

    return wrapper


def recursive(h: int, i: int) -> int:
    return recursive(h, i - 1) if i else h


def shadowing(h: int, i: int) -> Any:
    second = first
    return second(h, i), lambda: second


FORMS = (
    "first({}, {})", "second({}, {})", "first(y={}, x={})", "second({}, y={})", "first(*({}, {}))", "max({}, {})",
    "({} + 2 * {})", "(-{} - {})", "({} or {})", "({} if i else {})", "(first if i else second)({}, {})",
    "(first or second)({}, {})", "({}).__add__({})", "[{}, {}][i]", "(lambda x: x + {})({})", "({} < {})",
    "sum([first(x, {}) for x in [{}]])",
)  # fmt: skip
expressions = st.recursive(
    st.sampled_from(["h", "i", "1"]), lambda x: st.builds(str.format, st.sampled_from(FORMS), x, x), max_leaves=5
)


@settings(max_examples=1000)
@given(expressions)
def test_no_result_depends_on_an_unused_argument(expression: str) -> None:
    function = eval(f"lambda h, i: {expression}")
    assert uses_argument(function, 0) or all(function(0, i) == function(7, i) for i in (0, 1))


@pytest.mark.parametrize(
    "function", [second, wrapped(second), wrapped(wrapped(second)), partial(first, 1), lambda h, i: first(i * 2, h) > 0]
)
def test_passing_it_to_a_function_that_ignores_it_is_no_use(function: Any) -> None:
    assert not uses_argument(function, 0)


@pytest.mark.parametrize(
    "function", [wrapped(first), wrapped(max), partial(second, 1), recursive, shadowing, lambda *x: 0, lambda h: vars()]
)
def test_anything_else_is(function: Any) -> None:
    assert uses_argument(function, 0)


def test_so_is_its_name_in_a_formula_but_not_in_a_docstring() -> None:
    def documented(h: int) -> None:
        """Ignore h."""

    assert uses_argument(lambda h, compute: compute("2*(h+1)"), 0)  # numexpr looks into its caller's frame
    assert not uses_argument(documented, 0)


def test_combinations_of_transformers_use_what_their_parts_use() -> None:
    masks = pytest.importorskip("transformers.masking_utils")
    function = masks.and_masks(masks.or_masks(masks.causal_mask_function), masks.padding_mask_function(None))
    assert [uses_argument(function, position) for position in (0, 1)] == [True, False]
