"""A block of scores has gradients only for the part of a large trained tensor that its `score_mod` reads."""

from typing import Any

import pytest

from cqs.engines import LocalEngine
from cqs.masks import Sinks, SlidingWindow
from cqs.scores.score_mod_gradients import CapturedSums
from cqs.scores.table_parts import Origin, TableSum, origin_of, part_for

torch = pytest.importorskip("torch")

from torch.utils.checkpoint import checkpoint  # noqa: E402

from cqs.autograd import attention  # noqa: E402

pytestmark = pytest.mark.lengthy

N, LONG = 600, 1 << 17
BY_PARTS = {  # shape of the table, and its term for a head and pairs
    "tokens": ((2, LONG), lambda x, h, i, j: x[h, i].sin() * x[h, j]),
    "a row first": ((2, LONG), lambda x, h, i, j: x[h][j]),
    "a tensor of the head": ((2, LONG), lambda x, h, i, j: x[h.abs()][j] * x[h, i]),
    "signed distances": ((2, LONG), lambda x, h, i, j: x[-1, j - i + 5]),
    "scattered": ((2 * LONG,), lambda x, h, i, j: x[j % 90 * 2900]),
    "points": ((LONG, 3), lambda x, h, i, j: (x[i] * x[j, :]).sum(-1)),
    "pairs": ((12, N, N), lambda x, h, i, j: x[h, i, j]),
    "changed in place": ((2, LONG), lambda x, h, i, j: x[h, j].mul_(2)),
}
OTHERS = {
    "also as a whole": ((2, LONG), lambda x, h, i, j: x[h, j] * x.sum() / 500),
    "one entry by two indices": ((2 * LONG,), lambda x, h, i, j: x[j // 2 - j % 2 * 2 * LONG]),
    "an ellipsis": ((2 * LONG,), lambda x, h, i, j: x[..., j]),
    "one pair at a time": ((LONG, 3), lambda x, h, i, j: x[i].dot(x[j])),
    "undefined where hidden": ((2, LONG), lambda x, h, i, j: x[h, j] * (4 + i - j).double().log()),
}


@pytest.mark.parametrize("name", BY_PARTS | OTHERS)
@pytest.mark.parametrize("workers", [1, 3])
def test_gradients_are_those_of_the_formula(workers: int, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (shape, term), add, sizes = (BY_PARTS | OTHERS)[name], CapturedSums.add, []
    monkeypatch.setattr(CapturedSums, "add", lambda s, new: (add(s, new), sizes.extend(x.numel() for _, x in new)))
    torch.manual_seed(0)
    (dout, q, k, v), table = torch.randn(4, 2, N, 4).double(), torch.randn(shape).double().requires_grad_()
    mask = SlidingWindow(20) | Sinks(2)
    out = attention(q, k, v, mask=mask, workers=workers, score_mod=lambda s, b, *rest: s + term(table, *rest))

    i, j = torch.from_numpy(mask.block(range(N), range(N))).nonzero().T
    bias = torch.full((2, N, N), -torch.inf).double()
    of_pairs = BY_PARTS["points"][1] if name == "one pair at a time" else term
    for h in torch.arange(2):
        bias[h, i, j] = of_pairs(table, h, i, j)
    plain = (q @ k.mT / 2 + bias).softmax(-1) @ v
    torch.testing.assert_close(*(torch.autograd.grad(x, table, dout)[0] for x in (out, plain)), rtol=0, atol=1e-11)
    assert name in OTHERS or max(sizes) <= table.numel() / 8


def in_a_checkpoint(x: Any, h: int, i: Any, j: Any) -> Any:
    return checkpoint(lambda distance: x[h, distance].sin(), j - i, use_reentrant=False)


def with_a_hook(x: Any, h: int, i: Any, j: Any) -> Any:
    if (row := x[h]).requires_grad:
        row.register_hook(torch.neg)
    return row[j]


@pytest.mark.parametrize(
    ("term", "dtype"),
    [(BY_PARTS["signed distances"][1], "bfloat16"), (in_a_checkpoint, "float"), (with_a_hook, "float")],
)
def test_sums_are_those_of_the_whole_table(term: Any, dtype: str, monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    (dout, *qkv), table = torch.randn(4, 2, 150, 4), torch.randn(2, LONG).to(getattr(torch, dtype)).requires_grad_()

    def gradient() -> Any:
        return torch.autograd.grad(attention(*qkv, score_mod=lambda s, b, *x: s + term(table, *x)), table, dout)[0]

    by_parts = gradient()
    monkeypatch.setattr("cqs.autograd.captured.part_for", lambda *_: None)
    assert torch.equal(by_parts, gradient())


def test_a_part_has_only_the_keys_of_a_window_and_of_sinks() -> None:
    table, keys = torch.randn(2, LONG), torch.tensor([0, 1, 90_000, 90_001])
    part, index = part_for(table, (1, keys))
    assert part.shape == (1, 4)
    assert torch.equal(part[index], table[1, keys])
    assert origin_of(part).table is table
    with pytest.raises(IndexError):
        part_for(table, (1, keys + 50_000))


def test_a_head_lists_its_terms_until_a_sum_is_smaller() -> None:
    table, ones = torch.zeros(64, 1000), torch.ones(1, 1000)
    total, n_terms = TableSum(table), []
    for h in range(20):
        total.add(Origin(table, (torch.tensor([h % 10]),)), ones)
        n_terms.append(len(list(total.terms())))
    assert n_terms == [*range(1, 13), *[1] * 8]
    assert total.summed()[:, 0].tolist() == [2] * 10 + [0] * 54


def test_bits_do_not_depend_on_threads() -> None:
    torch.manual_seed(0)
    (dout, *qkv), table = torch.randn(4, 3, 4, 400, 4), torch.randn(2 * LONG, requires_grad=True)
    options = {"score_mod": lambda s, b, h, i, j: s + table[i - j + b + h], "is_causal": True}
    first, *others = (attention(*qkv, engine=LocalEngine(n), workers=1, **options) for n in (1, 2, 3))
    (expected,) = torch.autograd.grad(first, table, dout)
    assert all(torch.equal(expected, *torch.autograd.grad(out, table, dout)) for out in others)


def test_hidden_pairs_that_overflow_take_few_calls() -> None:
    torch.manual_seed(0)
    (dout, *qkv), decay, calls = torch.randn(4, 1, N, 4), torch.tensor(0.2, requires_grad=True), []
    functions = (
        lambda s, b, h, i, j: calls.append(1) or s * decay ** (i - j),
        lambda s, b, h, i, j: s * decay ** abs(i - j),
    )
    outputs = [attention(*qkv, is_causal=True, score_mod=function) for function in functions]
    calls.clear()
    torch.testing.assert_close(*(torch.autograd.grad(out, decay, dout) for out in outputs), rtol=1e-5, atol=0)
    assert len(calls) < N / 5
