"""Logits that take part in every softmax of a head, and have no value."""

from cqs.backend.arrays import dtype_of, namespace_of
from cqs.broadcasting import broadcasts
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.problem import DTYPES, AttentionProblem, dtype_name
from cqs.types import Array

__all__ = ["checked_sink_logits"]


def checked_sink_logits(logits: Array, problem: AttentionProblem, like: Array) -> Array:
    """Return attention-sink logits as `(*B, H, 1)`, in the accumulators' dtype.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError
        If these are not numbers that broadcast to `(*B, H)`, or are of another library.
    """
    heads = (*problem.batch, problem.n_heads)
    if not hasattr(logits, "shape") or not hasattr(logits, "dtype"):
        raise OptionError.of("sink_logits", "be an array, one logit for each head", repr(logits), "wrap it in an array")
    if dtype_name(logits) not in DTYPES:
        rule = f"have one of the types {', '.join(DTYPES)}"
        raise DTypeError.of("sink_logits", rule, dtype_name(logits), "convert it first")
    xp, shape = namespace_of(q=like, sink_logits=logits), tuple(logits.shape)
    if not broadcasts(shape, heads):
        rule = f"broadcast to (*B, H) = {heads}"
        raise ShapeError.of("sink_logits", rule, f"shape {shape}", "give one logit for each head")
    wide = xp.astype(logits, dtype_of(xp, problem.accumulator_dtype))  # first, or there is a copy for each batch entry
    return xp.broadcast_to(wide, heads)[..., None]
