"""What a map needs of memory and time, however it is cut. No tasks are created."""

from dataclasses import dataclass
from math import gcd, prod
from typing import NamedTuple, Self

from cqs.maps.bins import Bins
from cqs.maps.kernel import BINS_AT_ONCE, map_block, most_together
from cqs.problem import DTYPES
from cqs.schedule.block_sizes import (
    MOST_BLOCK_ROWS,
    SPAN_BYTES,
    blockwise_block,
    numba_table_bytes,
    second_pass_careful_bytes,
)
from cqs.schedule.call_shape import CallShape
from cqs.schedule.scratch import map_bytes, mask_bytes
from cqs.schedule.settings import largest_block
from cqs.schedule.teams import keeps_busy
from cqs.second_pass.candidate import BLOCK_COSTS, PassCandidate
from cqs.second_pass.lse_rounding import BYTES_PER_ROW
from cqs.units import format_bytes

__all__ = ["BinSizes", "MapCandidate"]

_SUM_BYTES = 8  # of a float64
_BLOCKS, _CHANGES = 7, 6  # blocks of scores that summing holds, also of NaN, and how many more if scores are changed
_MASK_BLOCKS = 4  # boolean blocks, one byte per pair, that say what is hidden
_BIN_BYTES = 24  # its start, and its size while that is computed
_TOKEN_BYTES = 56  # tables of the bins of a task's tokens, while they are made
_HEAD_BYTES = 300  # the Python objects of a call
_SLOWDOWNS = dict(zip(BLOCK_COSTS, (1.0, 1.05, 1.3), strict=True))  # of the compiled loops, by the bytes of a block
_TABLE_SECONDS = 1e-3  # to make a table of the compiled loops, and to share it between threads


class BinSizes(NamedTuple):
    """The number of bins of an axis, and the tokens in the smallest."""

    n_bins: int
    smallest: int

    @classmethod
    def of(cls, bins: Bins) -> Self:
        """Return the sizes of these bins."""
        return cls(len(bins), int(bins.sizes.min(initial=max(bins.n_tokens, 1))))

    def most_of(self, n_tokens: int, n_runs: int) -> int:
        """Return the most bins that some tokens are in, if they come in runs of consecutive ones.

        >>> BinSizes(100, 10).most_of(12, 1)  # tokens 9 to 20
        3
        """
        return min(self.n_bins, n_tokens, n_tokens // self.smallest + 2 * n_runs)


@dataclass(frozen=True, slots=True)
class MapCandidate(PassCandidate):
    """One way to compute a map. See `PassCandidate` for the other parameters.

    Parameters
    ----------
    rows, columns : BinSizes
        Bins of the queries and of the keys.
    computes_lse : bool
        Whether the log-sum-exps are computed first.
    has_rest : bool
        Whether their rounding errors are recovered and used.
    """

    rows: BinSizes
    columns: BinSizes
    computes_lse: bool
    has_rest: bool

    def projected_bytes(self) -> int:
        """Return an upper bound of the peak memory: the map, tasks in flight, and results that wait."""
        p, sizes = self.problem, self.sizes
        call = CallShape.of(p, self.grain, sizes)
        result = call.n_heads * self._most_sums(sizes.query_rows, sizes.key_tokens) * _SUM_BYTES
        task = _TOKEN_BYTES * (sizes.query_rows + sizes.key_tokens) + _HEAD_BYTES * call.n_heads
        rows, keys = sizes.bundle_rows * call.n_heads, sizes.key_tokens * call.batch * call.kv_heads
        task += self.is_staged * (rows + keys) * p.width * p.itemsize
        task += sizes.is_bundled * rows * (p.width * p.itemsize + 2 * call.itemsize)  # joined, with lse and its rest
        task += 0 if self._is_array_code else (1 + self.has_rest) * rows * call.itemsize  # contiguous log-sum-exps
        adding = result if self.n_runs > 1 else 0  # bins with gaps between them are copied
        n_bytes = self._bytes_of_run(sizes, result, task, self._scratch_bytes(call))
        return self.bins_bytes + self.lse_bytes + self._map_bytes + adding + n_bytes

    @property
    def bins_bytes(self) -> int:
        """Bytes of the bins."""
        return _BIN_BYTES * (self.rows.n_bins + self.columns.n_bins)

    @property
    def lse_bytes(self) -> int:
        """Bytes for the log-sum-exps, with the output that comes with them, and for their rounding errors."""
        itemsize = DTYPES[self.problem.accumulator_dtype].itemsize
        return prod(self.problem.lse_shape) * (2 * itemsize * self.computes_lse + BYTES_PER_ROW * self.has_rest)

    def seconds(self, flops: float) -> float:
        """Predict the run time on a typical machine, given the operations of attention. Only for comparisons."""
        p, sizes = self.problem, self.sizes
        read = self.is_staged * (sizes.query_rows + sizes.key_tokens) * p.width * p.itemsize
        moved = self.workers * p.n_batch_heads * (read + 3 * self._most_sums(sizes.query_rows, sizes.key_tokens) * 8)
        if self._is_array_code:
            return self._seconds_of_run(flops, moved)
        return self._seconds_of_run(flops * _SLOWDOWNS[self.grain.block_bytes], moved) + self._table_seconds

    @property
    def relative_work(self) -> float:
        """One matrix product and the sums of bins, relative to attention."""
        return 2.0 if self._is_array_code else 0.7

    @property
    def call_parts(self) -> int:
        """Number of heads of a task that are computed apart from each other."""
        p = self.problem
        n_kv_heads, shared = prod(largest_block(p, self.grain)), p.n_heads // p.n_kv_heads
        if self._is_array_code:
            return max(n_kv_heads * shared, 1)
        n_rows, threads = self.sizes.call_rows, self.setting.threads
        height = min(n_rows, p.mask.query_step or n_rows, MOST_BLOCK_ROWS)  # lower blocks have several heads
        parts = max(n_kv_heads * -(-shared * height // MOST_BLOCK_ROWS), 1)
        # without a budget, two tasks of 12 heads on 4 threads each are better than one on 8
        return parts if self.setting.memory or keeps_busy(threads, parts) else gcd(threads, parts)

    @property
    def remedy(self) -> str:
        """What to do if this candidate needs the least memory, and still too much."""
        remedy = (
            f"raise it, or take fewer `rows` or `columns`: the map and its sums take {format_bytes(self._map_bytes)}"
        )
        remedy += "; huge log-sum-exps take more, so hide keys by a mask and not by a bias" * self.has_rest
        return remedy + "; an `lse` that you give does not count" * self.computes_lse

    @property
    def _map_bytes(self) -> int:
        n_bytes = _SUM_BYTES + DTYPES[self.problem.accumulator_dtype].itemsize
        return self.problem.n_batch_heads * self.rows.n_bins * self.columns.n_bins * n_bytes

    def _most_sums(self, n_queries: int, n_keys: int) -> int:
        """Return the most sums of one head that so many tokens of a task add to."""
        return self.rows.most_of(n_queries, self.n_runs) * self.columns.most_of(n_keys, self.n_runs)

    @property
    def _table_seconds(self) -> float:
        """Time to find out which keys the rows see, for the compiled loops. It is spent in Python."""
        p, sizes = self.problem, self.sizes
        if p.mask.hides_nothing:
            return 0.0
        n_rows = numba_table_bytes(CallShape.of(p, self.grain, sizes), self.grain.block_bytes) / SPAN_BYTES
        return self.n_tasks * sizes.query_rows / n_rows * _TABLE_SECONDS

    @property
    def _is_array_code(self) -> bool:
        return self.setting.kernel != "numba"

    def _scratch_bytes(self, call: CallShape) -> int:
        """Bound the scratch memory of a thread. The compiled kernel may pass a call on to array code."""
        block_bytes = self.grain.block_bytes
        if self._is_array_code:
            return self._array_bytes(call, block_bytes)
        compiled = map_bytes(call, block_bytes, self.setting.changes_scores)
        return max(compiled, self._array_bytes(call, second_pass_careful_bytes(block_bytes)))

    def _array_bytes(self, call: CallShape, block_bytes: int) -> int:
        """Bound the blocks of one head, or of a stack."""
        a, D = call.itemsize, call.width
        rows, columns = blockwise_block(block_bytes)
        rows, columns = min(rows, call.n_queries), min(columns, call.n_keys)
        together = min(most_together(block_bytes), call.n_heads * max(call.n_queries, D) * max(call.n_keys, D))
        pairs = max(rows * columns, min(together, call.n_heads * call.n_queries * call.n_keys))
        tokens = max((rows + columns) * D, min(2 * together, call.n_heads * (call.n_queries + call.n_keys) * D))
        n_rows = max(call.n_queries, min(together, call.n_heads * call.n_queries))
        widest = min(map_block(1, D, block_bytes)[1], call.n_keys)
        if self.grain.stack is not None:
            n = min(self.grain.stack, call.n_heads)
            pairs, n_rows = n * min(pairs, rows * widest), n * call.n_queries
            tokens = (n * rows + max(n // max(call.shared, 1), 1) * widest) * D
        n_bytes = ((_BLOCKS + _CHANGES * self.setting.changes_scores) * pairs + 4 * tokens) * a
        n_bytes += 3 * n_rows * a  # copies of lse
        n_bytes += 4 * BINS_AT_ONCE * max(rows, widest) * a
        return n_bytes + mask_bytes(call, rows) + _MASK_BLOCKS * pairs * call.is_masked
