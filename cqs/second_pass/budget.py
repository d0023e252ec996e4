"""How to cut a second pass over the weights, for gradients or a map, so that it fits a budget. No tasks are made."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import product
from operator import itemgetter
from typing import TypeVar

from cqs.call import check_memory
from cqs.errors import BudgetError
from cqs.masks.algebra import outline_of
from cqs.problem import AttentionProblem
from cqs.quorum import CyclicQuorumSet
from cqs.schedule import Grain, Plan, Scheduler, Setting
from cqs.schedule.budget import (
    MOST_WORKERS,
    HeadChoice,
    cover_size,
    head_choices,
    settings_within,
    worker_choices,
)
from cqs.schedule.chunks import read_of_chunks
from cqs.schedule.cost import Rates, decoding_seconds
from cqs.schedule.local import LocalCut, Reach, local_choices
from cqs.schedule.memory import objects_bytes
from cqs.schedule.plan_cache import cached_plan
from cqs.schedule.settings import n_head_blocks
from cqs.schedule.sizes import TaskSizes, bounded_sizes
from cqs.schedule.teams import stages, tasks_in_flight
from cqs.schedule.traffic import estimated_reads
from cqs.sources import Input, InputSource, cached_bytes
from cqs.sources.source import chunk_of
from cqs.units import format_bytes, format_bytes_up, parse_bytes, plural

__all__ = ["PassCandidate", "budget_beside", "fastest_within", "plan_without_budget"]

# bytes of a block of scores -> run time of array code, and the share of it in which other threads cannot run Python
_BLOCKS = {2 << 20: (1.0, 0.0), 512 << 10: (1.05, 0.1), 64 << 10: (1.7, 0.8)}
_BASE_BYTES = 1_500_000  # threads, events, mask classification and other costs that do not grow
# Limits for groups of queries under a local mask, if there is no budget
_LEAST_ROWS, _CALL_NUMBERS = 1 << 12, 1 << 19  # of a group; in the queries and outputs of its kernel calls
_LEAST_CHUNKS = 4  # of a file in a group, since those at its ends are read twice
_LEAST_TURNS = 4  # groups for each task that runs at a time; fewer would save no memory
_MOST_SLOWDOWN = 1.15  # by uneven work
_ASPECTS = 1.3, 4  # most keys of a task for each query, if it is cut by what the mask leaves
_TEAMS = 1, 4  # sizes that any pass can use, and the compiled gradients of one head
_MOST_TRIED = 300  # numbers of workers; if there are more, only some are tried
_FLOPS, _BYTES = 5e10, 2e9  # typical FLOP/s of a thread, and bytes/s
_TASK_SECONDS, _CALL_SECONDS, _TILE_SECONDS = 2e-4, 6e-4, 2e-5  # of Python, on one thread at a time
_TEAM_SECONDS = 1e-3  # in which the threads that share a kernel call wait for each other


@dataclass(frozen=True, slots=True)
class PassCandidate(ABC):
    """One way to run a second pass. A subclass says what its pass needs.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of the first pass.
    strategy : {"cqs", "tiles"}
        How the score matrix is cut.
    workers : int
        W.
    grain, setting : Grain, Setting
        See `Plan`.
    is_staged : bool
        Whether inputs are read into memory.
    local : LocalCut, optional
        The tasks, if they are cut by what the mask leaves.
    """

    problem: AttentionProblem
    strategy: str
    workers: int
    grain: Grain
    setting: Setting
    is_staged: bool
    local: LocalCut | None = field(default=None, kw_only=True)

    @abstractmethod
    def projected_bytes(self) -> int:
        """Return an upper bound of the peak memory."""

    @abstractmethod
    def seconds(self, flops: float) -> float:
        """Predict the run time on a typical machine, given the operations of attention. Only for comparisons."""

    @property
    @abstractmethod
    def remedy(self) -> str:
        """What to do if this candidate needs the least memory, and still too much."""

    @property
    @abstractmethod
    def call_parts(self) -> int:
        """Number of parts of a kernel call that threads can share, at least 1."""

    @property
    def is_lean_alone(self) -> bool:
        """Whether a single task would hold little beside what the pass returns."""
        return not self.is_staged

    def plan(self) -> Plan:
        """Return the plan."""
        base = CyclicQuorumSet(self.workers).base if self.strategy == "cqs" else None
        setting = replace(self.setting, call_parts=self.call_parts)
        if self.local is not None:
            return self.local.plan(self.grain, setting)
        return Plan(self.problem, self.strategy, self.workers, base, self.grain, setting)

    @property
    def n_tasks(self) -> int:
        """Number of tasks."""
        return self.workers * n_head_blocks(self.problem, self.grain)

    @property
    def n_groups(self) -> int:
        """Most runs of consecutive queries, or keys, that a task has."""
        if self.local is not None:
            return self.local.sizes.key_groups
        return cover_size(self.workers) if self.strategy == "cqs" else 1

    @property
    def sizes(self) -> TaskSizes:
        """Upper bounds of the sizes of the tasks."""
        if self.local is not None:
            return self.local.sizes
        return bounded_sizes(self.problem, self.strategy, self.workers, self.n_groups, self.grain, self.setting)

    def _bytes_of_run(self, sizes: TaskSizes, result: int, task: int, thread: int) -> int:
        """Return the bytes of a run, given those of a result, the others of a task, and those of a thread."""
        setting, in_flight = self.setting, min(self.setting.in_flight, self.n_tasks)
        waiting = result * in_flight if in_flight > 1 else 0
        n_bytes = in_flight * (result + task + setting.read_bytes) + waiting + setting.cached_bytes
        n_bytes += max(setting.threads, setting.in_flight) * thread
        return n_bytes + _BASE_BYTES + objects_bytes(setting, in_flight, sizes)

    @property
    def _task_times(self) -> float:
        """The time of the run, in units of the time that a task takes on one thread."""
        setting, parts = self.setting, self.call_parts
        if setting.executor_workers:
            return -(-self.n_tasks // min(setting.in_flight, setting.executor_workers))
        in_turn = stages(self.n_tasks, setting.threads, setting.in_flight, parts)
        return sum(n // at_once * -(-parts // (setting.threads // at_once)) for n, at_once in in_turn) / parts

    @property
    def _is_array_code(self) -> bool:
        return True

    @property
    def _at_once(self) -> int:
        return max(min(self.setting.in_flight, self.n_tasks), 1)

    @property
    def _imbalance(self) -> float:
        """Estimated time of the tasks relative to equally heavy ones."""
        if self.local is not None:
            return self.local.slowdown(self._at_once)
        if self.strategy == "cqs" or self.workers == 1 or outline_of(self.problem.mask).hides_nothing:
            return 1.0
        return 1 + (self._at_once - 1) / max(self.n_tasks, 1)  # the last rectangles may have twice the mean work

    @property
    def _python_seconds(self) -> float:
        """Time of a task beside its arithmetic. That of a quorum has a kernel call for each group, and W tiles."""
        is_in_team = self.setting.threads > self._at_once and self.call_parts > 1
        of_a_call = _CALL_SECONDS + is_in_team * _TEAM_SECONDS / self._at_once  # teams wait at the same time
        n_calls, n_tiles = (self.n_groups, self.workers) if self.strategy == "cqs" else (1, self.n_groups)
        return _TASK_SECONDS + n_calls * of_a_call + n_tiles * _TILE_SECONDS

    def _seconds_of_run(self, flops: float, moved: float, more_width: int = 0) -> float:
        """Return the time for some operations and bytes. A query on disk may come with `more_width` other numbers."""
        p, grain, setting, n_tasks = self.problem, self.grain, self.setting, max(self.n_tasks, 1)
        task_times = self._task_times * self._imbalance
        if self._is_array_code:
            slowdown, serial = _BLOCKS[grain.block_bytes]
            task_times = slowdown * max(task_times, 0 if setting.executor_workers else serial * n_tasks)
        seconds = flops / n_tasks / _FLOPS * task_times + n_tasks * self._python_seconds + moved / _BYTES
        if not setting.chunks:
            return seconds
        reads = (
            self.local.reads
            if self.local
            else estimated_reads(p, self.strategy, self.workers, self.n_groups, grain, setting)
        )
        n_bytes = read_of_chunks(p, grain, reads, setting, more_width)
        return seconds + decoding_seconds(n_bytes, reads.slices * n_head_blocks(p, grain), Rates.typical(setting))


C = TypeVar("C", bound=PassCandidate)


def fastest_within(
    make: Callable[..., C], problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input]
) -> C:
    """Return the candidate with the lowest predicted run time among those that fit the budget.

    Parameters
    ----------
    make : function
        Function that returns a candidate, given the fields of `PassCandidate`.
    problem : AttentionProblem
        Problem of the first pass.
    scheduler : Scheduler
        Scheduler with a memory budget. Its strategy, workers and setting restrict the candidates.
    inputs : mapping of str to Input
        Inputs that are read, by the names of the arguments.

    Raises
    ------
    OptionError
        If the strategy does not fit the problem or the budget.
    BudgetError
        If no candidate fits. The message gives the smallest budget that works. Also if the best one reads more from
        disk than the machine holds.
    """
    memory, is_staged = parse_bytes("memory", scheduler.memory), any(x.is_staged for x in inputs.values())
    families = partial(_families, partial(make, problem, is_staged=is_staged), problem, scheduler, inputs)

    def worth_a_try(candidates: Iterator[C]) -> Iterator[C]:
        """Yield the one with the fewest workers that fits, and the first that also has a task for each in flight."""
        first = next((c for c in candidates if c.projected_bytes() <= memory), None)
        if first is None:
            return
        yield first
        if first.n_tasks < first.setting.in_flight:
            larger = next((c for c in candidates if c.n_tasks >= c.setting.in_flight), None)
            if larger is not None and larger.projected_bytes() <= memory:
                yield larger

    fitting = [candidate for family in families() for candidate in worth_a_try(family)]
    if fitting:
        flops = problem.most_flops
        best = min(fitting, key=lambda candidate: candidate.seconds(flops))
        if is_staged and not best.setting.executor_workers:
            check_memory(problem, memory, best.projected_bytes)
        return best
    least_bytes, least = min(((c.projected_bytes(), c) for family in families() for c in family), key=itemgetter(0))
    rule = f"be at least {format_bytes_up(least_bytes)} ({least.strategy}, {plural(least.workers, 'task')})"
    raise BudgetError.of("memory", rule, format_bytes(memory), least.remedy)


def plan_without_budget(
    make: Callable[..., PassCandidate], problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input]
) -> Plan:
    """Return the plan of attention itself, or groups of queries if they suit a long sequence under a local mask.

    Raise a `BudgetError` if it reads more from disk than the machine holds.
    """
    is_staged = inputs["q"].is_staged or inputs["k"].is_staged
    alone = make(problem, "tiles", 1, Grain(), scheduler.setting, is_staged)
    scheduler = replace(scheduler, setting=replace(scheduler.setting, call_parts=alone.call_parts))
    plan, local = cached_plan(scheduler, problem), None
    if plan.setting.executor_workers:
        return plan
    if scheduler.workers is None and scheduler.strategy == "auto" and (len(plan) > 1 or not alone.is_lean_alone):
        plan, local = _local_plan(problem, scheduler, inputs) or (plan, None)
    if is_staged:
        chosen = make(problem, plan.strategy, plan.workers, plan.grain, plan.setting, is_staged, local=local)
        check_memory(problem, None, chosen.projected_bytes)
    return plan


def _local_plan(
    problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input]
) -> tuple[Plan, LocalCut] | None:
    """Return a plan that cuts only the queries, if its tasks hold little and keep all threads busy."""
    setting = scheduler.setting
    n_heads = problem.n_batch_heads if problem.mask.is_shared and not setting.changes_scores else 1  # of a kernel call
    for_a_call = _CALL_NUMBERS // max(n_heads * (problem.width + problem.value_width), 1)
    for_chunks = (_LEAST_CHUNKS * chunk[-1] for chunk in map(chunk_of, inputs.values()) if chunk)
    local = LocalCut.finest(problem, least_rows=max(_LEAST_ROWS, for_a_call, *for_chunks))
    if local is None:
        return None
    if setting.in_flight == setting.threads:
        setting = replace(setting, in_flight=tasks_in_flight(problem, local.n_tasks, local.sizes, Grain(), setting))
    plan = local.plan(Grain(), setting)
    if len(plan) < _LEAST_TURNS * plan.setting.in_flight:
        return None
    if local.slowdown(plan.setting.in_flight) <= _MOST_SLOWDOWN:
        return plan, local
    can_share = setting.call_parts >= setting.threads
    return (replace(plan, setting=replace(plan.setting, in_flight=1)), local) if can_share else None


@contextmanager
def budget_beside(memory: int | str | None, held: int, purpose: str) -> Iterator[int | None]:
    """Yield what a budget leaves for a call of attention before the pass. Its error is about the whole budget."""
    n_bytes = None if memory is None else parse_bytes("memory", memory)
    try:
        yield None if n_bytes is None else n_bytes - held
    except BudgetError as error:
        if n_bytes is None or error.least_bytes is None:
            raise
        rule = f"be at least {format_bytes_up(error.least_bytes + held)} {purpose}"
        raise BudgetError.of("memory", rule, format_bytes(n_bytes), "raise it") from None


def _families(
    make: Callable[..., C], problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input]
) -> Iterator[Iterator[C]]:
    """Yield families of candidates that differ only in their numbers of workers, which increase."""
    reach_of = cache(partial(Reach.of, problem))

    @cache
    def cut_into(n_groups: int, aspect: float) -> LocalCut:
        reach = reach_of(n_groups)
        assert reach is not None
        return LocalCut(reach, int(aspect * problem.n_queries / n_groups))

    def for_any_mask(strategy: str, grain: Grain, setting: Setting) -> Iterator[C]:
        for W in _workers_to_try(problem, strategy) if scheduler.workers is None else [scheduler.workers]:
            yield make(strategy, W, grain, setting)

    def by_reach(aspect: float, grain: Grain, setting: Setting) -> Iterator[C]:
        for local in (cut_into(n_groups, aspect) for n_groups in local_choices(problem)):
            yield make("tiles", local.n_tasks, grain, setting, local=local)

    for strategy, setting, heads, block_bytes in _ways(problem, scheduler, inputs):
        grain = Grain(heads.kv_heads, block_bytes=block_bytes, entries=heads.entries)
        yield for_any_mask(strategy, grain, setting)
        if strategy == "tiles" and scheduler.workers is None and not outline_of(problem.mask).hides_nothing:
            yield from (by_reach(aspect, grain, setting) for aspect in _ASPECTS)


def _workers_to_try(problem: AttentionProblem, strategy: str) -> Sequence[int]:
    if strategy == "cqs":
        counts = worker_choices(problem, strategy)
    else:  # nearly square tiles, so the keys are cut even if there is a single query
        counts = range(1, min(max(problem.n_queries, problem.n_keys, 1), MOST_WORKERS) + 1)
    if len(counts) <= _MOST_TRIED:
        return counts
    return [counts[i] for i in sorted({int(1.3**n) - 1 for n in range(64)}) if i < len(counts)]


def _ways(
    problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input]
) -> Iterator[tuple[str, Setting, HeadChoice, int]]:
    """Yield everything that candidates differ in, except the number of workers."""
    read, source = inputs.values(), InputSource(inputs["q"], inputs["k"], inputs.get("v", inputs["k"]))
    setting = replace(
        scheduler.setting, read_bytes=max(x.read_bytes for x in read), cached_bytes=cached_bytes(read),
        query_chunk=source.query_chunk, key_chunk=source.key_chunk,
        memory=parse_bytes("memory", scheduler.memory),  # by which engines know that they must not run more tasks
    )  # fmt: skip
    one_by_one = replace(setting, in_flight=1) if setting.threads > 1 else setting  # one task at a time
    in_teams = [replace(setting, in_flight=setting.threads >> i) for i in range(setting.threads.bit_length() - 1)]
    for strategy in scheduler.strategies_for(problem):
        fewer = [choice for choice in settings_within(problem, strategy, one_by_one) if not choice.is_spilled]
        # if not all threads fit, those that do may still be too many for one task
        apart = [replace(x, in_flight=x.threads // n) for x in fewer[1:] for n in _TEAMS if x.threads > n]
        yield from product([strategy], [*in_teams, *fewer, *apart], head_choices(problem, setting), _BLOCKS)
