"""Which strips of a task share a kernel call, and which of these are computed as one piece. Integers only."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from math import inf, prod
from operator import attrgetter

from cqs.masks import Coverage, Mask
from cqs.masks.runs import merged
from cqs.problem import AttentionProblem
from cqs.schedule.settings import Grain, Setting, largest_block
from cqs.schedule.task import Bundle, Group, Strip, even_cuts

__all__ = [
    "MOST_BUNDLED_ROWS", "MOST_PARTS", "SMALL_ROWS", "bundled", "bundled_rows", "bundles_of", "groups_in_reach",
    "worth_one_piece",
]  # fmt: skip

SMALL_ROWS = 128  # a strip with more rows is large enough for a matrix product of its own
# Most rows and columns of strips that are computed as one piece, and the share of its rectangle that they must own.
MOST_BUNDLED_ROWS, _MOST_COLUMNS, _LEAST_SHARE = 512, 1024, 0.75
MOST_PARTS = 64  # parts of a tile's keys that are read, if a mask hides the keys in between
_FEW_TILES = 12  # of a strip, which are classified in the time that it takes to ask for its reach
_CALL_BLOCKS = 2  # most memory of a call's queries, which are copied side by side, in blocks of scores


def bundled_rows(problem: AttentionProblem, grain: Grain, setting: Setting) -> int | None:
    """Return the most rows that the strips of a kernel call may have together; None if `worth_one_piece` decides.

    The kernels for NumPy arrays skip tiles that the task does not own, and copy keys side by side once per call. They
    therefore get the strips of a task in few calls, as long as the queries, which are also copied, do not take much
    memory. Under a memory budget calls stay small, because memory is better spent on larger groups. The grain of a
    job keeps the choice of its first run. A run that only merges makes no calls, and needs no room for large ones.
    """
    are_large = setting.memory is None if grain.has_large_bundles is None else grain.has_large_bundles
    if not setting.has_own_threads or not are_large or setting.only_merges:
        return None
    n_heads = prod(largest_block(problem, grain)) * (problem.n_heads // problem.n_kv_heads)
    row = n_heads * problem.width * problem.itemsize
    return max(_CALL_BLOCKS * grain.block_bytes // max(row, 1), SMALL_ROWS)


def worth_one_piece[Key](
    rows: Sequence[int], keys: Sequence[Mapping[Key, int]], small: int = SMALL_ROWS
) -> list[range]:
    """Divide strips into runs that are each worth computing as one rectangle. Most runs are a single strip.

    Small strips are computed together, because one large matrix product is faster than many small ones. Their common
    rectangle may contain tiles that the task does not own, at most a quarter of its area. The scores of these tiles are
    computed and discarded. For groups of a few dozen tokens this costs less than a matrix product per strip.

    Parameters
    ----------
    rows : sequence of int
        Number of rows of each strip.
    keys : sequence of mapping
        Key groups of each strip, as a mapping from any identifier to the group's size.
    small : int
        Most rows of a strip that is computed together with others.
    """
    cuts = [0]
    run_keys: Mapping[Key, int] = {}  # key groups of the strips since the last cut
    n_rows = n_owned = tallest = 0
    for i, (height, strip_keys) in enumerate(zip(rows, keys, strict=True)):
        width, joined_keys = sum(strip_keys.values()), {**run_keys, **strip_keys}
        n_columns = sum(joined_keys.values())
        is_small = max(tallest, height) <= small
        fits = is_small and n_rows + height <= MOST_BUNDLED_ROWS and n_columns <= _MOST_COLUMNS
        if i and not (fits and n_owned + height * width >= _LEAST_SHARE * (n_rows + height) * n_columns):
            cuts.append(i)
            joined_keys, n_rows, n_owned, tallest = dict(strip_keys), 0, 0, 0
        run_keys, tallest = joined_keys, max(tallest, height)
        n_rows, n_owned = n_rows + height, n_owned + height * width
    return _between(cuts, len(rows))


def bundled(strips: Iterable[Strip], most_rows: int | None = None) -> Iterator[Bundle]:
    """Divide a task's strips into bundles that share a kernel call.

    Parameters
    ----------
    strips : iterable of Strip
        Strips in increasing order of their queries.
    most_rows : int or None
        See `bundled_rows`. None means that strips share a call if they are worth computing as one piece.
    """
    strips = list(strips)
    rows = [len(strip.query) for strip in strips]
    if most_rows is None:
        runs = worth_one_piece(rows, [{key: len(key) for key in strip.keys} for strip in strips])
    else:
        runs = _by_rows(rows, most_rows)
    for run in runs:
        yield Bundle.of(strips[run.start : run.stop])


def _by_rows(rows: Sequence[int], most_rows: int) -> list[range]:
    cuts, ends = [0], list(accumulate(rows, initial=0))
    for i in range(1, len(rows)):
        if ends[i + 1] - ends[cuts[-1]] > most_rows:
            cuts.append(i)
    return _between(cuts, len(rows))


def _between(cuts: Sequence[int], n: int) -> list[range]:
    return [range(*pair) for pair in pairwise([*cuts, n])] if n else []


def bundles_of(strips: Iterable[Strip], mask: Mask, is_trimmed: bool, most_rows: int | None) -> tuple[Bundle, ...]:
    """Return the bundles to compute for a task's tiles.

    Parameters
    ----------
    strips : iterable of Strip
        Strips in increasing order of their queries, each with its keys in increasing order.
    mask : Mask
        Mask of the problem. Tiles that it leaves empty are dropped.
    is_trimmed : bool
        Whether to drop the unseen keys of the remaining tiles as well.
    most_rows : int or None
        See `bundled`.
    """
    visible = (Strip(s.query, tuple(keys)) for s in strips if s.query and (keys := _seen(s, mask, is_trimmed)))
    return tuple(bundled(visible, most_rows))


def _seen(strip: Strip, mask: Mask, is_trimmed: bool) -> list[Group]:
    """Return the key groups of a strip that the mask does not leave empty, or only their visible parts if trimmed."""
    if mask.hides_nothing:
        return [key for key in strip.keys if key.start < key.stop]
    queries, keys = strip.query.tokens, strip.keys
    if len(keys) > _FEW_TILES and _may_be_local(mask):
        keys = tuple(keys[n] for met in groups_in_reach(mask, queries, keys) for n in met)
    visible = [key for key in keys if (tokens := key.tokens) and mask.classify(queries, tokens) is not Coverage.EMPTY]
    if not is_trimmed:
        return visible
    return [part for key in visible for part in _trimmed(key, queries, mask)]


def _may_be_local(mask: Mask) -> bool:
    """Whether asking for the reach of a strip saves time. Blocks would be looked up between its groups, too."""
    return not mask.query_step and (mask.most_seen < inf or bool(mask.arrays))


def groups_in_reach(mask: Mask, queries: range, keys: Sequence[Group]) -> tuple[range, ...]:
    """Return the positions of the groups that some queries may see, as runs. The groups are in increasing order."""
    reached = mask.may_reach(queries, range(keys[0].start, keys[-1].stop))
    start, stop = attrgetter("start"), attrgetter("stop")
    return merged([range(bisect_right(keys, x.start, key=stop), bisect_left(keys, x.stop, key=start)) for x in reached])


def _trimmed(key: Group, queries: range, mask: Mask) -> Iterator[Group]:
    """Yield the parts of a key group that the queries see."""
    parts = mask.may_reach(queries, key.tokens)
    n_together = -(-len(parts) // MOST_PARTS)  # if there are very many parts, adjacent ones are read together
    for cut in even_cuts(len(parts), n_together) if parts else []:  # no parts if there are no heads
        yield Group(key.index, parts[cut.start].start, parts[cut.stop - 1].stop)
