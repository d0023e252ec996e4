"""Choosing how to cut the backward pass so that it fits a memory budget. No tasks are created."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from math import isqrt, prod
from operator import itemgetter

from cqs.backward.bias import BiasShape
from cqs.errors import BudgetError
from cqs.lse_rounding import BYTES_PER_ROW
from cqs.problem import DTYPES, AttentionProblem
from cqs.quorum import CyclicQuorumSet
from cqs.schedule import Grain, Plan, Scheduler, Setting
from cqs.schedule.budget import HeadChoice, cover_size, format_bytes_up, head_choices, settings_within, worker_choices
from cqs.schedule.call_shape import CallShape
from cqs.schedule.chunks import read_of_chunks
from cqs.schedule.cost import Rates, decoding_seconds
from cqs.schedule.memory import objects_bytes
from cqs.schedule.scratch import BACKWARD_SHARES, MERGE_BLOCK, backward_bytes, blockwise_block, mask_bytes
from cqs.schedule.settings import n_head_blocks
from cqs.schedule.sizes import bounded_sizes
from cqs.schedule.traffic import estimated_reads
from cqs.sources import Input, InputSource, cached_bytes
from cqs.units import format_bytes, parse_bytes, plural

__all__ = ["BackwardCandidate", "plan_within"]

_SLOW = {2 << 20: 1.0, 512 << 10: 1.05, 64 << 10: 1.4}  # bytes of a block of scores -> relative run time of array code
_BLOCKS, _CHANGES = 4, 5  # blocks of scores that array code holds, and how many more if scores are changed
_SLOPES = 6  # and how many more if PyTorch differentiates the changes
_BASE_BYTES = 1_500_000  # threads, events, mask classification and other costs that do not grow
_MOST_TRIED = 300  # numbers of workers; if there are more, only some are tried
_FLOPS, _BYTES, _TASK_SECONDS = 5e10, 2e9, 1e-3  # typical FLOP/s, bytes/s and s/task of a thread
_HEAD_BYTES, _ENTRY_BYTES = 200, 300  # in tables, for a head, and for the arrays of a batch entry and chunk
_MASK_BLOCKS = 4  # boolean blocks, one byte per pair, that say what is hidden


@dataclass(frozen=True, slots=True)
class BackwardCandidate:
    """One way to run the backward pass of a problem.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of the forward pass.
    strategy : {"cqs", "tiles"}
        How the score matrix is cut.
    workers : int
        W.
    grain, setting : Grain, Setting
        See `Plan`.
    is_staged : bool
        Whether inputs are read into memory.
    bias : BiasShape, optional
        Shape of the bias, if its gradient is requested.
    has_rest : bool
        Whether rounding errors of the log-sum-exps are recovered and used.
    """

    problem: AttentionProblem
    strategy: str
    workers: int
    grain: Grain
    setting: Setting
    is_staged: bool
    bias: BiasShape | None = None
    has_rest: bool = False

    def plan(self) -> Plan:
        """Return the plan."""
        base = CyclicQuorumSet(self.workers).base if self.strategy == "cqs" else None
        return Plan(self.problem, self.strategy, self.workers, base, self.grain, self.setting)

    def projected_bytes(self) -> int:
        """Return an upper bound of the peak memory: the gradients, tasks in flight, and results that wait."""
        p, setting, grain = self.problem, self.setting, self.grain
        size = cover_size(self.workers) if self.strategy == "cqs" else 0
        sizes = bounded_sizes(p, self.strategy, self.workers, size, grain, setting)
        call, a = CallShape.of(p, grain, sizes), DTYPES[p.accumulator_dtype].itemsize
        n_kv, in_flight = call.batch * call.kv_heads, min(setting.in_flight, self.n_tasks)
        keys = sizes.key_tokens * n_kv * (p.width + p.value_width)  # numbers in the keys and values of a task
        rows = sizes.bundle_rows * call.n_heads  # queries of a bundle, over all heads
        result = (keys + sizes.query_rows * call.n_heads * p.width) * a
        beside = 0
        if self.bias is not None:
            strips = 2 * size * size if self.strategy == "cqs" else 1  # at most, as work is balanced
            of_task = call, strips, sizes.query_rows, sizes.key_tokens
            beside = self.bias.most_beside(*of_task) * a
            # the result of a single task becomes the gradient itself
            result += self.bias.most_of_task(*of_task) * a if self.n_tasks > 1 else 0
        read = keys * p.itemsize + rows * (p.width + 2 * p.value_width) * a if self.is_staged else 0
        shares = (BACKWARD_SHARES - 1) * keys * a if n_kv < BACKWARD_SHARES and call.is_shared else 0
        if call.batch > 1 and (setting.changes_scores or not p.mask.is_shared):
            # gradients of the entries that are computed at the same time
            n_entries = min(max(setting.threads, setting.in_flight), call.batch)
            shares = (BACKWARD_SHARES - 1) * keys * a if call.kv_heads < BACKWARD_SHARES else 0
            shares = (shares + rows * p.width * a) * n_entries // call.batch
        at_once = result + read + self._of_rows_and_heads(call, rows) + shares + setting.read_bytes
        waiting = result * in_flight if in_flight > 1 else 0
        scratch = max(setting.threads, setting.in_flight) * (self._scratch_bytes(call) + beside)
        objects = _BASE_BYTES + objects_bytes(setting, in_flight, sizes)
        if self.has_rest:  # gradients of the output are copied to be scaled
            objects += BYTES_PER_ROW * prod(p.lse_shape) + in_flight * rows * p.value_width * a
        return self.gradient_bytes + in_flight * at_once + waiting + scratch + objects + setting.cached_bytes

    @property
    def n_tasks(self) -> int:
        """Number of tasks."""
        return self.workers * n_head_blocks(self.problem, self.grain)

    @property
    def gradient_bytes(self) -> int:
        """Bytes of new gradients: the sums, and their copies in the dtype of the inputs if that is a different one."""
        p = self.problem
        a, n = DTYPES[p.accumulator_dtype].itemsize, sum(map(prod, p.input_shapes.values()))
        n_bytes = n * (a if p.itemsize == a else a + p.itemsize) if self.setting.output == "new" else 0
        if self.bias is not None:
            n_bytes += prod(self.bias.whole) * (a if self.bias.itemsize == a else a + self.bias.itemsize)
        return n_bytes

    def seconds(self, flops: float) -> float:
        """Predict the run time on a typical machine, given the operations of attention. Only for comparisons."""
        p, grain = self.problem, self.grain
        n_tasks, share = max(self.n_tasks, 1), cover_size(self.workers) if self.strategy == "cqs" else 1
        at_once = min(self.setting.in_flight if self.setting.in_flight > 1 else self.setting.threads, n_tasks * 4)
        flops *= 2.5 * (1 if self._is_compiled else _SLOW[grain.block_bytes])
        moved = 3 * share * sum(map(prod, p.input_shapes.values())) * 4
        return (
            flops / (_FLOPS * at_once) + n_tasks * _TASK_SECONDS / at_once + moved / _BYTES + self._decoding_seconds()
        )

    def _decoding_seconds(self) -> float:
        """Predict the time to read inputs that are stored in chunks. The output and its gradient count as q."""
        p, grain, setting = self.problem, self.grain, self.setting
        if not setting.chunks:
            return 0.0
        size = cover_size(self.workers) if self.strategy == "cqs" else 0
        reads = estimated_reads(p, self.strategy, self.workers, size, grain, setting)
        n_bytes = read_of_chunks(p, grain, reads, setting, more_width=2 * p.value_width)
        return decoding_seconds(n_bytes, reads.slices * n_head_blocks(p, grain), Rates.typical(setting))

    def _of_rows_and_heads(self, call: CallShape, n_rows: int) -> int:
        """Bound the bytes that a call needs for its rows, over all heads, and for tables of its heads and entries."""
        numbers = n_rows * (call.width + 5 * call.value_width)  # joined rows, and the products that delta sums up
        if self._is_compiled and self.workers == 1:  # nothing is joined, and NumPy multiplies some rows at a time
            numbers = min(numbers, 2 * max(MERGE_BLOCK, call.n_heads * call.value_width))
        tables = _HEAD_BYTES * call.n_heads + _ENTRY_BYTES * call.batch * (1 + min(call.n_chunks, call.n_keys))
        return (numbers + 6 * n_rows) * call.itemsize + tables

    def _scratch_bytes(self, call: CallShape) -> int:
        """Bound the scratch memory of a thread: blocks of scores for array code, and buffers for compiled loops."""
        rows, columns = blockwise_block(self.grain.block_bytes)
        rows, columns = min(rows, call.n_queries), min(columns, call.n_keys)
        width = call.width + call.value_width
        blocks = _BLOCKS + _CHANGES * self.setting.changes_scores + _SLOPES * self.setting.differentiates_scores
        array = (blocks * rows * columns + (4 * rows + 6 * columns) * width) * call.itemsize
        array += 3 * call.n_queries * call.width * call.itemsize  # gradients of one head's queries
        mask = mask_bytes(call, rows) + _MASK_BLOCKS * rows * columns * call.is_masked
        if not self._is_compiled:
            return array + mask
        tables = self.grain.block_bytes + 2 * call.n_keys * call.is_evaluated
        return array + mask + tables + backward_bytes(call.n_keys, call.width, call.value_width, call.itemsize)

    @property
    def _is_compiled(self) -> bool:
        return self.setting.kernel == "numba"


def plan_within(
    problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input], bias: BiasShape | None, has_rest: bool
) -> Plan:
    """Return the plan of the candidate with the lowest predicted run time among those that fit the budget.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of the forward pass.
    scheduler : Scheduler
        Scheduler with a memory budget. Its strategy, workers and setting restrict the candidates.
    inputs : mapping of str to Input
        Inputs that are read, by the names of the arguments.
    bias, has_rest
        See `BackwardCandidate`.

    Raises
    ------
    OptionError
        If the strategy does not fit the problem or the budget.
    BudgetError
        If no candidate fits. The message gives the smallest budget that works.
    """
    memory, workers = parse_bytes("memory", scheduler.memory), scheduler.workers
    families = list(_families(problem, scheduler, inputs, bias, has_rest))
    fitting = [candidate for family in families if (candidate := family.first_within(workers, memory)) is not None]
    if fitting:
        flops = problem.most_flops
        return min(fitting, key=lambda candidate: candidate.seconds(flops)).plan()
    candidates = (family.at(W) for family in families for W in family.choices(workers))
    least_bytes, least = min(((candidate.projected_bytes(), candidate) for candidate in candidates), key=itemgetter(0))
    rule = f"be at least {format_bytes_up(least_bytes)} ({least.strategy}, {plural(least.workers, 'task')})"
    remedy = "raise it"
    if least.gradient_bytes:
        remedy += f": the gradients themselves take {format_bytes(least.gradient_bytes)}"
    if least.setting.output == "new":
        remedy += "; `cqs.attention_backward` does not count arrays given as `into`"
    raise BudgetError.of("memory", rule, format_bytes(memory), remedy)


@dataclass(frozen=True, slots=True)
class _Family:
    """Candidates that differ only in the number of workers."""

    problem: AttentionProblem
    strategy: str
    heads: HeadChoice
    block_bytes: int
    setting: Setting
    is_staged: bool
    bias: BiasShape | None
    has_rest: bool

    def at(self, W: int) -> BackwardCandidate:
        """Return the candidate with W workers."""
        row_groups = None if self.strategy == "cqs" else max(isqrt(W), 1)
        grain = Grain(self.heads.kv_heads, row_groups, block_bytes=self.block_bytes, entries=self.heads.entries)
        return BackwardCandidate(
            self.problem, self.strategy, W, grain, self.setting, self.is_staged, self.bias, self.has_rest
        )

    def choices(self, workers: int | None) -> Sequence[int]:
        """Return the numbers of workers to try."""
        if workers is not None:
            return [workers]
        counts = worker_choices(self.problem, self.strategy)
        if len(counts) <= _MOST_TRIED:
            return counts
        return [counts[i] for i in sorted({int(1.3**n) - 1 for n in range(64)}) if i < len(counts)]

    def first_within(self, workers: int | None, memory: int) -> BackwardCandidate | None:
        """Return the candidate with the fewest workers that holds at most `memory` bytes, or None."""
        return next((c for c in map(self.at, self.choices(workers)) if c.projected_bytes() <= memory), None)


def _families(
    problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input], bias: BiasShape | None, has_rest: bool
) -> Iterator[_Family]:
    read, source = inputs.values(), InputSource(inputs["q"], inputs["k"], inputs["v"])
    is_staged = any(x.is_staged for x in read)
    setting = replace(
        scheduler.setting, read_bytes=max(x.read_bytes for x in read), cached_bytes=cached_bytes(read),
        query_chunk=source.query_chunk, key_chunk=source.key_chunk,
        memory=parse_bytes("memory", scheduler.memory),  # by which engines know that they must not run more tasks
    )  # fmt: skip
    one_by_one = replace(setting, in_flight=1) if setting.threads > 1 else setting  # one task at a time
    for strategy in scheduler.strategies_for(problem):
        fewer = [choice for choice in settings_within(problem, strategy, one_by_one) if not choice.is_spilled]
        settings = [setting, *fewer] if setting.threads > 1 else fewer
        for choice, heads, block_bytes in product(settings, head_choices(problem, setting), _SLOW):
            yield _Family(problem, strategy, heads, block_bytes, choice, is_staged, bias, has_rest)
