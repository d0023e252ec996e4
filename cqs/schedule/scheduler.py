"""The Scheduler, which makes a Plan from a problem and the caller's settings."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import prod

from cqs.checks import whole_number
from cqs.errors import BudgetError, OptionError, QuorumError
from cqs.machine import available_cpus
from cqs.problem import AttentionProblem
from cqs.quorum import choose_workers, difference_cover, singer_moduli
from cqs.quorum.choice import MOST_MODULUS
from cqs.schedule.block_sizes import PANEL
from cqs.schedule.budget import (
    Candidate,
    best_within,
    cover_size,
    of_complete_rows,
    settings_within,
    too_small,
)
from cqs.schedule.call_shape import effort
from cqs.schedule.chunks import writes_of_chunk
from cqs.schedule.cut import Cut
from cqs.schedule.gathering import gap_for
from cqs.schedule.head_choices import HeadChoice
from cqs.schedule.lean import lean_plan
from cqs.schedule.plan import Plan
from cqs.schedule.resumable import finer_cut
from cqs.schedule.settings import DEVICE_BLOCK_BYTES, PLAIN_BLOCK_BYTES, Grain, Setting, n_head_blocks
from cqs.schedule.sizes import TaskSizes, bounded_sizes
from cqs.schedule.spreading import Spread, are_rows_better, head_grains, most_key_parts, spread
from cqs.schedule.teams import tasks_in_flight, with_enough_blocks
from cqs.units import format_bytes, format_bytes_up, parse_bytes

__all__ = ["STRATEGIES", "Scheduler", "default_workers"]

STRATEGIES = ("auto", "cqs", "tiles", "ring", "tree")
_FEW_WRITES = 2  # of a chunk of the output, as if one cut goes through each
_MANY_TASKS = 31  # number of tasks if each must be a small part of the work
_LONG_FLOPS = 10**13  # about a minute of work for a few CPUs
_TASK_FLOPS, _GPU_TASK_FLOPS = 500_000_000, 10**12  # least work of a task, a few milliseconds
_CALL_FLOPS = 40_000_000  # work that takes as long as the Python of a kernel call
_UNITS_A_CPU = 4  # least number of blocks of rows per CPU, to balance the load
_LEAST_GROUP = 256  # tokens; with smaller groups the overhead of a kernel call exceeds its computation


def default_workers(n_tokens: int, n_cpus: int | None = None) -> int:
    """Return the number of workers that gives every CPU a task of its own.

    This is the smallest W >= `n_cpus` that has a perfect cover (1, 3, 7, 13, 21, 31, ...), as these read the fewest
    tokens. It is smaller if groups would have fewer than 256 tokens. `cqs.attention` uses it when each task runs on one
    CPU of this machine, as with the kernel "blockwise".

    >>> default_workers(100_000, n_cpus=2), default_workers(100_000, n_cpus=16), default_workers(128, n_cpus=16)
    (3, 21, 1)
    """
    n_tokens = whole_number("n_tokens", n_tokens, 0, "it is the number of queries")
    n_cpus = (
        available_cpus() if n_cpus is None else whole_number("n_cpus", n_cpus, 1, "leave it out for this machine's")
    )
    n_workers = next(W for W in (1, 3, *singer_moduli(4 * n_cpus + 7)) if n_cpus <= W)
    return choose_workers(1, max(min(n_workers, n_tokens // _LEAST_GROUP), 1))


def _workers_of_few_queries(problem: AttentionProblem, n_cpus: int) -> int:
    """Return the number of tasks to cut the keys into if there are too few queries for all CPUs, and otherwise 1.

    An example is token-by-token generation after a long text, where the heads alone may not keep all CPUs busy.
    """
    kv_heads, rows = prod(problem.batch) * problem.n_kv_heads, problem.n_heads // problem.n_kv_heads * problem.n_queries
    if problem.n_queries == problem.n_keys or kv_heads * -(-rows // PANEL) >= _UNITS_A_CPU * n_cpus:
        return 1
    width = problem.width + problem.value_width
    return max(min(effort(kv_heads, rows, problem.n_keys, width) // _TASK_FLOPS, n_cpus), 1)


def _workers_of_few_parts(problem: AttentionProblem, setting: Setting) -> int:
    """Return the number of tasks that all threads need if only a few can share each, as in gradients of few heads."""
    parts = setting.call_parts or setting.threads
    n_teams = min(setting.threads // parts, _most_workers(problem))
    if n_teams <= 1:
        return 1
    flops = problem.most_flops // parts
    if problem.n_queries == problem.n_keys:  # the Python of W^1.5 kernel calls should take no longer than one task
        n_teams = min(n_teams, int((flops / _CALL_FLOPS) ** (1 / 2.5)))
    return max(min(n_teams, flops // _TASK_FLOPS), 1)


def _most_workers(problem: AttentionProblem) -> int:
    """Return the largest W that is worth its tasks: by groups of queries, or else by parts of many keys."""
    of_queries, of_keys = problem.n_queries // _LEAST_GROUP, most_key_parts(problem)
    return of_queries if of_keys <= of_queries else max(of_queries, min(of_keys, problem.most_flops // _TASK_FLOPS))


def _is_long(problem: AttentionProblem) -> bool:
    """Whether a problem takes a few CPUs a minute or more. The mask is only counted if it can change the answer."""
    return problem.flops_without_mask > _LONG_FLOPS and problem.most_flops > _LONG_FLOPS


@dataclass(frozen=True, slots=True)
class Scheduler:
    """Planner that chooses how to cut and run a problem. Invalid options are rejected before anything is allocated.

    Parameters
    ----------
    workers : int, optional
        Number of tasks, W. May exceed the number of tokens, as empty groups cost nothing. The default depends on how
        the tasks run:

        - 1 if the threads of this machine share each task, or up to one per CPU if there are too few queries to share,
          or too few heads in the backward pass;
        - `default_workers(T)` if each task runs on one CPU of this machine;
        - for an executor, the smallest that keeps its workers busy. With the strategy "auto", batch entries and heads
          are split first, so there may be more than W tasks;
        - at least 31 if the work takes minutes or results are saved, unless groups would have fewer than 256 tokens,
          or a job splits heads to follow the chunks of its output. A long job of few queries is cut by heads and keys.
          For GPUs under a budget, the tasks of all blocks of heads count;
        - 2 to 64 groups of queries instead, or blocks of heads, if that saves large copies; see `cqs.schedule.lean`;
        - the number that is predicted to be fastest, if there is a memory budget. Arrays in memory are still cut into
          the number of tasks above if that fits the budget.
    strategy : {"auto", "cqs", "tiles", "ring", "tree"}
        How to cut the score matrix. "cqs" uses a cyclic quorum set, and needs as many queries as keys. "tiles" uses a
        ragged grid; under a budget, groups of queries stay in memory while keys are streamed. "ring" and "tree" cut as
        ring attention and tree attention do, for comparison. "auto" takes "cqs" where possible, with exceptions if
        `workers` is not given: if the plan does not fit a budget, it takes "cqs" or "tiles", whichever is predicted to
        be faster, and if this machine computes and saves results it takes "tiles", whose tasks complete their rows.
        It cuts only the queries if that saves large copies, or a mask would leave most of a grid empty.
    memory : int or str, optional
        Most bytes to hold beyond the caller's arrays, for example "256 MiB".
    setting : Setting, optional
        Resources and options that the plan runs with.

    Raises
    ------
    OptionError
        If `workers` is not an integer of at least 1, `memory` is not a number of bytes, or the strategy is unknown.
    """

    workers: int | None = None
    strategy: str = "auto"
    memory: int | str | None = None
    setting: Setting = field(default_factory=Setting)

    def __post_init__(self) -> None:
        if self.workers is not None:
            remedy = "leave it out to let cqs choose"
            object.__setattr__(self, "workers", whole_number("workers", self.workers, 1, remedy))
        if self.memory is not None:
            object.__setattr__(self, "memory", parse_bytes("memory", self.memory))
        if self.strategy not in STRATEGIES:
            raise OptionError.of(
                "strategy", f"be one of {', '.join(STRATEGIES)}", repr(self.strategy), "leave it out for auto"
            )
        if not isinstance(self.setting, Setting):
            raise OptionError.of("setting", "be a `Setting`", type(self.setting).__name__, "leave it out for a default")

    def plan(self, problem: AttentionProblem) -> Plan:
        """Return the plan for a problem.

        Raises
        ------
        OptionError
            If the strategy does not fit the problem or the budget.
        QuorumError
            If `workers` exceeds ten million, the largest number with a known cover.
        BudgetError
            If no plan fits in `memory`. The message names the smallest budget that works.
        """
        if not isinstance(problem, AttentionProblem):
            remedy = "make one by `AttentionProblem.of(q, k, v)`, or call `cqs.plan`"
            raise OptionError.of("problem", "be an `AttentionProblem`", type(problem).__name__, remedy)
        strategies = self.strategies_for(problem)
        workers = self.workers
        if workers is not None and workers > MOST_MODULUS and "cqs" in strategies:
            rule = f"be at most {MOST_MODULUS} for the strategy 'cqs', which has no cover for more"
            raise QuorumError.of("workers", rule, workers, f"take at most {MOST_MODULUS}")
        plan = self._fitting_plan(problem, strategies)
        if not self.setting.keeps_results or self.setting.devices or self.setting.is_for_gpu:
            return plan
        plan = self._resumable(plan, strategies) if self.is_free else plan
        return replace(plan, grain=replace(plan.grain, has_large_bundles=plan.setting.memory is None))

    def _resumable(self, plan: Plan, strategies: tuple[str, ...]) -> Plan:
        """Return the plan of a `finer_cut`, unless that has fewer threads. Its sums may need a part of the budget."""
        problem, memory = plan.problem, plan.setting.memory
        if (cut := finer_cut(plan, _MANY_TASKS)) is None:
            return plan
        if memory is None:
            return self.plan_cut(problem, cut)
        for share in memory, memory * 3 // 4, memory // 2:
            with suppress(BudgetError):
                smaller = plan if share == memory else replace(self, memory=share)._fitting_plan(problem, strategies)
                finer = self.plan_cut(problem, finer_cut(smaller, _MANY_TASKS) or smaller.cut)
                if finer.setting.threads >= plan.setting.threads and finer.setting.in_flight >= plan.setting.in_flight:
                    return finer
        return plan

    def _fitting_plan(self, problem: AttentionProblem, strategies: tuple[str, ...]) -> Plan:
        """Return the usual plan, or the fastest one that fits the budget."""
        if self.memory is None:
            return self._usual_plan(problem, strategies, self.setting)
        memory = parse_bytes("memory", self.memory)
        usual_plan = None
        if self._may_have_enough:
            for in_flight in self._tasks_at_a_time(problem):
                setting = replace(self.setting, memory=memory, in_flight=in_flight)
                usual_plan = self._usual_plan(problem, strategies, setting)
                if usual_plan.projected_bytes <= memory:
                    return usual_plan
        candidate = self._candidate_within(problem, strategies, memory)
        if candidate is None:
            raise too_small(problem, strategies, self.workers, replace(self.setting, memory=memory), usual_plan)
        strategy, workers, grain, setting = candidate.strategy, candidate.workers, candidate.grain, candidate.setting
        finer = with_enough_blocks(problem, _sizes(problem, strategy, workers, grain, setting), grain, setting)
        fits = replace(candidate, grain=finer).projected_bytes <= memory
        return _plan(problem, strategy, workers, finer if fits else grain, setting)

    def _tasks_at_a_time(self, problem: AttentionProblem) -> tuple[int, ...]:
        """Return the numbers of tasks in flight to try under a budget. Threads cannot share a task of few queries."""
        setting = self.setting
        needs_all = setting.shares_tasks and _workers_of_few_queries(problem, setting.threads) > 1
        return (setting.threads, 1) if needs_all and setting.is_one_by_one else (setting.in_flight,)

    def _usual_plan(self, problem: AttentionProblem, strategies: tuple[str, ...], setting: Setting) -> Plan:
        """Return the plan that is made without a budget."""
        if self.is_free and setting.executor_workers:
            workers, grain, *_ = self._spread(problem, head_grains(problem, setting))
        else:
            workers = self.workers or self._default_workers(problem)
            on_gpu = DEVICE_BLOCK_BYTES if setting.changes_scores else PLAIN_BLOCK_BYTES
            grain = Grain(block_bytes=on_gpu) if setting.is_for_gpu else Grain()
        strategy = strategies[0]
        if self._completes_rows(strategies):
            heads, workers = _along_chunks(problem, workers, setting)
            strategy, grain = "tiles", of_complete_rows(workers, setting, heads, gap=gap_for(problem, setting))
        elif self.strategy == "auto" and strategy == "tiles" and are_rows_better(problem, workers, setting):
            grain = replace(grain, row_groups=workers)
        if self.workers is None and workers > 1:  # the bits of other plans must not depend on the machine
            grain = with_enough_blocks(problem, _sizes(problem, strategy, workers, grain, setting), grain, setting)
        plan = _plan(problem, strategy, workers, grain, _for_tasks(problem, strategy, workers, grain, setting))
        return lean_plan(plan) if self._may_be_lean else plan

    def plan_cut(self, problem: AttentionProblem, cut: Cut) -> Plan:
        """Return the plan for a problem that is already cut, with as many threads as the budget allows.

        Raises
        ------
        BudgetError
            If the plan does not fit in `memory` with any number of threads. The message names the smallest budget that
            works.
        """
        setting = _for_tasks(problem, cut.strategy, cut.workers, cut.grain, self.setting)
        if self.memory is None:
            return Plan(problem, cut.strategy, cut.workers, cut.base, cut.grain, setting)
        memory = parse_bytes("memory", self.memory)
        plans = [
            Plan(problem, cut.strategy, cut.workers, cut.base, cut.grain, variant)
            for variant in settings_within(problem, cut.strategy, replace(setting, memory=memory))
        ]
        for plan in plans:
            if plan.projected_bytes <= memory:
                return plan
        least = min(plan.projected_bytes for plan in plans)
        rule = f"be at least {format_bytes_up(least)} for tasks of this size"
        raise BudgetError.of("memory", rule, format_bytes(memory), "raise it").needing(least)

    def _candidate_within(
        self, problem: AttentionProblem, strategies: tuple[str, ...], memory: int
    ) -> Candidate | None:
        if self.workers is None and self.setting.keeps_results:
            workers = min(self._default_workers(problem), max(problem.n_queries, 1))  # each has a group of queries
            if self.setting.is_for_gpu:  # which would wait for keys that each group of queries needs again
                n_tasks = max(workers, min(problem.most_flops // _GPU_TASK_FLOPS, _MANY_TASKS))
                saving_least = ("tiles",) if "tiles" in strategies else strategies
                candidate = best_within(problem, saving_least, None, self.setting, memory, n_tasks)
            else:
                candidate = best_within(problem, strategies, workers, self.setting, memory)
            if candidate is not None:  # else another number of workers may fit
                return candidate
        return best_within(problem, strategies, self.workers, self.setting, memory)

    @property
    def _may_have_enough(self) -> bool:
        """Whether the plan without a budget is as good if it fits, which is also much faster to find out.

        Inputs that are read from disk or copied to a GPU are streamed under a budget, which is faster.
        """
        setting = self.setting
        is_in_memory = not (setting.is_staged or setting.devices or setting.is_for_gpu)
        return self.is_free and is_in_memory and not setting.keeps_results

    @property
    def is_free(self) -> bool:
        """Whether the caller has chosen neither `workers` nor a strategy."""
        return self.workers is None and self.strategy == "auto"

    @property
    def _may_be_lean(self) -> bool:
        """Whether `lean_plan` applies. Executors, jobs and second passes, which have `call_parts`, cut in their way."""
        setting = self.setting
        has_own_cut = setting.executor_workers or setting.devices or setting.keeps_results or setting.call_parts
        return self.is_free and setting.has_own_threads and not has_own_cut

    def _completes_rows(self, strategies: tuple[str, ...]) -> bool:
        """Whether each task should complete the rows that it computes.

        This is the case if results are saved and the threads of this machine compute them. A quorum set would save
        several results for each row, one for each group of a quorum, and on one machine all keys are available anyway.
        """
        setting = self.setting
        is_elsewhere = setting.executor_workers or setting.devices or setting.is_for_gpu
        runs_here = (setting.is_one_by_one or setting.shares_tasks) and not is_elsewhere
        return setting.keeps_results and runs_here and self.workers is None and "tiles" in strategies

    def _default_workers(self, problem: AttentionProblem) -> int:
        setting = self.setting
        if setting.executor_workers:
            return self._spread(problem, [Grain()]).workers
        n_cpus = setting.threads if setting.shares_tasks else available_cpus()
        n_many = _MANY_TASKS if setting.is_one_by_one else max(n_cpus, _MANY_TASKS)
        if setting.keeps_results:  # an interruption loses only the tasks that are running
            return default_workers(problem.n_queries, n_many)
        if setting.threads == setting.in_flight == 1:  # for example, if the arrays are on a GPU
            return 1
        if not setting.shares_tasks:
            return max(default_workers(problem.n_queries, n_cpus), _workers_of_few_queries(problem, n_cpus))
        # many tasks use less memory at a time, and show progress
        of_time = default_workers(problem.n_queries, n_many) if _is_long(problem) else 1
        return max(of_time, _workers_of_few_parts(problem, setting), _workers_of_few_queries(problem, n_cpus))

    def _spread(self, problem: AttentionProblem, grains: list[Grain]) -> Spread:
        """Return the cut for the workers of an executor."""
        n, is_grid = self.setting.executor_workers, self.strategies_for(problem)[0] != "cqs"
        least_tasks = _MANY_TASKS if self.setting.keeps_results or _is_long(problem) else 1
        cuts_queries = self.strategy == "ring" or (self.memory is not None and self.setting.keeps_results)  # W times
        of_tokens = problem.n_queries // _LEAST_GROUP if cuts_queries else _most_workers(problem)
        most_workers = max(of_tokens, _workers_of_few_queries(problem, n))
        return spread(problem, grains, n, least_tasks, most_workers, is_grid)

    def strategies_for(self, problem: AttentionProblem) -> tuple[str, ...]:
        """Return the strategies that may be used, the preferred one first."""
        T, S = problem.n_queries, problem.n_keys
        if self.strategy == "cqs" and T != S:
            remedy = "for cross-attention use strategy='tiles', or leave it out"
            raise OptionError.of("strategy", "not be 'cqs' when q and k differ in tokens", f"{T} and {S}", remedy)
        if self.strategy in ("ring", "tree") and self.memory is not None:
            way_out = "devices always have one, so" if self.setting.devices else "leave `memory` out, or"
            remedy = f"{way_out} take 'cqs' or 'tiles'"
            raise OptionError.of("strategy", "be 'cqs', 'tiles' or 'auto' under a budget", repr(self.strategy), remedy)
        if self.strategy != "auto":
            return (self.strategy,)
        if T != S:
            return ("tiles",)
        return ("cqs", "tiles") if self.workers is None else ("cqs",)


def _along_chunks(problem: AttentionProblem, n_tasks: int, setting: Setting) -> tuple[HeadChoice, int]:
    """Return heads and a number of row groups for about `n_tasks`: all heads, unless chunks would be written often."""
    cuts = [(grain, -(-n_tasks // max(n_head_blocks(problem, grain), 1))) for grain in head_grains(problem, setting)]
    writes = [max(writes_of_chunk(problem, grain, n, setting.out_chunk), _FEW_WRITES) for grain, n in cuts]
    grain, workers = cuts[writes.index(min(writes))]
    return HeadChoice(grain.kv_heads, grain.entries), workers


def _for_tasks(problem: AttentionProblem, strategy: str, workers: int, grain: Grain, setting: Setting) -> Setting:
    """Return the setting for a cut, with as many tasks in flight as its threads need.

    With W = 1 a task gets all threads, unless an executor shares blocks of heads.
    """
    if workers == 1 and not (setting.executor_workers and grain.kv_heads is not None):
        return replace(setting, in_flight=1)
    if setting.executor_workers or setting.is_one_by_one or setting.in_flight != setting.threads:
        return setting
    sizes = _sizes(problem, strategy, workers, grain, setting)
    return replace(setting, in_flight=tasks_in_flight(problem, workers, sizes, grain, setting))


def _sizes(problem: AttentionProblem, strategy: str, workers: int, grain: Grain, setting: Setting) -> TaskSizes:
    return bounded_sizes(problem, strategy, workers, cover_size(workers) if strategy == "cqs" else 0, grain, setting)


def _plan(problem: AttentionProblem, strategy: str, workers: int, grain: Grain, setting: Setting) -> Plan:
    base = difference_cover(workers).base if strategy == "cqs" else None
    return Plan(problem, strategy, workers, base, grain, setting)
