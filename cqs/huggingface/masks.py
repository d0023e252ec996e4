"""Masks of `transformers` as rules of `cqs.masks`, carried to the layers by tensors without data."""

from collections.abc import Callable
from functools import partial, reduce
from importlib import import_module
from typing import Any, cast

import numpy as np

from cqs.backend.arrays import is_tensor, may_have_derivative
from cqs.broadcasting import broadcasts
from cqs.errors import ShapeError
from cqs.graphs import is_traced_by_torch, is_transformed_by_torch
from cqs.masks import Causal, Dense, Documents, Mask, NoMask, Ranges, SlidingWindow
from cqs.masks.padding import padding_of
from cqs.schedule.task import even_cuts
from cqs.types import Array, Integers

__all__ = ["carried", "check_fit", "mask_of", "without_blind_rows"]

_ALL = 2**60  # more keys than there can be on one side of a query
_MOST_PAIRS = 1 << 22  # of all batch entries, for which an unknown function is evaluated at a time
_MOST_ENTRIES = 8  # that count for the size of a mask; many short texts take less time with an array
_UNSKIPPED = {"allow_is_causal_skip": False, "allow_is_bidirectional_skip": False}
_OF_BOOLEANS = ("nemotron_asr_streaming_encoder",)  # models that take the 0 of a visible key for False


def mask_of(
    *,
    q_length: int,
    kv_length: int,
    q_offset: int = 0,
    kv_offset: int = 0,
    **arguments: Any,
) -> Array:
    """Return the mask that layers get: a tensor `(B, 1, T, S)` without data, see `carrier_of`.

    Its attribute holds the actual mask: a rule if one is found, otherwise the boolean tensor that PyTorch would get.
    The arguments are those that `transformers` passes to `sdpa_mask`.
    """
    needs_booleans = getattr(arguments.get("config"), "model_type", None) in _OF_BOOLEANS
    if needs_booleans or is_traced_by_torch() or is_transformed_by_torch():  # which need operations on tensors
        sizes = {"q_length": q_length, "kv_length": kv_length, "q_offset": q_offset, "kv_offset": kv_offset}
        make = getattr(import_module("transformers.masking_utils"), "sdpa_mask" if needs_booleans else "eager_mask")
        mask: Array = make(**arguments | _UNSKIPPED | sizes)
        mask.cqs_is_additive = not needs_booleans  # see `without_blind_rows`
        return mask
    if arguments.get("attention_mask") is not None:  # the caller may change it before checkpoints run a layer again
        arguments["attention_mask"] = arguments["attention_mask"].clone()
    from cqs.huggingface.carrier import Contents, carrier_of

    queries, keys = range(int(q_offset), int(q_offset) + q_length), range(int(kv_offset), int(kv_offset) + kv_length)
    contents = Contents(
        mask=partial(_mask, **arguments),
        numbers=partial(_transformers_mask, "eager_mask", **arguments),
        lead=(arguments["batch_size"], 1),
        dtype=arguments.get("dtype"),
        device=arguments.get("device"),
    )
    return carrier_of(contents, queries, keys)


def without_blind_rows(out: Array, mask: Any) -> Array:
    """Give 0 to the queries that see no key under a mask of numbers from `mask_of`, as its other masks do.

    They would get the mean of all values. That matters for padding on the left, whose last token enters the loss.
    """
    if not getattr(mask, "cqs_is_additive", False):
        return out
    return out.where(mask.amax(-1, keepdim=True) > import_module("torch").finfo(mask.dtype).min, 0)


def _mask(
    queries: range,
    keys: range,
    *,
    batch_size: int,
    mask_function: Callable[..., Any],
    attention_mask: Array | None = None,
    **options: Any,
) -> Mask | Array:
    """Return the mask of some tokens; see `mask_of`."""
    rule, arguments = _rule(mask_function, queries, keys), {"batch_size": batch_size, "mask_function": mask_function}
    if rule is None and min(batch_size, _MOST_ENTRIES) * len(queries) * len(keys) > _MOST_PAIRS:
        rule = _of_ranges(queries, keys, **arguments, **options)
    if rule is None:
        return _transformers_mask("sdpa_mask", queries, keys, attention_mask=attention_mask, **arguments, **options)
    if attention_mask is not None:
        _check_padding(attention_mask, batch_size)
        masking_utils = import_module("transformers.masking_utils")
        padded = masking_utils.prepare_padding_mask(attention_mask, len(keys), keys.start)[:, keys.start : keys.stop]
        padding = _of_keys(padded.bool(), max(queries.stop - keys.start, 0) if _is_causal(rule) else None)
        rule = rule if padding is None else _both(rule, padding)
    return rule


def _check_padding(attention_mask: Array, batch_size: int) -> None:
    """Raise a `ShapeError` unless it is clear which keys of each text are padding.

    Layers broadcast a single text. A mask of ones hides nothing, whatever its number of rows.
    """
    shape = tuple(attention_mask.shape)
    fits = len(shape) == 2 and (batch_size == 1 or shape[0] in (1, batch_size))
    if not fits and (len(shape) < 2 or not attention_mask.all()):
        raise _padding_error(batch_size, f"shape {shape}")


def check_fit(mask: Mask | Array | None, batch_size: int, n_keys: int) -> None:
    """Raise a `ShapeError` if a mask does not fit the sizes of a layer, which `_check_padding` does not yet know."""
    if isinstance(mask, Mask) and not broadcasts(mask.lead[:-1], (batch_size,)):
        raise _padding_error(batch_size, f"{mask.lead[0]} rows")
    if is_tensor(mask) and not broadcasts((shape := cast("Array", mask).shape)[-1:], (n_keys,)):
        rule = f"have a column for each of the {n_keys} keys"
        remedy = "give that of the tokenizer for this batch, or count cached keys too in a mask of your own"
        raise ShapeError.of("attention_mask", rule, shape[-1], remedy)


def _padding_error(batch_size: int, got: str) -> ShapeError:
    remedy = "give that of the tokenizer for this batch, or (B, 1, T, S) for pairs of tokens"
    return ShapeError.of("attention_mask", f"be (B, S) with B = {batch_size}", got, remedy)


def _transformers_mask(name: str, queries: range, keys: range, **arguments: Any) -> Array:
    """Return the mask that a function of `transformers` makes for some tokens, even if attention could do without."""
    sizes = {"q_length": len(queries), "kv_length": len(keys), "q_offset": queries.start, "kv_offset": keys.start}
    mask: Array = getattr(import_module("transformers.masking_utils"), name)(**arguments | _UNSKIPPED | sizes)
    return mask


def carried(mask: Array | None, n_queries: int, n_keys: int) -> Mask | Array | None:
    """Return the mask that a tensor of `mask_of` holds, or its numbers if they were changed, or must be broadcast.

    A tensor with data, or a `BlockMask`, is returned as it is.
    """
    from cqs.huggingface.carrier import MaskCarrier

    if not isinstance(mask, MaskCarrier):
        return mask
    shared = mask.cqs_shared()  # the rule holds as long as views have only been read
    is_unchanged = shared is None or (not may_have_derivative(shared) and shared.equal(mask.cqs_new()))
    is_as_made = is_unchanged and tuple(mask.shape[-2:]) == (n_queries, n_keys)
    content: Mask | Array = mask.cqs_mask if is_as_made else mask.cqs_numbers()
    return content


def _rule(function: Callable[..., Any], queries: range, keys: range, is_in_texts: bool = False) -> Mask | None:
    """Return the rule that is equivalent to a mask function of `transformers`; None if the function is not known.

    `queries` and `keys` are the positions of the tokens. With `is_in_texts`, another mask separates packed texts.
    """
    masking_utils, offset = import_module("transformers.masking_utils"), queries.start - keys.start
    if function is masking_utils.causal_mask_function:
        return Causal(offset)
    if function is masking_utils.bidirectional_mask_function:
        return NoMask()
    code = getattr(function, "__code__", None)  # identifies the factory function that made it
    cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True)) if code is not None else {}
    if code is masking_utils.and_masks().__code__:
        parts, packed = (
            cells["mask_functions"].cell_contents,
            masking_utils.packed_sequence_mask_function(None).__code__,
        )
        is_in_texts |= any(getattr(part, "__code__", None) is packed for part in parts)
        rules = [_rule(part, queries, keys, is_in_texts) for part in parts]
        known_rules, everything = [rule for rule in rules if rule is not None], cast(Mask, NoMask())
        return reduce(_both, known_rules, everything) if len(known_rules) == len(rules) else None
    remap = getattr(masking_utils, "remap_positions_for_packed_sequence", None)  # older versions have none
    if is_in_texts and remap is not None and code is remap(None, None).__code__:
        # positions count from the start of each text
        inner = _rule(cells["mask_function"].cell_contents, queries, keys)
        return inner if isinstance(inner, NoMask | Causal | SlidingWindow) else None  # of distances, which are the same
    width = cells["sliding_window"].cell_contents if "sliding_window" in cells else 0
    if code is masking_utils.sliding_window_overlay(1).__code__ and width > 0:
        return SlidingWindow(width - 1, _ALL, offset)
    if code is masking_utils.sliding_window_bidirectional_overlay(1).__code__ and width >= 0:
        return SlidingWindow(width, width, offset)
    if code is masking_utils.chunked_overlay(1, None).__code__:
        size, padding = cells["chunk_size"].cell_contents, cells["left_padding"].cell_contents.cpu().numpy()[:, None]
        return _of_segments(*((np.arange(x.start, x.stop) - padding) // size for x in (queries, keys)))
    if code is masking_utils.packed_sequence_mask_function(None).__code__:
        numbers = cells["packed_sequence_mask"].cell_contents.cpu().numpy()
        if max(queries.stop, keys.stop) <= numbers.shape[1]:
            return _of_segments(*(numbers[:, x.start : x.stop] for x in (queries, keys)))
    return None


def _of_ranges(queries: range, keys: range, **arguments: Any) -> Mask | None:
    """Evaluate a mask function for some queries at a time; None unless each sees consecutive keys. O(B T S) time."""
    n_entries = arguments["batch_size"]
    bounds = np.empty((2, n_entries, 1, len(queries)), np.int64)
    cuts = even_cuts(len(queries), max(_MOST_PAIRS // (n_entries * len(keys)), 1))
    for cut in reversed(cuts):  # the last queries see most, and so are the first to show gaps
        rows = slice(cut.start, cut.stop)
        seen = _transformers_mask("sdpa_mask", queries[rows], keys, **arguments).cpu().numpy()
        if seen.dtype != bool or seen.shape != (n_entries, 1, len(cut), len(keys)):
            return None
        starts, n_seen = seen.argmax(axis=-1), np.count_nonzero(seen, axis=-1)
        if ((n_seen > 0) & (starts + n_seen != len(keys) - seen[..., ::-1].argmax(axis=-1))).any():
            return None
        bounds[..., rows] = starts, starts + n_seen
    return Ranges(*(bounds[:, :1] if (bounds == bounds[:, :1]).all() else bounds))


def _of_segments(of_queries: Integers, of_keys: Integers) -> Mask | None:
    """Return the mask of tokens that see their own segment; None if segment numbers decrease along a sequence.

    The arguments are the segment numbers of queries and keys, `(B, tokens)`.
    """
    if any((np.diff(numbers) < 0).any() for numbers in (of_queries, of_keys)):
        return None
    lengths = []
    for entry in zip(of_queries, of_keys, strict=True):
        numbers = np.union1d(*entry)
        n_tokens = (np.searchsorted(row, numbers, "right") - np.searchsorted(row, numbers) for row in entry)
        lengths.append(tuple(tuple(n.tolist()) for n in n_tokens))
    return Documents(*(lengths[0] if len(set(lengths)) == 1 else zip(*lengths, strict=True)))


def _both(a: Mask, b: Mask) -> Mask:
    """Return `a & b`, as a single rule if possible."""
    if NoMask() in (a, b):
        return b if a == NoMask() else a
    if isinstance(a, SlidingWindow) and isinstance(b, Causal) and a.offset == b.offset:
        return SlidingWindow(a.left, 0, a.offset)
    return a & b


def _is_causal(rule: Mask) -> bool:
    """Whether a rule is known to hide the keys after each query."""
    return isinstance(rule, Causal) or (isinstance(rule, SlidingWindow) and rule.right == 0)


def _of_keys(visible: Array, n_reached: int | None) -> Mask | None:
    """Return the mask that hides padding, given which keys are visible, `(B, S)`; None if all are.

    Only the first `n_reached` keys matter. A static cache counts its free places as padding.
    """
    is_seen = visible.cpu().numpy()
    if is_seen[:, :n_reached].all():
        return None
    padding = padding_of(is_seen[:, :n_reached])
    return Dense(is_seen[:, None, None, :]) if padding is None else padding
