r"""Gradients of attention over some queries and some keys, block by block, for any array-API library.

With weights :math:`p_{ij} = e^{s_{ij} - l_i}`, where :math:`l_i` is the known log-sum-exp of the whole row,

.. math::

    \mathrm dv_j = \sum_i p_{ij}\, \mathrm do_i, \qquad
    \mathrm ds_{ij} = p_{ij}\,(\mathrm do_i \cdot v_j - \delta_i), \qquad \delta_i = \mathrm do_i \cdot o_i,

.. math::

    \mathrm dq_i = \mathrm{scale} \sum_j \mathrm ds_{ij}\, k_j, \qquad
    \mathrm dk_j = \mathrm{scale} \sum_i \mathrm ds_{ij}\, q_i.

The gradient of a bias, which is added to the scores, is ds summed over the axes along which the bias is broadcast. With
a soft cap c on scores x, ds is multiplied by the derivative of the cap, :math:`1 - \tanh^2(x / c)`, before it is used
for dq and dk. A `score_mod` is applied after both, so ds is first multiplied by its derivative, which PyTorch finds.

All of these are sums over pairs. So the contribution of some queries, given their o, do and l, and some keys can be
computed on its own, and contributions can be added in any order.
"""

from collections.abc import Callable, Sequence
from math import prod
from typing import NamedTuple

from cqs.backend.allocation import zeros
from cqs.backend.arrays import namespace_of
from cqs.backend.threads import advance, raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.kernels import KeyChunk, Region
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.hidden import window_of
from cqs.kernels.recomputed_weights import Blocks, set_hidden, unseeing
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.settings import BLOCK_BYTES
from cqs.scores import Relative
from cqs.types import Array, Booleans, DType, Namespace

__all__ = ["QueryRows", "add_at", "add_to_bias", "differentiate", "score_gradients", "slopes_of_cap"]


class QueryRows(NamedTuple):
    """Queries, and the values known for each of their rows.

    Parameters
    ----------
    q, dout : array, `(*, t, D)` and `(*, t, E)`
        t queries, and the gradients of their outputs.
    lse, delta : array, `(*, t)`
        Log-sum-exp over all keys that a query sees, and dot product of its output and output gradient.
    """

    q: Array
    dout: Array
    lse: Array
    delta: Array


def differentiate(
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    dtype: DType,
    blocks: Sequence[range] | None = None,
    block_bytes: int = BLOCK_BYTES,
    space: Workspace | None = None,
    bias_sums: Array | None = None,
) -> Array:
    """Compute the contribution of some queries and some keys to the gradients.

    Parameters
    ----------
    rows : QueryRows
        Queries, `(*, t, D)`. The leading axes are those of a stack of heads; there are none for one head.
    chunks : sequence of KeyChunk
        Keys and values, `(*, s, D)` and `(*, s, E)`, side by side. Neighbouring query heads may share a key head.
    gradients : sequence of KeyChunk
        Accumulators of dtype `dtype` for the gradients of each chunk. The contribution is added in place. For those of
        width 0, it is not computed.
    scale, region
        See `cqs.kernels.Attend`. Mask and scores are those of these heads. A `score_mod` must take tensors.
    dtype : data type
        Dtype of the computation, float32 or float64.
    blocks : sequence of range, optional
        Rows to compute, by default all. The result is 0 for other rows.
    block_bytes : int
        Approximate size of a block of scores. Several are held at a time. It determines the order of additions.
    space : Workspace, optional
        Buffers for blocks of NumPy arrays, kept between calls. Threads that allocate at the same time wait for each
        other.
    bias_sums : array, `(*, t, s)`, where any axis may be 1, optional
        Accumulator of dtype `dtype` for the gradient of a bias. The contribution is added in place, summed over axes of
        size 1. For a `Relative` bias it is that of the whole table, `(*, 1, T + S - 1)`.

    Returns
    -------
    array, `(*, t, D)`
        Contribution to the gradients of the queries, of dtype `dtype`. O(t s (D + E)) operations.
    """
    xp = namespace_of(q=rows.q)
    *lead, n_rows, _ = rows.q.shape
    for_q, for_scores = split_scale(scale)
    dq = zeros(xp, rows.q.shape, dtype, rows.q.device)
    lse_of_rows = unseeing(xp, rows.lse)
    most_rows, most_columns = blockwise_block(block_bytes)
    arrays = Blocks(xp, space or Workspace())
    blocks = [range(n_rows)] if blocks is None else blocks
    for block in (part for some in blocks for part in arrays.rows(region, some, most_rows)):
        raise_if_stopped()
        window = slice(block.start, block.stop)
        q, dout = (arrays.converted(x[..., window, :], dtype) for x in (rows.q, rows.dout))
        lse, delta = lse_of_rows[..., window, None], rows.delta[..., window, None]
        scaled = q * for_q
        for pieces in column_blocks(region, block, most_columns):
            raise_if_stopped()
            places = in_chunks(pieces, [chunk.k.shape[-2] for chunk in chunks])
            k, v = arrays.keys(chunks, places, q)
            scores = arrays.scores(scaled, k, for_scores, region)  # (*, rows, columns)
            slopes, vjps = slopes_of_cap(xp, region, scores), _change(xp, region, scores, block, pieces)
            weights, hidden = arrays.weights(scores, lse, region, block, pieces)
            dscores = score_gradients(arrays, weights, dout, v, delta)
            if vjps:
                arrays.clear(dscores, hidden)
            while vjps:  # frees what PyTorch has recorded
                vjps.pop()(dscores)
            if bias_sums is not None:
                arrays.clear(dscores, hidden)
                add_to_bias(xp, dscores, region, block, pieces, bias_sums)
            if slopes is not None:
                dscores *= slopes
            arrays.clear(dscores, hidden)

            def sees(block: range = block, pieces: Sequence[range] = pieces) -> Booleans:
                return region.visible(block, pieces)

            dq[..., window, :] += scale * arrays.weighted("dq", dscores, k, sees)
            if gradients[0].k.shape[-1]:
                by_key = arrays.weighted("dk", dscores.mT, q, lambda: sees().mT)  # called immediately
                by_key *= scale
                add_at(by_key, places, [g.k for g in gradients])
            if gradients[0].v.shape[-1]:
                add_at(arrays.weighted("dv", weights.mT, dout, lambda: sees().mT), places, [g.v for g in gradients])
            del scores, weights, hidden, dscores  # the hashes of the next block may need their room
        advance(prod(lead) * len(block))
    return dq


def score_gradients(arrays: Blocks, weights: Array, dout: Array, v: Array, delta: Array) -> Array:
    """Return ds of a block, `(*, rows, columns)`, given delta as `(*, rows, 1)`."""
    dscores = arrays.product("dscores", dout, v.mT)
    dscores -= delta
    dscores *= weights
    return dscores


def slopes_of_cap(xp: Namespace, region: Region, scores: Array) -> Array | None:
    """Return the derivative of `c tanh(s / c)` at each score, or None without a soft cap."""
    softcap = None if region.scores is None else region.scores.softcap
    # 1 - tanh^2 would lose all digits where scores are far above the cap
    return None if softcap is None else 1 / xp.cosh(scores / softcap) ** 2


def _change(
    xp: Namespace, region: Region, scores: Array, rows: range, pieces: Sequence[range]
) -> list[Callable[[Array], None]]:
    """Change scaled scores in place. Return the vector-Jacobian products of the calls of a `score_mod`."""
    if region.scores is not None and region.scores.captured is not None and not bool(xp.all(xp.isfinite(scores))):
        # NaN in a hidden key must not reach the gradients of captured tensors, which sum over all pairs
        set_hidden(xp, scores, list(region.hidden(rows, pieces)), 0.0)
    return [vjp for step in region.changes(xp, rows, pieces) if (vjp := step.apply_for_gradients(xp, scores))]


def add_to_bias(
    xp: Namespace, dscores: Array, region: Region, rows: range, pieces: Sequence[range], sums: Array
) -> None:
    """Add the score gradients of a block to `sums`, summed over the axes where `sums` has size 1, or over diagonals."""
    if shared := tuple(axis for axis, n in enumerate(sums.shape[:-2]) if n < dscores.shape[axis]):
        dscores = xp.sum(dscores, axis=shared, keepdims=True)
    if region.scores is not None and isinstance(region.scores.bias, Relative):
        for _, _, corner, queries, keys in region.rectangles(rows, pieces):
            part = dscores[window_of(corner, queries, keys)]
            sums[..., 0, region.scores.distances(queries, keys)] += _sums_of_diagonals(xp, part)
        return
    if sums.shape[-2] == 1:
        dscores = xp.sum(dscores, axis=-2, keepdims=True)
    window, first = slice(rows.start, rows.stop) if sums.shape[-2] > 1 else slice(1), 0
    if sums.shape[-1] == 1:
        sums[..., window, :] += xp.sum(dscores, axis=-1, keepdims=True)
        return
    for part in pieces:
        sums[..., window, part.start : part.stop] += dscores[..., first : first + len(part)]
        first += len(part)


def _sums_of_diagonals(xp: Namespace, block: Array) -> Array:
    """Return the sums of all diagonals of `(*, t, s)` numbers, `(*, t + s - 1)`, beginning at the bottom left."""
    *lead, t, s = block.shape
    if t > s:  # the padding would be larger than the block
        return xp.flip(_sums_of_diagonals(xp, block.mT), axis=-1)
    padding = xp.zeros((*lead, t, t), dtype=block.dtype, device=block.device)
    # in rows that are one number shorter, each row begins one place further to the right than the row before
    numbers = xp.reshape(xp.concat([xp.flip(block, axis=-2), padding], axis=-1), (*lead, -1))
    return xp.sum(xp.reshape(numbers[..., : t * (t + s - 1)], (*lead, t, t + s - 1)), axis=-2)


def add_at(sums: Array, places: Sequence[tuple[int, range]], arrays: Sequence[Array]) -> None:
    """Add consecutive rows of `sums` to the places in `arrays` that they belong to, for heads that share those."""
    if (lead := tuple(arrays[0].shape[:-2])) != tuple(sums.shape[:-2]):
        xp = namespace_of(sums=sums)
        sums = xp.sum(xp.reshape(sums, (*lead, sums.shape[-3] // lead[-1], *sums.shape[-2:])), axis=-3)
    first = 0
    for n, part in places:
        arrays[n][..., part.start : part.stop, :] += sums[..., first : first + len(part), :]
        first += len(part)
