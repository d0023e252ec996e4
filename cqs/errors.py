"""The errors that this library raises. All are subclasses of `CQSError`.

Every message says which argument is wrong, which rule it breaks, what its value was, and how to correct it.
"""

import inspect
import reprlib
from collections.abc import Callable, Mapping
from typing import Any, Self

__all__ = [
    "BackendError",
    "BudgetError",
    "CQSError",
    "CertificateError",
    "DTypeError",
    "OptionError",
    "OutputError",
    "QuorumError",
    "ShapeError",
    "SourceError",
    "TileError",
    "UnknownOptionError",
    "refuse_unknown",
]


_MOST_LETTERS = 300  # of a value in a message; the middle of longer ones is left out


class CQSError(Exception):
    """Base class of all errors that cqs raises on purpose."""

    @classmethod
    def of(cls, argument: str, rule: str, got: object, remedy: str) -> Self:
        """Create an error whose message has the argument, the rule, the value and the remedy.

        >>> str(CQSError.of("workers", "be at least 1", 0, "leave it out to let cqs choose"))
        '`workers` must be at least 1, got 0; leave it out to let cqs choose'
        """
        value = str(got)
        if len(value) > _MOST_LETTERS:
            value = f"{value[: _MOST_LETTERS // 2]} ... {value[-_MOST_LETTERS // 2 :]}"
        return cls(f"`{argument}` must {rule}, got {value}; {remedy}")


class ShapeError(CQSError, ValueError):
    """An array has the wrong number of axes, or a shape that does not fit the other arrays."""


class DTypeError(CQSError, TypeError):
    """An array has a dtype that is not supported, or that differs from the dtype of the other arrays."""


class OptionError(CQSError, ValueError):
    """An option has an invalid value, or does not fit the other options."""


class UnknownOptionError(OptionError, TypeError):
    """A function has no option of this name. As in all of Python, it is a `TypeError`."""


class QuorumError(CQSError, ValueError):
    """A set of residues is not a difference cover, or no cover is known for the modulus."""


class CertificateError(CQSError, ValueError):
    """A step of a proof does not hold."""


class BackendError(CQSError, RuntimeError):
    """Arrays are of different libraries or on different devices, or a library is missing."""


class BudgetError(CQSError, ValueError):
    """The problem cannot be computed within the given memory limit.

    `least_bytes` is the limit that the message asks for, not rounded; None if the machine is too small. An attention
    map of large scores may ask for a little more once it has found them.
    """

    least_bytes: int | None = None

    def needing(self, least_bytes: int) -> Self:
        """Set `least_bytes`, and return this error."""
        self.least_bytes = least_bytes
        return self


class SourceError(CQSError, OSError):
    """A file or array with queries, keys or values is damaged, or changed while it was read."""


class OutputError(CQSError, OSError):
    """The output could not be written. Nothing is left that looks complete."""


class TileError(CQSError, RuntimeError):
    """A tile of the score matrix was computed twice or not at all, or belongs to another plan."""


# Options of other libraries, and what to use instead
_ELSEWHERE = {
    "alibi_slopes": "write `bias=cqs.scores.ALiBi(slopes, offset=S - T)`, with one slope for each head",
    "attn_mask": "it is called `mask` here. True means visible, so negate that of `nn.MultiheadAttention`",
    "block_mask": "it is called `mask` here, and takes the same object",
    **dict.fromkeys(("block_table", "block_tables", "page_table"), "gather the pages, as in `k[block_table]`"),
    "cache_leftpad": "add `& ~cqs.masks.KeyLengths(cache_leftpad)` to the `mask`",
    "cache_seqlens": (
        "write `mask=cqs.masks.Causal(lengths - T)`, with the lengths that include the T new tokens; "
        "`KeyLengths(lengths)` if it is not causal"
    ),
    "causal": "it is called `is_causal` here. With T < S, FlashAttention's is `mask=cqs.masks.Causal(S - T)`",
    **dict.fromkeys(
        ("cu_seqlens", "cu_seqlens_q", "cu_seqlens_k"),
        "write `mask=cqs.masks.Documents(np.diff(cu_seqlens_q), np.diff(cu_seqlens_k), is_causal=...)`",
    ),
    "deterministic": "leave it out, as results are always the same",
    **dict.fromkeys(("dropout", "dropout_p"), "for PyTorch, `cqs.autograd.attention` has `dropout_p`"),
    "enable_gqa": "leave it out, as grouped heads follow from the shapes",
    "key_padding_mask": "write `mask=~key_padding_mask[:, None, None]`, since True means visible here",
    "key_value_seq_lengths": "write `mask=cqs.masks.KeyLengths(lengths)`",
    **dict.fromkeys(("kernel_size", "dilation"), "write `mask=cqs.masks.Neighborhood(shape, kernel_size, ...)`"),
    "local_window_size": "write `mask=cqs.masks.SlidingWindow(left, right)`; one number of JAX stands for both",
    "logits_soft_cap": "it is called `softcap` here",
    **dict.fromkeys(("max_seqlen_k", "max_seqlen_q"), "leave it out, as it follows from the lengths of documents"),
    "need_weights": "`cqs.attention_map` returns them, summed over blocks",
    "num_workers": "it is called `workers` here",
    "query_seq_lengths": "write `mask=cqs.masks.KeyLengths(lengths, query_lengths)`",
    "return_attn_probs": "`return_lse=True` returns the log-sum-exp, and `cqs.attention_map` sums of weights",
    "return_aux": "write `return_lse=True`",
    "s_aux": "it is called `sink_logits` here",
    "seqused_k": "write `mask=cqs.masks.Causal(lengths - T)`; `KeyLengths(lengths)` if it is not causal",
    "sink_logits": (
        "give them to `cqs.attention`, whose `lse` then includes them. `cqs.backward.sink_logits_backward` returns "
        "their gradient"
    ),
    "sliding_window": "write `mask=cqs.masks.SlidingWindow(sliding_window - 1, offset=S - T)`, for that many keys",
    "sm_scale": "it is called `scale` here",
    "softmax_scale": "it is called `scale` here",
    **dict.fromkeys(
        ("window", "window_size"),
        "write `mask=cqs.masks.SlidingWindow(left, right, S - T)`, for its own key, `left` before it and `right` after",
    ),
    **dict.fromkeys(
        ("n_jobs", "n_threads", "num_threads", "threads"), "write `engine=cqs.engines.LocalEngine(threads=n)`"
    ),
}


def refuse_unknown(function: Callable[..., Any], unknown: Mapping[str, object], prefix: str = "") -> None:
    """Refuse options that a function does not have, and suggest the one that was probably meant.

    `prefix` goes before the name of a function that has namesakes with other options.
    """
    for name in unknown:
        import difflib  # slow to import

        options = [p.name for p in inspect.signature(function).parameters.values() if p.kind is p.KEYWORD_ONLY]
        value = unknown[name]
        near = difflib.get_close_matches(name, options, n=1)
        meant = _ELSEWHERE.get(name) or (f"is `{near[0]}` meant?" if near else "")
        is_causal_bias = hasattr(value, "variant")  # PyTorch's, which seems to have numbers, and is a mask
        if name == "attn_mask" and "float" in str(getattr(value, "dtype", "")) and not is_causal_bias:
            meant = "numbers that are added to scores are called `bias` here"
        remedy = f"{meant}{' ' if meant.endswith('?') else '. '}" if meant else ""
        rule, got = f"be an option of `{prefix}{function.__name__}`", reprlib.repr(value)
        raise UnknownOptionError.of(name, rule, got, f"{remedy}Options are {', '.join(options)}")
