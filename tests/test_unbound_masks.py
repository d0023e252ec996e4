"""Masks of arrays refuse questions that need the sizes of a problem, or a head."""

import numpy as np
import pytest

from cqs.errors import OptionError, ShapeError
from cqs.masks import Blocks, Dense, KeyLists, Mask, Ranges
from cqs.masks.chosen_queries import ChosenQueries

FOR_ALL_QUERIES = [Dense([[True, True, False]]), KeyLists([[0, 1]]), Ranges(0, 2), Blocks([[True, False]], 2)]
FOR_ALL_KEYS = [Dense(np.arange(5)[:, None] < 2), Blocks([[True], [False], [False]], 2)]
FOR_TWO_HEADS = [
    Dense(np.ones((2, 1, 1), bool)),
    KeyLists([[[0]], [[1]]]),
    ChosenQueries(np.ones((2, 1), bool)),
    Ranges(0, [[1], [2]]),
    Blocks([[[True]], [[False]]], 2),
]


@pytest.mark.parametrize("question", ["count", "classify", "reach", "block"])
@pytest.mark.parametrize(
    ("mask", "name", "n_pairs"), [*((x, "rows", 10) for x in FOR_ALL_QUERIES), *((x, "cols", 6) for x in FOR_ALL_KEYS)]
)
def test_a_rectangle_beyond_the_array_is_refused(mask: Mask, name: str, n_pairs: int, question: str) -> None:
    with pytest.raises(ShapeError, match=rf"`{name}` must be within the array of the mask, .*`mask.bind"):
        getattr(mask, question)(range(5), range(3))
    assert mask.bind((), 1, 5, 3).count(range(5), range(3)) == n_pairs


@pytest.mark.parametrize("question", ["count", "block"])
def test_a_bound_array_of_queries_refuses_further_ones(question: str) -> None:
    mask = Dense(np.arange(300)[:, None] < 9).bind((), 1, 300, 4096)
    with pytest.raises(ShapeError, match=r"range\(0, 300\), got range\(0, 900\)"):
        getattr(mask, question)(range(900), range(3))


@pytest.mark.parametrize("mask", FOR_TWO_HEADS, ids=repr)
def test_pairs_are_those_of_one_head(mask: Mask) -> None:
    with pytest.raises(OptionError, match="choose one first"):
        mask.block(range(1), range(1))
    with pytest.raises(OptionError, match="choose one first"):
        mask.visible(np.arange(1), np.arange(1))
