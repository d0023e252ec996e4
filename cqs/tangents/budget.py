"""What a pass for tangents needs of memory and time, however it is cut. No tasks are created."""

from dataclasses import dataclass
from math import prod

from cqs.backward.candidate import GradientCandidate
from cqs.problem import DTYPES
from cqs.schedule.call_shape import CallShape
from cqs.schedule.scratch import mask_bytes
from cqs.schedule.stacks import BlockSizes
from cqs.tangents.passes import OF_OUTPUT, Pass
from cqs.units import format_bytes

__all__ = ["TangentCandidate"]

_BLOCKS, _CHANGES = 6, 10  # blocks of scores that a thread holds, and how many more if scores are changed
_MASK_BLOCKS = 6  # boolean blocks, one byte per pair, that say what is hidden
_OF_A_ROW = 10  # numbers for each query beside those of its output, such as delta and the share of a sink


@dataclass(frozen=True, slots=True)
class TangentCandidate(GradientCandidate):
    """One way to compute tangents. See `GradientCandidate` for the other parameters.

    Parameters
    ----------
    kind : Pass
        Which tangents.
    """

    kind: Pass = OF_OUTPUT

    def projected_bytes(self) -> int:
        """Return an upper bound of the peak memory: the tangents, tasks in flight, and results that wait."""
        p, sizes = self.problem, self.sizes
        call, a = CallShape.of(p, self.grain, sizes), DTYPES[p.accumulator_dtype].itemsize
        result, beside = self._bias_numbers(call, sizes)
        result += sizes.query_rows * call.n_heads * self.kind.width(p)
        if self.kind.is_of_gradients:
            result += sizes.key_tokens * call.batch * call.kv_heads * sum(self.wanted.widths(p))
        return self.whole_bytes + self._bytes_of_run(sizes, result * a, 0, self._scratch_bytes(call) + beside * a)

    @property
    def whole_bytes(self) -> int:
        """Bytes of the tangents, of their rounded copies, and of what is computed for all queries at once."""
        p = self.problem
        a, n_rows = DTYPES[p.accumulator_dtype].itemsize, prod(p.lse_shape)
        n_bytes = n_rows * a * (self.kind.n_outputs * p.value_width + _OF_A_ROW)
        return n_bytes + self._sums_bytes(of_inputs=self.kind.is_of_gradients)

    def seconds(self, flops: float) -> float:
        """Predict the run time on a typical machine, given the operations of attention. Only for comparisons."""
        return self._seconds_of_run(flops, self._moved_bytes)

    @property
    def relative_work(self) -> float:
        """The matrix products of the pass, relative to the two of attention."""
        return self.kind.n_products / 2

    @property
    def call_parts(self) -> int:
        """Number of key heads of a task that are computed independently."""
        return self._head_parts

    @property
    def remedy(self) -> str:
        """What to do if this candidate needs the least memory, and still too much."""
        return f"raise it: the {self.kind.results} themselves take {format_bytes(self.whole_bytes)}"

    def _scratch_bytes(self, call: CallShape) -> int:
        """Bound the scratch memory of a thread: blocks of scores, their rows and keys, and the rows of one stack."""
        height, rows, columns, pairs, queries = BlockSizes.of(call, self.grain.block_bytes, self.grain.stack)
        width = call.width + call.value_width
        numbers = (_BLOCKS + _CHANGES * self.setting.changes_scores) * pairs + 10 * (rows + columns) * width
        numbers += queries * (2 * width + _OF_A_ROW) * (self.n_runs > 1)  # strips are joined
        return numbers * call.itemsize + mask_bytes(call, height) + _MASK_BLOCKS * pairs * call.is_masked
