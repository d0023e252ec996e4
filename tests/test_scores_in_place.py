"""Array code applies caps and biases by distance to a block in few steps, and with NumPy without copies of it."""

import tracemalloc
from dataclasses import replace
from typing import Any

import array_api_strict
import numpy as np
import pytest
from allocations import traced

import cqs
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


@pytest.mark.parametrize("kind", FORMULAS)
def test_heads_are_changed_together(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps, apply = [], Scores.apply
    monkeypatch.setattr(Scores, "apply", lambda *x: steps.append(x) or apply(*x))
    change(kind, np.zeros((2, 4, 3, 5)), [range(3)], [range(2), range(7, 10)])
    assert len(steps) == 1


def distances_as_scores(sizes: list[int]) -> Scores:
    """Return changes whose `score_mod` notes the number of scores of each call."""

    def score_mod(scores: Any, q_idx: Any, k_idx: Any) -> Any:
        sizes.append(scores.shape[-2] * scores.shape[-1])
        k_idx -= 1  # the next call must not see this
        return scores + namespace_of(scores=scores).astype(1000 * q_idx - k_idx - 1, scores.dtype)

    return Scores(score_mod=score_mod)  # type: ignore[arg-type]


@pytest.mark.parametrize(("library", "n_calls"), [(np, 3), (array_api_strict, 1)])
def test_a_function_gets_all_runs_at_once_and_with_numpy_few_rows(library: Any, n_calls: int) -> None:
    queries, keys = (range(7), range(20, 300), range(400, 413)), (range(3), range(24, 900), range(950, 1100))
    sizes, region = list[int](), Region(queries, keys)
    region, pieces = replace(region, scores=distances_as_scores(sizes)), [range(1, 500), range(510, 1020)]
    scores = library.zeros((1, 295, 1009))
    region.change(namespace_of(scores=scores), scores, range(5, 300), pieces)
    expected = 1000 * np.concatenate(queries)[5:, None] - np.concatenate(keys)[np.concatenate(pieces)]
    assert np.array_equal(np.from_dlpack(scores)[0], expected)
    assert (len(sizes), sum(sizes)) == (n_calls, expected.size)


def test_gradients_call_a_function_once_for_each_block() -> None:
    pytest.importorskip("torch")
    x, calls = np.random.default_rng(0).standard_normal((1, 26 * 13, 4)), list[int]()
    options: dict[str, Any] = {"workers": 13, "score_mod": lambda s, b, h, i, j: calls.append(len(i)) or s * 2}
    out, lse = cqs.attention(x, x, x, return_lse=True, **options)
    calls.clear()
    cqs.attention_backward(x, x, x, x, out, lse, **options)
    assert calls.count(4 * 26) == 13  # a task has 4 groups
    assert 26 not in calls


@pytest.mark.parametrize("offset", [5, 3_000_001])
def test_alibi_of_small_runs_is_added_in_one_step_with_the_same_bits(
    offset: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    queries, keys = [range(9), range(300, 320)], [range(4, 30), range(100, 111), range(400, 440)]
    changes = Scores(bias=ALiBi(SLOPES, offset))
    by_runs = np.random.default_rng(0).standard_normal((4, 29, 77), dtype=np.float32)
    at_once = by_runs.copy()
    with monkeypatch.context() as patched:
        patched.setattr("cqs.scores.changes._SMALL_PAIRS", 0)
        changes.apply(np, by_runs, queries, keys)
    monkeypatch.delattr("cqs.scores.changes.add_alibi")
    changes.apply(np, at_once, queries, keys)
    assert at_once.tobytes() == by_runs.tobytes()
