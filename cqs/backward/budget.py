"""What the backward pass needs of memory and time, however it is cut. No tasks are created."""

from dataclasses import dataclass, replace
from math import prod

from cqs.backward.candidate import GradientCandidate
from cqs.backward.units import ENOUGH_HEADS, Sharing
from cqs.problem import DTYPES
from cqs.schedule.block_sizes import (
    BACKWARD_LANES,
    BACKWARD_TABLES,
    MERGE_BLOCK,
    SPAN_BYTES,
    backward_table_bytes,
    second_pass_careful_bytes,
    shared_table_bytes,
)
from cqs.schedule.call_shape import CallShape
from cqs.schedule.lean import holds_copies
from cqs.schedule.scratch import UNIT_BYTES, backward_bytes, mask_bytes
from cqs.schedule.spreading import most_key_parts
from cqs.schedule.stacks import BlockSizes
from cqs.second_pass.lse_rounding import BYTES_PER_ROW
from cqs.units import format_bytes

__all__ = ["BackwardCandidate"]

_BLOCKS, _CHANGES = 4, 5  # blocks of scores that array code holds, and how many more if scores are changed
_SLOPES = 6  # and how many more if PyTorch differentiates the changes
_HEAD_BYTES, _ENTRY_BYTES = 200, 300  # in tables, for a head, and for the arrays of a batch entry and chunk
_TABLE_SECONDS = 3e-4  # to make a table of the compiled loops
_SMALL_SUMS = 128 << 20  # bytes, of all threads; saving them is not worth the time of more tasks
_LEAST_CUT_BYTES = 64 << 20  # of the sums of keys that are cut into parts
_PART_BYTES, _HEAD_PART_BYTES = 8 << 20, 2 << 20  # of those of a part: best for all heads, and least for each
_PARTS_A_THREAD = 8
_MASK_BLOCKS = 4  # boolean blocks, one byte per pair, that say what is hidden


@dataclass(frozen=True, slots=True)
class BackwardCandidate(GradientCandidate):
    """One way to run the backward pass of a problem. See `GradientCandidate` for the other parameters.

    Parameters
    ----------
    has_rest : bool
        Whether rounding errors of the log-sum-exps are recovered and used.
    heads_differ : bool
        Whether the heads of a batch entry have their own mask or scores.
    """

    has_rest: bool = False
    heads_differ: bool = False

    def projected_bytes(self) -> int:
        """Return an upper bound of the peak memory: the gradients, tasks in flight, and results that wait."""
        p, sizes = self.problem, self.sizes
        call, a = CallShape.of(p, self.grain, sizes), DTYPES[p.accumulator_dtype].itemsize
        n_kv = call.batch * call.kv_heads
        keys = sizes.key_tokens * n_kv * (p.width + p.value_width)  # numbers in the keys and values of a task
        rows = sizes.bundle_rows * call.n_heads  # queries of a bundle, over all heads
        of_bias, beside = self._bias_numbers(call, sizes)
        # the result of a single task takes the place of the sums, unless keys that no query sees are left out
        is_whole = self.n_tasks <= 1 and (self.strategy == "cqs" or p.mask.hides_nothing)
        is_here = self._is_compiled and not self.setting.executor_workers  # see `GradientAdder._sum`
        is_adopted = is_whole and is_here and self.setting.output == "new" and self.grain.kv_heads is None
        of_keys = sizes.key_tokens * n_kv * self._key_width
        result = 0 if is_adopted else (of_keys + sizes.query_rows * call.n_heads * p.width) * a
        result += 0 if is_whole and self.bias is not None and self.bias.has_new_sums else of_bias * a
        read = keys * p.itemsize + rows * (p.width + 2 * p.value_width) * a if self.is_staged else 0
        task, whole = read + self._of_rows_and_heads(call, rows), self.gradient_bytes
        task += shared_table_bytes(p.mask, call, self.grain.block_bytes) if self._is_compiled else 0
        if self.has_rest:  # gradients of the output are copied to be scaled
            task, n_rows = task + rows * p.value_width * a, prod(p.lse_shape)
            # first a call of attention with three results for each row, and then the gradients beside a `Corrected`
            whole = max((BYTES_PER_ROW + 3 * a) * n_rows, whole + 2 * a * n_rows)
        return whole + self._bytes_of_run(sizes, result, task, self._scratch_bytes(call) + beside * a)

    @property
    def gradient_bytes(self) -> int:
        """Bytes of new gradients: in the dtype of the inputs, with the sums of some heads if those are wider."""
        return self._sums_bytes(of_inputs=self.setting.output == "new")

    def seconds(self, flops: float) -> float:
        """Predict the run time on a typical machine, given the operations of attention. Only for comparisons."""
        of_a_query = 2 * self.problem.value_width  # the output and its gradient
        return self._seconds_of_run(flops, self._moved_bytes, of_a_query) + self._table_seconds

    @property
    def relative_work(self) -> float:
        """Three matrix products, and one each for dk and dv, where attention has two."""
        return 1.5 + self._key_width / max(self.problem.width + self.problem.value_width, 1)

    @property
    def _key_width(self) -> int:
        """Numbers in the gradients of a key and its value."""
        return sum(self.wanted.widths(self.problem))

    @property
    def call_parts(self) -> int:
        """Number of threads that can compute the key heads of a task at the same time; see `per_head`."""
        p, mask = self.problem, self.problem.mask
        if self.bias is not None or self._is_array_code or (self.heads_differ and not mask.is_shared):
            return self._head_parts
        call = CallShape.of(p, self.grain, self.sizes)
        call = call if mask.is_shared else replace(call, batch=1)
        of_few_heads = -(-ENOUGH_HEADS // max(call.batch * call.kv_heads, 1))
        # each thread has sums for all keys; if those outweigh the queries, more tasks take less memory
        most = max(of_few_heads, call.shared * p.n_queries // max(p.n_keys, 1))
        return self._head_parts * min(Sharing.of(call, mask).threads, most)

    @property
    def _of_both(self) -> int:
        """Bytes of dk and dv of a head. They decide about cuts even for one alone, or that could take more memory."""
        p = self.problem
        return p.n_keys * (p.width + p.value_width) * DTYPES[p.accumulator_dtype].itemsize

    @property
    def is_lean_alone(self) -> bool:
        """Whether the sums of a single task become the gradients, and those of its threads are small."""
        p, threads = self.problem, self.setting.threads
        n_bytes = threads * self._of_both * any(self.wanted)
        are_many = self._is_compiled and threads >= prod(p.batch) * p.n_kv_heads and n_bytes > _SMALL_SUMS
        return self.setting.output == "new" and not (self.is_staged or are_many)

    @property
    def key_parts(self) -> int:
        """So many that only a small share is held at a time. Else tasks and threads would each hold dk and dv again.

        Keys are not cut for a sparse mask, which would be analysed again for each part, nor for a `score_mod`, whose
        captured tensors get whole gradients in each task.
        """
        p, n_heads = self.problem, prod(self.problem.batch) * self.problem.n_kv_heads
        if n_heads * self._of_both < _LEAST_CUT_BYTES or self.setting.differentiates_scores:
            return 1
        of_a_head = self._of_both if self.is_staged else self._of_both * self._key_width // (p.width + p.value_width)
        wanted = max(n_heads * of_a_head // _PART_BYTES, _PARTS_A_THREAD * self.setting.threads)
        n_parts = min(wanted, of_a_head // _HEAD_PART_BYTES, most_key_parts(p))
        return n_parts if n_parts > 1 and 2 * p.most_flops > p.flops_without_mask else 1

    @property
    def copied_bytes(self) -> int:
        """The sums of a task and what it reads, unless such sums can be returned as they are."""
        p = self.problem
        if not (self.is_staged or holds_copies(p, self.setting)):
            return 0
        rows, keys = self.sizes.query_rows, self.sizes.key_tokens
        sums = self.wanted.n_numbers(p, rows, keys) * DTYPES[p.accumulator_dtype].itemsize
        return sums + p.input_bytes(rows, keys) * self.is_staged

    @property
    def remedy(self) -> str:
        """What to do if this candidate needs the least memory, and still too much."""
        remedy = "raise it"
        if self.gradient_bytes:
            remedy += f": the gradients themselves take {format_bytes(self.gradient_bytes)}"
        if self.setting.output == "new" and all(self.wanted):
            remedy += "; `cqs.attention_backward` does not count arrays given as `into` (not on GPUs)"
        elif self.setting.output != "new" and self.gradient_bytes:
            remedy += "; give `into` a fourth array, for the gradient of the bias"
        return remedy + "; huge log-sum-exps take more, so hide keys by a mask and not by a bias" * self.has_rest

    def _of_rows_and_heads(self, call: CallShape, n_rows: int) -> int:
        """Bound the bytes that a call needs for its rows, over all heads, and for tables of its heads and entries."""
        products = n_rows * call.value_width  # that delta sums up; NumPy multiplies some rows at a time
        numbers = min(products, max(MERGE_BLOCK, call.value_width)) if self._is_compiled else 4 * products
        numbers += n_rows * (call.width + call.value_width) * call.is_bundled  # joined rows
        if call.batch > 1 and self._is_by_entry:  # dq of the entries that are being computed
            threads = max(self.setting.threads, self.setting.in_flight)
            numbers += n_rows * call.width * min(threads, call.batch) // call.batch
        tables = _HEAD_BYTES * call.n_heads + _ENTRY_BYTES * call.batch * (1 + min(call.n_chunks, call.n_keys))
        return (numbers + 6 * n_rows) * call.itemsize + tables

    def _scratch_bytes(self, call: CallShape) -> int:
        """Bound the scratch memory of a thread: blocks of scores for array code, and buffers for compiled loops."""
        block_bytes = self.grain.block_bytes
        block_bytes = block_bytes if self._is_array_code else second_pass_careful_bytes(block_bytes)
        block = BlockSizes.of(call, block_bytes, self.grain.stack if self._is_array_code else 1)
        width = call.width + call.value_width
        blocks = _BLOCKS + _CHANGES * self.setting.changes_scores + _SLOPES * self.setting.differentiates_scores
        array = (blocks * block.pairs + (4 * block.rows + 6 * block.columns) * width) * call.itemsize
        copies = 3 if self._is_array_code or self.heads_differ or self.bias is not None else 1
        array += copies * block.queries * call.width * call.itemsize  # dq of a stack
        height = max(block.height, min(BACKWARD_LANES, call.n_queries) * self._is_compiled)
        mask = mask_bytes(call, height) + _MASK_BLOCKS * block.pairs * call.is_masked
        if not self._is_compiled:
            return array + mask
        table = backward_table_bytes(self.problem.mask, call.n_queries * call.n_keys, self.grain.block_bytes)
        tables = BACKWARD_TABLES * table + 2 * call.n_keys * call.is_evaluated + UNIT_BYTES * call.n_added_blocks
        loops = backward_bytes(
            call.n_keys, call.width, call.value_width, call.itemsize, self.wanted.widths(self.problem)
        )
        return array + mask + tables + loops

    @property
    def _table_seconds(self) -> float:
        """Time to find out which keys the rows see. It is spent in Python, at worst for each head."""
        p, block_bytes = self.problem, self.grain.block_bytes
        if not self._is_compiled or p.mask.hides_nothing:
            return 0.0
        n_bytes = backward_table_bytes(p.mask, p.n_queries * p.n_keys, block_bytes)
        n_rows = max(n_bytes // SPAN_BYTES, BACKWARD_LANES)  # of a table
        return p.n_batch_heads * (p.n_queries // n_rows) * _TABLE_SECONDS

    @property
    def _is_by_entry(self) -> bool:
        """Whether each batch entry may need a kernel call of its own."""
        return self.setting.changes_scores or not self.problem.mask.is_shared

    @property
    def _is_array_code(self) -> bool:
        return self.setting.differentiates_scores or not self._is_compiled

    @property
    def _is_compiled(self) -> bool:
        return self.setting.kernel == "numba"
