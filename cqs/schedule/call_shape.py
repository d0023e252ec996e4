"""The sizes of one kernel call, which determine its memory. Integers only."""

from dataclasses import dataclass

from cqs.masks import Dense, Mask, Ranges
from cqs.masks.algebra import operands_of, outline_of
from cqs.masks.chosen_queries import MANY_KEYS, ChosenQueries
from cqs.masks.global_queries import most_global
from cqs.masks.packed_caches import LEAST_CACHE, packed_part
from cqs.problem import DTYPES, AttentionProblem
from cqs.schedule.settings import Grain, largest_block
from cqs.schedule.sizes import TaskSizes

__all__ = [
    "LEAST_ROWS",
    "LEAST_UNITS",
    "SHARED_FLOPS",
    "CallShape",
    "effort",
    "heads_for_threads",
    "may_scatter",
    "pays_for_a_block",
]

SHARED_FLOPS = 50_000_000  # least work for another thread, less than a millisecond
LEAST_UNITS = 8  # pieces to cut work into for several threads, if there is enough of it
LEAST_ROWS = 16  # queries per key head for which reading the keys takes as long as computing
_FEW_KEYS_OF_A_ROW = 512  # that a row computes in less time than it takes to be a block of its own
_HALF_A_VECTOR = 8  # of heads; a single row takes as long with fewer


def effort(kv_heads: int, rows: int, n_keys: int, width: int) -> int:
    """Return the FLOPs for `rows` rows of each key head, but at least the equivalent of reading the keys."""
    return 2 * kv_heads * max(rows, LEAST_ROWS) * n_keys * width


def heads_for_threads(n_blocks: int, rows: int, shared: int) -> int:
    """Return the most heads to compute together if threads share so many blocks of rows, counted over all heads.

    Several remain for the threads, unless few rows would then read the same keys several times.
    """
    return max(n_blocks // LEAST_UNITS, min(LEAST_ROWS // rows, shared), 1)


def pays_for_a_block(n_keys: int, n_heads: int) -> bool:
    """Whether one query of so many heads, which share keys and mask, has enough work to gather its own keys."""
    return n_keys * max(n_heads // _HALF_A_VECTOR, 1) > _FEW_KEYS_OF_A_ROW


def may_scatter(mask: Mask) -> bool:
    """Whether arrays give each query several spans, as in a graph, or one that is far from those of its neighbours.

    The compiled kernel may then take single rows.
    """
    if not mask.arrays or not (rules := outline_of(mask)).most_spans:
        return False
    return _has_places(rules) if rules.most_spans > 1 else _is_shuffled(rules)


def _is_shuffled(mask: Mask) -> bool:
    return mask.is_shuffled if type(mask) is Ranges else any(map(_is_shuffled, operands_of(mask)))


def _has_places(mask: Mask) -> bool:
    """Whether arrays of a mask may say where a query's keys are."""
    parts = operands_of(mask)
    return any(map(_has_places, parts)) if parts else bool(mask.arrays) and type(mask) is not ChosenQueries


def _n_unlike_blocks(mask: Mask, n_rows: int, n_keys: int) -> int:
    of_global = 2 * most_global(mask, n_rows) if n_keys >= MANY_KEYS else 0
    return of_global + (0 if packed_part(mask) is None else min(n_rows, 2 * n_keys // LEAST_CACHE))


def _has_array_of_pairs(mask: Mask) -> bool:
    return all(mask.array.strides[-2:]) if type(mask) is Dense else any(map(_has_array_of_pairs, operands_of(mask)))


@dataclass(frozen=True, slots=True)
class CallShape:
    """The sizes of one kernel call.

    Parameters
    ----------
    batch : int
        Number of batch entries.
    kv_heads, shared : int
        Number of key heads, and number of query heads that share each.
    n_queries, n_keys : int
        Rows and columns of the score matrix.
    width, value_width : int
        D and E.
    itemsize : int
        Bytes of a score.
    is_gathered : bool
        Whether keys and values are copied for a block, since they come from several groups, or need another dtype or
        other strides.
    is_masked : bool
        Whether the mask hides anything.
    is_bundled : bool
        Whether strips share calls. Some calls then have fewer rows.
    n_chunks : int
        Number of arrays that the keys come in.
    is_evaluated : bool
        Whether the mask has no edges, so that it is evaluated pair by pair.
    query_step : int
        Number of queries of a block of the mask; see `Mask.query_step`.
    n_edges : int
        See `Mask.n_edges`.
    may_split_rows : bool
        Whether the compiled kernel may take single rows: if the mask `may_scatter`, or has an array of pairs.
    masks_differ : bool
        Whether batch entries or heads have masks of their own.
    n_unlike_blocks : int
        Most blocks of rows that global queries and packed caches add, in any kernel.
    input_itemsize : int
        Bytes of a number of the inputs.
    is_strided : bool
        Whether the kernel cannot read the inputs in place, because of their strides.
    """

    batch: int
    kv_heads: int
    shared: int
    n_queries: int
    n_keys: int
    width: int
    value_width: int
    itemsize: int
    is_gathered: bool
    is_masked: bool
    is_bundled: bool = False
    n_chunks: int = 1
    is_evaluated: bool = False
    query_step: int = 0
    n_edges: int = 0
    may_split_rows: bool = False
    masks_differ: bool = False
    n_unlike_blocks: int = 0
    input_itemsize: int = 4
    is_strided: bool = False

    @classmethod
    def of(cls, p: AttentionProblem, grain: Grain, sizes: TaskSizes) -> CallShape:
        """Return the sizes of the largest calls of tasks with this grain and these sizes."""
        n_entries, kv_heads = largest_block(p, grain)
        may_gather = pays_for_a_block(sizes.call_keys, p.n_heads // p.n_kv_heads) and _has_array_of_pairs(p.mask)
        return cls(
            batch=n_entries,
            kv_heads=kv_heads,
            shared=p.n_heads // p.n_kv_heads,
            n_queries=sizes.call_rows,
            n_keys=sizes.call_keys,
            width=p.width,
            value_width=p.value_width,
            itemsize=DTYPES[p.accumulator_dtype].itemsize,
            is_gathered=sizes.key_groups > 1 or p.dtype != p.accumulator_dtype,
            is_masked=not p.mask.hides_nothing,
            is_bundled=sizes.is_bundled,
            n_chunks=max(sizes.key_groups, 1),
            is_evaluated=not p.mask.has_edges,
            query_step=p.mask.query_step,
            n_edges=p.mask.n_edges,
            may_split_rows=may_scatter(p.mask) or may_gather,
            masks_differ=not p.mask.is_shared,
            n_unlike_blocks=_n_unlike_blocks(p.mask, sizes.call_rows, sizes.call_keys),
            input_itemsize=p.itemsize,
        )

    @property
    def n_heads(self) -> int:
        """Number of query heads in all batch entries."""
        return self.batch * self.kv_heads * self.shared

    @property
    def n_small_blocks(self) -> int:
        """Most blocks of rows that the mask adds in the compiled kernel."""
        step = 1 if self.may_split_rows else self.query_step
        return -(-self.n_queries // step) if step else 0

    @property
    def n_added_blocks(self) -> int:
        """The same together with `n_unlike_blocks`."""
        return min(self.n_small_blocks + self.n_unlike_blocks, self.n_queries)

    @property
    def is_shared(self) -> bool:
        """Whether the call is enough work for several threads."""
        return self._effort > SHARED_FLOPS

    def worth(self, threads: int) -> int:
        """Return the number of threads that the call is enough work for, at most `threads`."""
        return max(min(2 * self._effort // max(SHARED_FLOPS, 1), threads), 1) if self.is_shared else 1

    @property
    def _effort(self) -> int:
        rows, width = self.shared * self.n_queries, self.width + self.value_width
        return effort(self.batch * self.kv_heads, rows, self.n_keys, width)

    @property
    def widest_bytes(self) -> int:
        """Bytes of the widest row of queries, keys or values, in the dtype of the scores."""
        return max(self.width, self.value_width) * self.itemsize
