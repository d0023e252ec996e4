"""The gradient of sink logits. It needs no tasks, since it is a sum over queries of values known for each row."""

from math import prod

from cqs.backend.arrays import dtype_of, namespace_of, plain_arithmetic, row_dots, without_gradients
from cqs.backend.cuda import arrays_device
from cqs.backward.source import check_dlse, defined_dlse
from cqs.broadcasting import broadcasts
from cqs.errors import DTypeError, ShapeError
from cqs.kernels.recomputed_weights import unseeing
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.block_sizes import MERGE_BLOCK
from cqs.schedule.task import even_cuts
from cqs.types import Array, Namespace
from cqs.units import parse_bytes

__all__ = ["counts_as_complete", "sink_logits_backward"]

_LEAST_BLOCK = 1 << 16  # numbers at a time; their temporary arrays fit in the least budget of a backward pass
_OF_A_NUMBER = 32  # bytes of temporary arrays, at most
_OF_A_ROW = 4  # numbers that a row counts beside those of its output, for its weight and its dot product
_MOST_SMALL = 100  # magnitude of a sink logit; its weight is below e^-28 in `large_rows`, which begin at 128


def counts_as_complete(sink_logits: Array | None) -> bool:
    """Return `is_complete` for a log-sum-exp of all keys and these sinks: whether they have no weight in large rows."""
    if sink_logits is None:
        return True
    xp = namespace_of(sink_logits=sink_logits)
    with arrays_device(sink_logits), plain_arithmetic():
        return bool(xp.all((xp.abs(sink_logits) <= _MOST_SMALL) | (sink_logits == -xp.inf)))


def sink_logits_backward(
    dout: Array,
    out: Array,
    lse: Array,
    sink_logits: Array,
    dlse: Array | None = None,
    *,
    memory: int | str | None = None,
) -> Array:
    r"""Return the gradient of sink logits, given the gradient of the output.

    A sink has a weight in each row, but no value. With that weight, :math:`p_i = e^{\mathrm{sink} - l_i}`,

    .. math::

        \mathrm d\,\mathrm{sink} = \sum_i p_i\, (\mathrm d l_i - \delta_i), \qquad \delta_i = \mathrm{do}_i \cdot o_i.

    Parameters
    ----------
    dout, out : array, `(*B, H, T, E)`
        Gradient of the loss with respect to the output of `cqs.attention`, and that output.
    lse : array, `(*B, H, T)`
        Log-sum-exp that `cqs.attention` returned with `return_lse=True`.
    sink_logits : array
        Sink logits that `cqs.attention` was given. They broadcast to `(*B, H)`.
    dlse : array, `(*B, H, T)`, optional
        Gradient of the loss with respect to `lse`, if the loss depends on it. By default 0.
    memory : int or str, optional
        Budget of the backward pass. Temporary arrays take up to 6 MiB; under a smaller budget they take less, down to
        1.4 MiB, and more time.

    Returns
    -------
    array
        Gradient with the shape and dtype of `sink_logits`. O(T E) per head.

    Raises
    ------
    ShapeError, DTypeError, BackendError, OptionError
        If the arrays do not match, or `memory` is not a number of bytes.

    Notes
    -----
    The share of a sink follows from `lse`, which is rounded. It is inaccurate for huge sink logits, such as -1e7.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> q, k, v, dout = np.random.default_rng(0).standard_normal((4, 2, 300, 8))
    >>> sinks, step = np.array([0.5, 2.0]), np.array([1e-6, 0.0])
    >>> out, lse = cqs.attention(q, k, v, sink_logits=sinks, return_lse=True)
    >>> rise = (dout * (cqs.attention(q, k, v, sink_logits=sinks + step) - out)).sum()
    >>> bool(np.isclose(rise, 1e-6 * cqs.backward.sink_logits_backward(dout, out, lse, sinks)[0], rtol=1e-3))
    True
    """
    dout, out, lse, sink_logits = without_gradients(dout=dout, out=out, lse=lse, sink_logits=sink_logits)
    xp = namespace_of(dout=dout, out=out, lse=lse, sink_logits=sink_logits)
    _check(dout, out, lse, sink_logits)
    if dlse is not None:
        check_dlse(dlse, lse)
    most = MERGE_BLOCK if memory is None else parse_bytes("memory", memory) // _OF_A_NUMBER
    wide = dtype_of(xp, dtype_name(lse))
    with arrays_device(lse), plain_arithmetic():
        logits = xp.broadcast_to(xp.astype(sink_logits, wide, copy=False), tuple(lse.shape[:-1]))
        most, heads = min(max(most, _LEAST_BLOCK), MERGE_BLOCK), tuple(map(range, logits.shape))
        of_heads = _of_heads(xp, dout, out, lse, logits, dlse, most, heads)
        n_more = of_heads.ndim - sink_logits.ndim
        shape = (1,) * n_more + tuple(sink_logits.shape)
        summed = tuple(i for i, n in enumerate(shape) if n == 1)
        gradient = xp.sum(of_heads, axis=summed, keepdims=True) if summed else of_heads
        return xp.astype(xp.reshape(gradient, tuple(sink_logits.shape)), sink_logits.dtype, copy=False)


def _of_heads(
    xp: Namespace, dout: Array, out: Array, lse: Array, logits: Array, dlse: Array | None, most: int,
    heads: tuple[range, ...],
) -> Array:  # fmt: skip
    """Return the gradient for each of some heads of `(*B, H)`, from about `most` numbers of the output at a time."""
    shape, wide = tuple(map(len, heads)), dtype_of(xp, dtype_name(lse))
    a_row = max(prod(shape) * (out.shape[-1] + _OF_A_ROW), 1)
    # heads are cut before rows, since a sum that grows by a few rows at a time loses digits
    if a_row * lse.shape[-1] > most and prod(shape) > 1:
        axis, middle = shape.index(max(shape)), max(shape) // 2
        halves = ((*heads[:axis], half, *heads[axis + 1 :]) for half in (heads[axis][:middle], heads[axis][middle:]))
        return xp.concat([_of_heads(xp, dout, out, lse, logits, dlse, most, half) for half in halves], axis=axis)
    lead = tuple(slice(x.start, x.stop) for x in heads)  # only blocks are sliced, since slices of JAX are copies
    of_heads = xp.zeros_like(logits[lead])  # with a `device`, JAX would commit it to that
    zero = xp.zeros_like(of_heads)[..., None, None]
    for rows in even_cuts(lse.shape[-1], max(most // a_row, 1)):
        block = (*lead, slice(rows.start, rows.stop))
        block_out, block_dout = (xp.astype(x[(*block, slice(None))], wide, copy=False) for x in (out, dout))
        # outputs of 0 add nothing, whatever their gradients: rows that see no key may have NaN there
        delta = row_dots(xp.where(block_out == 0, zero, block_dout), block_out, wide)
        delta = delta if dlse is None else delta - defined_dlse(xp, dlse[block], lse[block])
        of_heads -= xp.sum(xp.exp(logits[(*lead, None)] - unseeing(xp, lse[block])) * delta, axis=-1)
    return of_heads


def _check(dout: Array, out: Array, lse: Array, sink_logits: Array) -> None:
    remedy = "give what `cqs.attention` was given and returned"
    if dout.ndim < 3:
        raise ShapeError.of("dout", "have the form (*B, H, T, E)", f"shape {tuple(dout.shape)}", remedy)
    if tuple(out.shape) != tuple(dout.shape):
        raise ShapeError.of("out", f"have the shape of `dout`, {tuple(dout.shape)}", tuple(out.shape), remedy)
    heads = tuple(dout.shape[:-2])
    if tuple(lse.shape) != tuple(dout.shape[:-1]):
        raise ShapeError.of("lse", f"have shape {tuple(dout.shape[:-1])}", tuple(lse.shape), remedy)
    shape = tuple(sink_logits.shape)
    if not broadcasts(shape, heads):
        raise ShapeError.of("sink_logits", f"broadcast to (*B, H) = {heads}", f"shape {shape}", remedy)
    for name, x in (("dout", dout), ("out", out), ("sink_logits", sink_logits)):
        if dtype_name(x) not in DTYPES:
            raise DTypeError.of(name, f"have one of the types {', '.join(DTYPES)}", dtype_name(x), "convert it first")
    if dtype_name(lse) not in ("float32", "float64"):
        raise DTypeError.of("lse", "be float32 or float64", dtype_name(lse), remedy)
