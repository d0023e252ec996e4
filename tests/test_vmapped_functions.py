"""Functions that are written for one pair of query and key, as FlexAttention calls them, mean the same here."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import cqs
import cqs.autograd
from cqs.errors import OptionError

torch = pytest.importorskip("torch")
flex = pytest.importorskip("torch.nn.attention.flex_attention")
normalize = torch.nn.functional.normalize

H, T = 4, 40
G = torch.Generator().manual_seed(0)
X = torch.randn(2, H, T, 8, generator=G)
PLACES, TABLE = torch.randn(T, 3, generator=G), torch.randn(H, T, T, generator=G)
INTERVALS = torch.tensor([[0, 17], [5, 17], [17, 40]])  # of the queries that see each image, as in Flamingo
ENDS, FIFTH, IS_GLOBAL = torch.tensor([30, 17]), torch.tensor(5), torch.arange(T) % 7 == 0

MASKS = {
    "unequal to a tensor": lambda b, h, i, j: (j != ENDS[b]) & (j <= i),
    "equal to a tensor": lambda b, h, i, j: (ENDS[b] == j) | (j <= i),
    "unequal to a number in a tensor": lambda b, h, i, j: (i - j != FIFTH) & (j <= i),
    "not both": lambda b, h, i, j: (~(IS_GLOBAL[j] & (j > i))).bool(),
    "interval": lambda b, h, i, j: (i >= INTERVALS[j // 14][0]) & (i < INTERVALS[j // 14][1]),
    "any": lambda b, h, i, j: ((i - j).abs() == torch.tensor([0, 1, 4])).any(),
    "row, then key": lambda b, h, i, j: (TABLE > 0)[h][i][j],
    "not": lambda b, h, i, j: ~(h % 2 == 0) == (i >= j),
    "not in the first head": lambda b, h, i, j: (h == 0) | ((PLACES[i] - PLACES[j]).norm() < 2),
}
SCORES = {
    "unequal to a tensor": lambda s, b, h, i, j: s - 3.0 * (j != ENDS[b]),
    "dot": lambda s, b, h, i, j: s + torch.dot(PLACES[i], PLACES[j]),
    "norm": lambda s, b, h, i, j: s - torch.norm(PLACES[i] - PLACES[j]),
    "row, then key": lambda s, b, h, i, j: s + TABLE[h][i][j],
    "not": lambda s, b, h, i, j: s * ~(h == 0),
    "not, of a product": lambda s, b, h, i, j: s * ~(2 * h < 1),
    "not, of a quotient": lambda s, b, h, i, j: s * ~(h / 2 < 0.5),
    "not in the first head": lambda s, b, h, i, j: s - h * (PLACES[i] - PLACES[j]).norm(),
    "not in the first entry": lambda s, b, h, i, j: s - b * (PLACES[i] - PLACES[j]).norm(),
    "hidden by -1e9": lambda s, b, h, i, j: torch.where(i >= j, s - (PLACES[i] - PLACES[j]).norm(), -1e9),
}


@pytest.mark.parametrize("name", MASKS)
def test_masks(name: str) -> None:
    seen = flex.create_mask(MASKS[name], 2, H, T, T, device="cpu")
    expected = cqs.attention(X, X, X, mask=seen)
    block_mask = flex.create_block_mask(MASKS[name], 2, H, T, T, device="cpu", BLOCK_SIZE=16)
    for mask in (cqs.masks.Predicate(MASKS[name]), block_mask):
        torch.testing.assert_close(cqs.attention(X, X, X, mask=mask, workers=3), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:flex_attention called without")
@pytest.mark.parametrize("name", SCORES)
def test_scores(name: str) -> None:
    expected = flex.flex_attention(X, X, X, score_mod=SCORES[name])
    for attention in (cqs.attention, cqs.autograd.attention):
        out = attention(X, X, X, score_mod=SCORES[name], workers=3)
        torch.testing.assert_close(out, expected, atol=1e-5, rtol=1e-5)


def test_scores_of_numpy_arrays_by_a_function_that_compares_with_a_tensor() -> None:
    score_mod = SCORES["unequal to a tensor"]
    out = cqs.attention(*[X.numpy()] * 3, score_mod=score_mod)
    np.testing.assert_array_equal(out, cqs.attention(X, X, X, score_mod=score_mod).numpy())


def test_gradients_of_what_they_use() -> None:
    def gradients(attend: Callable[..., Any]) -> Any:
        x, places = X.clone().requires_grad_(), PLACES.clone().requires_grad_()
        return torch.autograd.grad(attend(x, places).sin().sum(), (x, places))

    by_function = gradients(
        lambda x, places: cqs.autograd.attention(
            x, x, x, score_mod=lambda s, b, h, i, j: s + torch.dot(places[i], places[j])
        )
    )
    by_bias = gradients(lambda x, places: cqs.autograd.attention(x, x, x, bias=places @ places.mT))
    torch.testing.assert_close(by_function, by_bias, atol=1e-4, rtol=1e-4)


@pytest.mark.filterwarnings("ignore:Bitwise inversion")  # Python itself warns
def test_arrays_get_an_error_instead_of_the_negation_of_a_bool() -> None:
    message = r"`score_mod` must not use `~` on comparisons of `b` or `h`.*write `h != 0` for `~\(h == 0\)`"
    with pytest.raises(OptionError, match=message):
        cqs.attention(X.numpy(), X.numpy(), X.numpy(), score_mod=lambda s, b, h, i, j: s * ~(h == 0))


@pytest.mark.parametrize("side", [20, 24, 40])
@pytest.mark.parametrize("kind", ["neighbours", "windows", "other points"])
def test_masks_that_show_few_pairs(kind: str, side: int) -> None:
    grid = torch.cartesian_prod(torch.arange(side), torch.arange(side))
    others = side * torch.rand(len(grid), 2, generator=torch.Generator().manual_seed(side))
    rule = {
        "neighbours": lambda b, h, i, j: (grid[i] - grid[j]).abs().max() <= 1,
        "windows": lambda b, h, i, j: (grid[i] // 2 == grid[j] // 2).all(),
        "other points": lambda b, h, i, j: (grid[i] - others[j]).norm() < side / 15,
    }[kind]
    x = torch.randn(1, 1, len(grid), 4, generator=torch.Generator().manual_seed(0))
    expected = cqs.attention(x, x, x, mask=flex.create_mask(rule, 1, 1, len(grid), len(grid), device="cpu"))
    torch.testing.assert_close(cqs.attention(x, x, x, mask=cqs.masks.Predicate(rule)), expected, atol=1e-5, rtol=1e-5)


def test_a_function_that_fails_for_blocks_only_in_later_heads() -> None:
    mask = cqs.masks.Predicate(lambda b, h, i, j: i >= j if h == 0 else torch.dot(PLACES[i], PLACES[j]) > 0)
    seen = torch.stack([torch.ones(T, T).tril().bool(), *[PLACES @ PLACES.T > 0] * (H - 1)])
    torch.testing.assert_close(cqs.attention(X, X, X, mask=mask), cqs.attention(X, X, X, mask=seen), atol=1e-5, rtol=0)


FAR = 10 * torch.randn(1000, 16, generator=G)
FAR[300] = FAR[0] + 0.1  # the only edge
SPARSE = {
    "norm": lambda b, h, i, j: (i != j) & ((FAR[i] - FAR[j]).norm() < 1),
    "cosine": lambda b, h, i, j: (i != j) & ((normalize(FAR[i], dim=0) * normalize(FAR[j], dim=0)).sum(-1) > 0.99),
}


@pytest.mark.parametrize("n_queries", [1, 1000])
@pytest.mark.parametrize("kind", ["mask", "score_mod"])
@pytest.mark.parametrize("name", SPARSE)
def test_a_sparse_graph_of_which_no_edge_is_tried(name: str, kind: str, n_queries: int) -> None:
    is_edge, x = SPARSE[name], torch.randn(1, 1, 1000, 4, generator=torch.Generator().manual_seed(0))
    q, edges = x[:, :, :n_queries], flex.create_mask(is_edge, 1, 1, n_queries, 1000, device="cpu")
    given, arrays = {
        "mask": ({"mask": cqs.masks.Predicate(is_edge)}, {"mask": edges}),
        "score_mod": ({"score_mod": lambda s, *pair: 5.0 * is_edge(*pair) + s}, {"bias": 5.0 * edges}),
    }[kind]
    due = cqs.attention(q, x, x, **arrays)
    torch.testing.assert_close(cqs.attention(q.numpy(), x.numpy(), x.numpy(), **given), due.numpy(), atol=1e-5, rtol=0)
    torch.testing.assert_close(cqs.attention(q, x, x, **given), due, atol=1e-5, rtol=0)


def test_a_head_stays_a_whole_number_in_a_function_of_one_pair() -> None:
    def sloped(s: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return torch.where(s.isnan().any(), 0, s) - 2 ** -(h + 1) * (i - j).abs()  # of a tensor, that would be 0

    due = cqs.attention(X, X, X, bias=cqs.scores.ALiBi([2 ** -(h + 1) for h in range(H)]))
    torch.testing.assert_close(cqs.attention(X, X, X, score_mod=sloped), due, atol=1e-5, rtol=0)


OF_BLOCKS = {
    "own axis": lambda s, b, h, i, j: s - (PLACES[i] - PLACES[j]).norm(dim=-1),
    "table": lambda s, b, h, i, j: s + TABLE[h, i, j] + TABLE[h][i, j],
    "types": lambda s, b, h, i, j: s * s.new_tensor(2.0) + PLACES[0, 0].to(s) + PLACES[0, 1].type_as(s),
    "stack": lambda s, b, h, i, j: torch.stack([s, 2 * s]).amax(0),
    "layer": lambda s, b, h, i, j: s + (PLACES[i] * PLACES[j]) @ PLACES[0],
}


@pytest.mark.parametrize("name", OF_BLOCKS)
def test_functions_of_blocks_are_not_slowed_by_vmap(name: str) -> None:
    scores = cqs.scores.Scores.of(cqs.AttentionProblem.of(X, X, X), X, score_mod=OF_BLOCKS[name])
    assert not scores.score_mod.calling.is_by_pair


@pytest.mark.parametrize("kind", ["in later heads", "queries alone"])
def test_a_sparse_graph_that_mixes_only_some_pairs(kind: str) -> None:
    normalize = torch.nn.functional.normalize
    far = 10 * torch.randn(1000, 16, generator=torch.Generator().manual_seed(0))
    far[300] = far[0] + 0.1  # the only edge
    unit = normalize(far, dim=1)
    is_edge = {
        "in later heads": lambda b, h, i, j: (i != j) & ((far[i] - far[j]).norm(dim=None if h else -1) < 1),
        "queries alone": lambda b, h, i, j: (i != j) & ((normalize(far[i], dim=0) * unit[j]).sum(-1) > 0.99),
    }[kind]
    x = torch.randn(1, 2, 1000, 4, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(cqs.attention(x, x, x, mask=cqs.masks.Predicate(is_edge))[:, :, 0], x[:, :, 300])


def test_an_index_after_a_slice() -> None:
    places, x = torch.randn(3, 40, generator=torch.Generator().manual_seed(0)), torch.eye(40)[None]
    found = cqs.attention(x, x, x, score_mod=lambda s, b, h, i, j: s - (places[:, i] - places[:, j]).norm())
    due = cqs.attention(x, x, x, bias=-(places[:, :, None] - places[:, None]).norm(dim=0))
    torch.testing.assert_close(found, due, atol=1e-5, rtol=0)


def test_a_function_of_arrays_that_compares_them_with_a_tensor_is_refused() -> None:
    mask = cqs.masks.Predicate(lambda b, h, i, j: np.where(i > j, i, j).astype(int) != FIFTH)
    with pytest.raises(OptionError, match="`mask` must use either NumPy or PyTorch"):
        cqs.attention(X, X, X, mask=mask)


@pytest.mark.filterwarnings("ignore:__array_wrap__:DeprecationWarning")
def test_a_function_of_arrays_may_use_tensors_in_other_ways() -> None:
    def hiding(score: Any, b: Any, h: Any, i: Any, j: Any) -> Any:
        return np.where(IS_GLOBAL[j] & (j <= i), score, -np.inf)

    x, seen = X.numpy(), IS_GLOBAL.numpy() & np.tri(T, dtype=bool)
    np.testing.assert_allclose(cqs.attention(x, x, x, score_mod=hiding), cqs.attention(x, x, x, mask=seen), atol=1e-5)


def test_a_function_is_tried_again_when_its_parameters_are_no_longer_zeros() -> None:
    gate = torch.zeros(T, 3)

    def gated(score: Any, b: Any, h: Any, i: Any, j: Any) -> Any:
        return score + (gate[i].softmax(0) * gate[j]).sum(-1)

    cqs.attention(X, X, X, score_mod=gated)
    gate.copy_(PLACES)
    expected = cqs.attention(X, X, X, bias=gate.softmax(1) @ gate.T)
    torch.testing.assert_close(cqs.attention(X, X, X, score_mod=gated), expected, atol=1e-5, rtol=1e-5)
