"""Masks that were made for PyTorch's FlexAttention mean the same here."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError, ShapeError

torch = pytest.importorskip("torch")
flex = pytest.importorskip("torch.nn.attention.flex_attention")

B, H, T = 2, 4, 300
SIZE = 32, 48  # queries and keys of a block


def tensors(*lead: int) -> list[Any]:
    rng = np.random.default_rng(3)
    return [torch.from_numpy(rng.standard_normal((*lead, T, 8), dtype=np.float32)) for _ in range(3)]


def random_layout(seed: int, *lead: int) -> Any:
    """Return which blocks are seen, `(*lead, blocks of queries, blocks of keys)`."""
    shape = (*lead, *(-(-T // size) for size in SIZE))
    return torch.from_numpy(np.random.default_rng(seed).random(shape) < 0.4)


def listed(layout: Any) -> tuple[Any, Any]:
    """Return the number of blocks that each row sees, and a list that begins with these blocks."""
    return layout.sum(-1, dtype=torch.int32), layout.to(torch.int32).argsort(-1, descending=True).to(torch.int32)


def pairs(layout: Any) -> Any:
    """Return which keys each query sees."""
    return layout.repeat_interleave(SIZE[0], -2).repeat_interleave(SIZE[1], -1)[..., :T, :T]


def assert_agrees(mask: Any, seen: Any, *lead: int) -> None:
    q, k, v = tensors(*lead)
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, attn_mask=seen)
    expected[~seen.any(-1).expand(*lead, T)] = 0
    for n in (1, 3):
        torch.testing.assert_close(cqs.attention(q, k, v, mask=mask, workers=n), expected, atol=1e-5, rtol=1e-5)


def test_functions_decide_about_pairs() -> None:
    documents, lengths, widths = torch.arange(T) // 70, torch.tensor([200, 300]), torch.tensor([9, 40, 80, 300])
    functions = [
        lambda b, h, q_idx, kv_idx: (documents[q_idx] == documents[kv_idx]) & (q_idx >= kv_idx),
        lambda b, h, q_idx, kv_idx: kv_idx < lengths[b],
        lambda b, h, q_idx, kv_idx: (q_idx - kv_idx).abs() <= widths[h],
        flex.and_masks(lambda b, h, q_idx, kv_idx: torch.where(kv_idx < 4, True, q_idx >= kv_idx)),
    ]
    for function in functions:
        mask = flex.create_block_mask(function, B, H, T, T, device="cpu", BLOCK_SIZE=SIZE)
        seen = flex.create_mask(function, B, H, T, T, device="cpu")
        for ours in (cqs.masks.Predicate(function), mask, mask & cqs.masks.NoMask()):
            assert_agrees(ours, seen, B, H)


@pytest.mark.parametrize("lead", [(1, 1), (1, H), (B, 1), (B, H)])
def test_blocks_without_a_function_are_seen_whole(lead: tuple[int, int]) -> None:
    layout = random_layout(0, *lead)
    mask = flex.BlockMask.from_kv_blocks(*listed(layout), BLOCK_SIZE=SIZE, seq_lengths=(T, T))
    assert_agrees(mask, pairs(layout), B, H)
    if lead[0] == 1:
        assert_agrees(mask, pairs(layout)[0], H)


def test_batch_entries_are_counted_over_all_batch_dimensions() -> None:
    layout = random_layout(4, 6, 1)
    q, k, v = tensors(2, 3, H)
    mask = flex.BlockMask.from_kv_blocks(*listed(layout), BLOCK_SIZE=SIZE, seq_lengths=(T, T))
    found = cqs.attention(q, k, v, mask=mask).reshape(6, H, T, 8)
    torch.testing.assert_close(found, cqs.attention(*(x.reshape(6, H, T, 8) for x in (q, k, v)), mask=mask))


def test_a_function_does_not_affect_full_blocks() -> None:
    some, full = random_layout(1, 1, 1), random_layout(2, 1, H)
    mask = flex.BlockMask.from_kv_blocks(
        *listed(some.expand_as(full) & ~full), *listed(full), SIZE, lambda b, h, i, j: i >= j, (T, T)
    )
    assert_agrees(mask, pairs(full) | pairs(some) & torch.ones(T, T, dtype=torch.bool).tril(), B, H)


def test_functions_are_only_evaluated_in_blocks_where_they_decide() -> None:
    n_pairs = 0

    def window(b: Any, h: Any, q_idx: Any, kv_idx: Any) -> Any:
        nonlocal n_pairs
        n_pairs += q_idx.numel() * kv_idx.numel()
        return (q_idx >= kv_idx) & (q_idx - kv_idx < 300)

    q = torch.ones(1, 4096, 8)
    mask = flex.create_block_mask(window, None, None, 4096, 4096, device="cpu")
    n_pairs = 0
    cqs.attention(q, q, q, mask=mask)
    assert n_pairs < 0.15 * 4096**2


def test_a_sliced_mask_is_for_sliced_queries() -> None:
    whole = flex.create_block_mask(lambda b, h, i, j: i >= j, None, None, T, T, device="cpu", BLOCK_SIZE=SIZE)
    part, (q, k, v) = whole[:, :, 0], tensors(H)
    with pytest.raises(
        OptionError, match="`mask` must have a function, got a part of a `BlockMask`, which has lost it"
    ):
        cqs.attention(q, k, v, mask=part)
    part.mask_mod, part.seq_lengths = whole.mask_mod, whole.seq_lengths  # newer versions adjust the lengths
    with pytest.raises(ShapeError, match="got a part of one, with 1 blocks of 32 queries; slice the queries, too"):
        cqs.attention(q, k, v, mask=part)
    q = q[:, : SIZE[0]]
    with pytest.raises(ShapeError, match=r"set `block_mask.seq_lengths = \(32, 300\)` after slicing it"):
        cqs.attention(q, k, v, mask=part)
    part.seq_lengths = SIZE[0], T
    torch.testing.assert_close(cqs.attention(q, k, v, mask=part), cqs.attention(q, k, v, is_causal=True))


def test_a_job_keeps_results_under_blocks_without_a_function(tmp_path: Path) -> None:
    mask = flex.BlockMask.from_kv_blocks(*listed(random_layout(0, 1, 1)), BLOCK_SIZE=SIZE, seq_lengths=(T, T))
    q, k, v = tensors(H)
    for _ in range(2):
        found = cqs.attention(q, k, v, mask=mask, workers=3, job=tmp_path / "job")
    assert torch.equal(found, cqs.attention(q, k, v, mask=mask, workers=3))


@pytest.mark.parametrize("n", [100, 400])
def test_a_mask_for_other_lengths_is_refused(n: int) -> None:
    mask = flex.create_block_mask(lambda b, h, i, j: i >= j, None, None, n, n, device="cpu")
    message = rf"`mask` must be made for {T} queries and {T} keys, got one for {n} and {n}; create it for these lengths"
    with pytest.raises(ShapeError, match=message):
        cqs.attention(*tensors(H), mask=mask)


@pytest.mark.parametrize("batch", [(2, 3), (3, 2)])
def test_a_mask_for_another_number_of_batch_entries_is_refused(batch: tuple[int, int]) -> None:
    mask = flex.create_block_mask(lambda b, h, i, j: j <= i + b, 2, None, 8, 8, device="cpu")
    x = np.ones((*batch, 1, 8, 4))
    with pytest.raises(ShapeError, match=r"`mask` must be made for the 6 entries of a batch \(., .\), got one for 2"):
        cqs.attention(x, x, x, mask=mask)


def near(b: Any, h: Any, i: Any, j: Any, width: int = 40) -> Any:
    return abs(i - j) < width


class Widths:
    def of_entries(self, b: Any, h: Any, i: Any, j: Any) -> Any:
        return abs(i - j) < 20 + 100 * b


@pytest.mark.parametrize(
    ("function", "lead"),
    [
        (partial(near, width=9), (1, 1)),
        (Widths().of_entries, (B, 1)),
        (partial(Widths.of_entries, None), (B, 1)),
        (flex.and_masks(near, flex.or_masks(lambda b, h, i, j: j <= i, near)), (1, 1)),
        (flex.or_masks(near, lambda b, h, i, j: j <= h), (1, H)),  # with equal blocks
        (flex.or_masks(near, lambda b, h, i, j: j < 70 * h), (1, H)),
        (lambda b, h, i, j: near(b, h, i + 5, j), (1, 1)),
        (lambda *arguments: near(*arguments), (B, H)),
    ],
)
def test_heads_share_what_they_are_known_to_have_in_common(function: Any, lead: tuple[int, int]) -> None:
    def plain(b: Any, h: Any, i: Any, j: Any) -> Any:
        return function(b, h, i, j)

    mask = flex.create_block_mask(plain, B, H, T, T, device="cpu", BLOCK_SIZE=SIZE)
    mask.mask_mod = function
    assert cqs.plan(*tensors(B, H), mask=mask).problem.mask.lead == lead
    assert_agrees(mask, flex.create_mask(plain, B, H, T, T, device="cpu"), B, H)


def test_a_mask_for_other_heads_is_refused_even_if_they_are_all_alike() -> None:
    mask = flex.create_block_mask(lambda b, h, i, j: j <= i, B, H + 1, T, T, device="cpu")
    with pytest.raises(ShapeError, match="must broadcast"):
        cqs.attention(*tensors(B, H), mask=mask)
