"""Array code applies caps and biases by distance to a block in few steps, and with NumPy without copies of it."""

import tracemalloc
from typing import Any

import array_api_strict
import numpy as np
import pytest
from allocations import traced

from cqs.backend.arrays import namespace_of
from cqs.kernels import Region
from cqs.kernels.stacked import StackRegions
from cqs.scores import ALiBi, Relative, Scores

N = 512
SLOPES = np.array([0.5, 0.3, 0.0, -0.07])
TABLE = np.random.default_rng(0).standard_normal((2 * N - 1, 4)).T  # its rows are not contiguous
FORMULAS = {
    "cap": lambda scores, distances: 3 * np.tanh(scores / 3),
    "ALiBi": lambda scores, distances: scores - SLOPES[:, None, None] * abs(distances - 5),
    "Relative": lambda scores, distances: scores + TABLE[:, distances + N - 1],
}


def change(kind: str, scores: Any, queries: list[range], keys: list[range], heads: int | slice = slice(0, 4)) -> None:
    """Change the scores of some of four heads, in two batch entries."""
    xp = namespace_of(scores=scores)
    bias = {"cap": None, "ALiBi": ALiBi(SLOPES, 5), "Relative": Relative(xp.asarray(TABLE))}[kind]
    changes = Scores(3.0 if kind == "cap" else None, bias, heads=(2, 4), n_queries=N)
    region = StackRegions(Region(tuple(queries), tuple(keys), scores=changes), None).at((slice(0, 2), heads))
    region.change(xp, scores, range(region.n_rows), [range(region.n_columns)])


@pytest.mark.parametrize("kind", FORMULAS)
@pytest.mark.parametrize("heads", [1, slice(0, 4), slice(1, 4, 2)], ids=str)
def test_each_pair_is_changed_by_its_tokens_and_its_head(kind: str, heads: int | slice) -> None:
    queries, keys = [range(1), range(20, 27), range(N - 2, N)], [range(3), range(24, 33), range(N - 1, N)]
    distances = np.concatenate(keys) - np.concatenate(queries)[:, None]
    scores = np.random.default_rng(1).standard_normal((2, 4, *distances.shape))
    for library in (np, array_api_strict):
        found = library.asarray(scores[:, heads].copy())
        change(kind, found, queries, keys, heads)
        np.testing.assert_allclose(np.from_dlpack(found), FORMULAS[kind](scores, distances)[:, heads], rtol=1e-13)


@pytest.mark.parametrize("kind", FORMULAS)
def test_numpy_makes_no_matrix(kind: str) -> None:
    scores = np.zeros((2, N, N))
    change(kind, scores, [range(N)], [range(N)], 1)  # may import something
    with traced():
        change(kind, scores, [range(N)], [range(N)], 1)
        assert tracemalloc.get_traced_memory()[1] < scores[0].nbytes // 4


@pytest.mark.parametrize(("kind", "n_steps"), [("cap", 1), ("ALiBi", 2), ("Relative", 2)])
def test_heads_are_changed_together(kind: str, n_steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    steps, apply = [], Scores.apply
    monkeypatch.setattr(Scores, "apply", lambda *x: steps.append(x) or apply(*x))
    change(kind, np.zeros((2, 4, 3, 5)), [range(3)], [range(2), range(7, 10)])
    assert len(steps) == n_steps
