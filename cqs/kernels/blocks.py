"""How a kernel walks over its region: blocks of rows, and the blocks of columns that they see. Integers only.

Small runs of keys are packed into blocks of full size, because a matrix product with a few dozen columns costs nearly
as much as one with a few hundred. Columns that no row sees are skipped.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise
from math import inf, prod

from cqs.kernels.region import Region
from cqs.kernels.unlike_rows import unlike_rows_apart
from cqs.schedule.block_sizes import LEAST_STEP, LONGEST_VECTOR
from cqs.schedule.bundling import SMALL_ROWS, worth_one_piece
from cqs.schedule.call_shape import CallShape
from cqs.schedule.task import even_cuts, iter_even_cuts

__all__ = [
    "column_blocks",
    "columns_seen",
    "grouped_rows",
    "in_chunks",
    "row_blocks",
    "shape_of_call",
    "sparse_rows",
    "split_scale",
]

_LOCAL_ROWS = 256  # of a block under a narrow window; with fewer, Python takes more time than they save
_GAIN_OF_STEPS, _GAIN_OF_HALVES = 2.0, 1.2  # least ratio of pairs that is worth many small blocks, or two


def split_scale(scale: float) -> tuple[float, float]:
    """Return the factor for the queries and the factor for the scores, whose product is `scale`.

    Scaling the queries is cheaper, but an extreme scale could make them overflow or underflow where the scores would
    not.
    """
    return (scale, 1.0) if 2.0**-20 <= abs(scale) <= 2.0**20 else (1.0, scale)


def row_blocks(
    region: Region, most: int, most_masked: int, small: int = SMALL_ROWS, least: int = 1, is_compiled: bool = False
) -> list[range]:
    """Cut the rows of a region into blocks.

    A block has at most `most` rows, or `most_masked` where the mask hides something. If another task owns some of the
    rectangles, each run of queries begins a new block. Runs of at most `small` rows may still share one; see
    `worth_one_piece`. Under a block-sparse mask, blocks also end where those of the mask do, if they then have at least
    `least` rows; see `Mask.query_step`. They are cut by `unlike_rows_apart`. For compiled loops, all other
    cuts leave rows that fill whole vectors.
    """
    heights = list(map(len, region.queries))
    if not region.foreign:
        cuts = [0, len(heights)]
    elif min(heights) > small:
        cuts = list(range(len(heights) + 1))
    else:
        sizes = {j: len(keys) for j, keys in enumerate(region.keys)}
        owned = [{j: size for j, size in sizes.items() if (i, j) not in region.foreign} for i in range(len(heights))]
        cuts = [0, *(piece.stop for piece in worth_one_piece(heights, owned, small))]
    starts, is_masked = list(accumulate(heights, initial=0)), region.is_masked
    blocks = []
    for run in (range(starts[first], starts[stop]) for first, stop in pairwise(cuts)):
        is_run_masked = is_masked and region.hides_from(run)
        parts = unlike_rows_apart(region, _steps(region, starts, run, least), is_compiled) if is_run_masked else [run]
        for part in parts:
            blocks += _in_vectors(part, most_masked if is_run_masked else most, LONGEST_VECTOR if is_compiled else 1)
    return blocks


def _in_vectors(rows: range, most: int, lanes: int) -> list[range]:
    """Cut rows evenly into blocks of at most `most`. Only the last one has no multiple of `lanes`, if these fit.

    >>> list(map(len, _in_vectors(range(287), 64, 1))), list(map(len, _in_vectors(range(287), 64, 16)))
    ([57, 57, 58, 57, 58], [48, 64, 48, 64, 63])
    """
    if 0 < len(rows) <= most:
        return [rows]
    step = lanes if lanes <= most else 1
    return [rows[cut.start * step : cut.stop * step] for cut in even_cuts(-(-len(rows) // step), most // step)]


def _steps(region: Region, starts: Sequence[int], rows: range, least: int) -> list[range]:
    """Cut rows where the blocks of the mask end. `starts` are the first rows of all runs of queries."""
    step = region.mask.query_step
    if step == 0:
        return [rows]
    cuts = [rows.start]
    for i, part in region.query_runs(rows):
        to_token = region.queries[i].start - starts[i]
        after = -(-(part.start + to_token) // step) * step - to_token
        for row in (part.start, *range(after, part.stop, step)):
            if row - cuts[-1] >= least:
                cuts.append(row)
    return [range(*pair) for pair in pairwise([*cuts, rows.stop])]


def sparse_rows(region: Region, rows: range) -> list[range]:
    """Cut a block of rows between unlike rows, and by the blocks or the window of a mask."""
    return [part for some in unlike_rows_apart(region, [rows], is_compiled=False) for part in _by_pattern(region, some)]


def _by_pattern(region: Region, rows: range) -> list[range]:
    """Cut a block of rows where the blocks of a mask end, or in halves under a local one, if that saves many pairs."""
    if region.mask.query_step:
        starts = list(accumulate(map(len, region.queries), initial=0))
        parts, gain = _steps(region, starts, rows, LEAST_STEP), _GAIN_OF_STEPS
    elif region.mask.most_seen < inf:
        parts, gain = _in_vectors(rows, _LOCAL_ROWS, 1), _GAIN_OF_HALVES
    else:
        return [rows]
    if len(parts) == 1:
        return parts
    together, *apart = (len(some) * sum(map(len, region.seen(some, may_evaluate=False))) for some in (rows, *parts))
    return parts if together > gain * sum(apart) else [rows]


def grouped_rows(blocks: Sequence[range], most: int, extra: int = 0) -> Iterator[list[range]]:
    """Yield consecutive blocks with at most `most` rows together, or single ones. Each counts as `extra` rows more."""
    together: list[range] = []
    n_rows = 0
    for rows in blocks:
        n_rows += len(rows) + extra
        if together and n_rows > most:
            yield together
            together, n_rows = [], len(rows) + extra
        together.append(rows)
    if together:
        yield together


def column_blocks(region: Region, rows: range, width: int) -> Iterator[list[range]]:
    """Yield the columns that `rows` see in blocks of at most `width` columns, each a list of ranges."""
    find = partial(columns_seen, region, rows)
    is_evaluated = not region.mask.has_edges  # pair by pair, which the next head need not repeat
    pieces = region.cached_columns.get(rows, find) if is_evaluated else find()
    starts = list(accumulate((len(piece) for piece in pieces), initial=0))  # positions in the packed columns
    for cut in iter_even_cuts(starts[-1], width):
        yield [
            pieces[n][max(cut.start - starts[n], 0) : cut.stop - starts[n]]
            for n in range(bisect_right(starts, cut.start) - 1, bisect_left(starts, cut.stop))
            if pieces[n]
        ]


def in_chunks(pieces: Sequence[range], sizes: Sequence[int]) -> list[tuple[int, range]]:
    """Locate columns in concatenated arrays of the given sizes: return (array number, range within it) pairs."""
    starts, places = list(accumulate(sizes, initial=0)), []
    for piece in pieces:
        for n in range(bisect_right(starts, piece.start) - 1, min(bisect_left(starts, piece.stop), len(sizes))):
            part = range(max(piece.start - starts[n], 0), min(piece.stop - starts[n], sizes[n]))
            if part:
                places.append((n, part))
    return places


def columns_seen(region: Region, rows: range, *, may_evaluate: bool = True) -> list[range]:
    """Return the columns of `Region.seen` as increasing ranges with gaps between them."""
    joined: list[range] = []
    for piece in region.seen(rows, may_evaluate=may_evaluate):
        if joined and joined[-1].stop == piece.start:
            joined[-1] = range(joined[-1].start, piece.stop)
        else:
            joined.append(piece)
    return joined


def shape_of_call(
    q_shape: tuple[int, ...], kv_shape: tuple[int, ...], sizes: tuple[int, ...], itemsize: int, region: Region
) -> CallShape:
    """Return the sizes of a kernel call.

    `q_shape` is `(*B, H, T, D)`, `kv_shape` is the shape `(*B, G, s, E)` of the first chunk's values, and `sizes` are
    the numbers of keys in all chunks.
    """
    (*batch, H, T, D), (*_, G, _, E) = q_shape, kv_shape
    return CallShape(
        prod(batch), G, H // G, T, sum(sizes), D, E, itemsize, True, region.is_masked, bool(region.foreign), len(sizes)
    )
