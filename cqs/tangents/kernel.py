r"""Tangents of attention and of its gradients over some queries and some keys, block by block, for any array library.

A tangent, written with a dot, is the derivative along a direction :math:`\dot q, \dot k, \dot v, \dot b` of the inputs
and the bias. The other names are those of `cqs.backward.kernel`. With :math:`x = \mathrm{scale}\, q k^T` and a soft cap
c, the scores have the tangent :math:`\dot s = c'(x)\, \dot x + \dot b`, and

.. math::

    \dot l_i = \sum_j p_{ij}\, \dot s_{ij}, \qquad
    \dot o_i = \sum_j p_{ij}\, (\dot s_{ij}\, v_j + \dot v_j) - \dot l_i\, o_i.

Once these are known, so are :math:`\dot p_{ij} = p_{ij}\, (\dot s_{ij} - \dot l_i)` and
:math:`\dot\delta_i = \mathrm do_i \cdot \dot o_i`. The product rule then gives the tangents of the gradients:

.. math::

    \mathrm d\dot s_{ij} = \dot p_{ij}\, (\mathrm do_i \cdot v_j - \delta_i)
        + p_{ij}\, (\mathrm do_i \cdot \dot v_j - \dot\delta_i), \qquad
    \mathrm d\dot q_i = \mathrm{scale} \sum_j (\mathrm d\dot s_{ij}\, k_j + \mathrm ds_{ij}\, \dot k_j),

and likewise for keys and values. All of these are sums over pairs, which can be added in any order.

If the tangents of a row's scores are large and alike, the terms of :math:`\dot o` nearly cancel. They only do if all
have the same weights, down to their rounding errors. So the sum of the weights, and the output, are computed again.
And each block takes the mean out of these tangents before its products, whose rounding errors would grow with it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cqs.backend.arrays import namespace_of
from cqs.backend.threads import raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.backward.kernel import add_at, add_to_bias, slopes_of_cap
from cqs.kernels import KeyChunk, Region
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.hidden import Hidden
from cqs.kernels.recomputed_weights import Blocks, set_hidden, unseeing
from cqs.schedule.block_sizes import blockwise_block
from cqs.types import Array, Booleans, DType

__all__ = ["Head", "Rows", "add_gradient_tangents", "add_output_tangents"]


class Rows(NamedTuple):
    """Queries, and what is known for each of them. The last five are only for tangents of gradients.

    Parameters
    ----------
    q, q_dot : array, `(*, t, D)`
        Queries and their tangents.
    lse : array, `(*, t, 1)`
        Log-sum-exp.
    dout : array, `(*, t, E)`
        Gradient of the output.
    total, lse_dot, delta, delta_dot : array, `(*, t, 1)`
        Sum of the weights, which is about 1, tangent of the log-sum-exp, delta of the backward pass, and its tangent.
    """

    q: Array
    q_dot: Array
    lse: Array
    dout: Array | None = None
    total: Array | None = None
    lse_dot: Array | None = None
    delta: Array | None = None
    delta_dot: Array | None = None


@dataclass(frozen=True, slots=True)
class Head:
    """Some queries and some keys of one head, or of a stack of heads.

    Parameters
    ----------
    rows : Rows
        Queries, `(*, t, D)`.
    chunks, chunks_dot : sequence of KeyChunk
        Keys and values, `(*, s, D)` and `(*, s, E)`, side by side, and their tangents.
    region, region_dot : Region
        Mask and scores, without a `score_mod`; and the same pairs with the tangent of the bias as a bias.
    scale, dtype, block_bytes, space
        See `cqs.backward.differentiate`.
    """

    rows: Rows
    chunks: Sequence[KeyChunk]
    chunks_dot: Sequence[KeyChunk]
    region: Region
    region_dot: Region
    scale: float
    dtype: DType
    block_bytes: int
    space: Workspace


def add_output_tangents(head: Head, sums: Array) -> None:
    """Add to sums over keys, `(*, t, 2 E + 2)`: for the output's tangent, the output, `lse_dot`, and the weights."""
    xp, E = namespace_of(sums=sums), head.chunks[0].v.shape[-1]
    for block in _blocks(head):
        moved, weights = block.scores_dot, block.weights
        block.hide(moved)
        total, out = xp.sum(weights, axis=-1), block.by_query((weights, block.keys.v))
        mean = xp.sum(weights * moved, axis=-1) / xp.where(total == 0, xp.ones_like(total), total)
        moved -= mean[..., None]
        moved *= weights
        out_dot = block.by_query((moved, block.keys.v), (weights, block.keys_dot.v))
        sums[..., block.window, :E] += out_dot + mean[..., None] * out
        sums[..., block.window, E:-2] += out
        sums[..., block.window, -2] += xp.sum(moved, axis=-1) + mean * total
        sums[..., block.window, -1] += total


def add_gradient_tangents(head: Head, dq: Array, gradients: Sequence[KeyChunk], bias_sums: Array | None) -> None:
    """Add tangents of gradients to the accumulators of `cqs.backward.differentiate`, and to `dq`."""
    xp = namespace_of(dq=dq)
    for block in _blocks(head):
        rows, keys, keys_dot, weights = block.rows, block.keys, block.keys_dot, block.weights
        weights /= rows.total
        weights_dot = block.scores_dot
        weights_dot -= rows.lse_dot
        weights_dot *= weights
        dscores = block.arrays.product("dscores", rows.dout, keys.v.mT)
        dscores -= rows.delta
        dscores_dot = block.arrays.product("dscores_dot", rows.dout, keys_dot.v.mT)
        dscores_dot -= rows.delta_dot
        dscores_dot *= weights
        dscores_dot += dscores * weights_dot
        dscores *= weights
        if bias_sums is not None:
            block.hide(dscores_dot)
            add_to_bias(xp, dscores_dot, head.region, block.queries, block.pieces, bias_sums)
        if block.slopes is not None:
            dscores_dot += dscores * block.log_slopes_dot
            dscores_dot *= block.slopes
            dscores *= block.slopes
        block.hide(weights_dot, dscores, dscores_dot)
        dq[..., block.window, :] += head.scale * block.by_query((dscores_dot, keys.k), (dscores, keys_dot.k))
        if gradients[0].k.shape[-1]:
            dk = head.scale * block.by_key((dscores_dot, rows.q), (dscores, rows.q_dot))
            add_at(dk, block.places, [chunk.k for chunk in gradients])
        if gradients[0].v.shape[-1]:
            add_at(block.by_key((weights_dot, rows.dout)), block.places, [chunk.v for chunk in gradients])


@dataclass(frozen=True, slots=True)
class _Block:
    """A block of pairs. Its arrays are overwritten by the next block. `slopes` are those of a soft cap."""

    region: Region
    arrays: Blocks
    queries: range
    pieces: list[range]
    places: list[tuple[int, range]]
    rows: Rows
    keys: KeyChunk
    keys_dot: KeyChunk
    weights: Array
    hidden: list[Hidden]
    scores_dot: Array
    slopes: Array | None
    log_slopes_dot: Array | None

    @property
    def window(self) -> slice:
        return slice(self.queries.start, self.queries.stop)

    def hide(self, *of_pairs: Array) -> None:
        """Set hidden pairs to 0. A weight of 0 does not do that if the other factor is not finite."""
        for x in of_pairs:
            set_hidden(namespace_of(x=x), x, self.hidden, 0.0)

    def by_query(self, *terms: tuple[Array, Array]) -> Array:
        """Return the sum of products of numbers for each pair with numbers for each key."""
        return sum(self.arrays.weighted("by_query", a, b, self._visible) for a, b in terms)

    def by_key(self, *terms: tuple[Array, Array]) -> Array:
        """Return the sum of products of numbers for each pair with numbers for each query."""
        return sum(self.arrays.weighted("by_key", a.mT, b, lambda: self._visible().mT) for a, b in terms)

    def _visible(self) -> Booleans:
        return self.region.visible(self.queries, self.pieces)


def _blocks(head: Head) -> Iterator[_Block]:
    """Yield the blocks in which a query sees a key, with their weights and the tangents of their scores."""
    xp, region = namespace_of(q=head.rows.q), head.region
    arrays, sizes = Blocks(xp, head.space), [chunk.k.shape[-2] for chunk in head.chunks]
    (for_q, for_scores), (most_rows, most_columns) = split_scale(head.scale), blockwise_block(head.block_bytes)

    for queries in arrays.rows(region, range(head.rows.q.shape[-2]), most_rows):
        window = ..., slice(queries.start, queries.stop), slice(None)
        rows = Rows(*(x if x is None else arrays.converted(x[window], head.dtype) for x in head.rows))
        q, q_dot, lse = rows.q * for_q, rows.q_dot * for_q, unseeing(xp, rows.lse)
        for pieces in column_blocks(region, queries, most_columns):
            raise_if_stopped()
            places = in_chunks(pieces, sizes)
            keys = arrays.keys(head.chunks, places, q)
            keys_dot = arrays.keys(head.chunks_dot, places, q, of="_dot")
            scores_dot = arrays.product("scores_dot", q_dot, keys.k.mT)
            scores_dot += arrays.product("scores", q, keys_dot.k.mT)
            scores = arrays.scores(q, keys.k, for_scores, region)
            if for_scores != 1:
                scores_dot *= for_scores
            slopes, log_slopes_dot = slopes_of_cap(xp, region, scores), None
            if slopes is not None and region.scores is not None and (cap := region.scores.softcap) is not None:
                log_slopes_dot = None if rows.dout is None else -2 * xp.tanh(scores / cap) * (scores_dot / cap)
                scores_dot *= slopes
            head.region_dot.change(xp, scores_dot, queries, pieces)
            region.change(xp, scores, queries, pieces)
            weights, hidden = arrays.weights(scores, lse, region, queries, pieces)
            yield _Block(
                region, arrays, queries, pieces, places, rows, keys, keys_dot, weights, hidden, scores_dot, slopes,
                log_slopes_dot,
            )  # fmt: skip
