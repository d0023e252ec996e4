"""How to cut a second pass over the weights, for gradients or a map, so that it fits a budget. No tasks are made."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import product, takewhile
from math import inf, prod
from operator import itemgetter

from cqs.backend.arrays import is_on_gpu
from cqs.backend.cuda import SHARE_OF_FREE, free_bytes_beside
from cqs.call import check_memory
from cqs.errors import BudgetError
from cqs.masks.algebra import outline_of
from cqs.problem import AttentionProblem
from cqs.schedule import Grain, Plan, Scheduler, Setting
from cqs.schedule.budget import MANY_TASKS, MOST_WORKERS, settings_within, worker_choices
from cqs.schedule.head_choices import head_choices
from cqs.schedule.lean import SMALL_BYTES, fewest_heads
from cqs.schedule.local import LocalCut, Reach, local_choices
from cqs.schedule.plan_cache import cached, cached_plan
from cqs.schedule.teams import tasks_in_flight
from cqs.second_pass.candidate import BLOCK_COSTS, PassCandidate
from cqs.second_pass.gpu_grains import gpu_grains
from cqs.sources import Input, InputSource, cached_bytes, like_of
from cqs.sources.source import chunk_of, planned_chunk
from cqs.units import format_bytes, format_bytes_up, parse_bytes, plural

__all__ = ["fastest_within", "plan_without_budget"]

# Limits for groups of queries under a local mask, if there is no budget
_LEAST_ROWS, _CALL_NUMBERS = 1 << 12, 1 << 19  # of a group; in the queries and outputs of its kernel calls
_LEAST_CHUNKS = 4  # of a file in a group, since those at its ends are read twice
_LEAST_TURNS = 4  # tasks for each that runs at a time; fewer would save no memory
_MOST_SLOWDOWN = 1.15  # by uneven work
_ASPECTS = 1.3, 4  # most keys of a task for each query, if it is cut by what the mask leaves
_TEAMS = 1, 4  # sizes that any pass can use, and the compiled gradients of one head
_MOST_TRIED = 300  # numbers of workers; if there are more, only some are tried
_MORE_ON_GPU = 3 << 30  # projected bytes, beyond the leanest plan, that larger blocks may take without a budget
_AS_FAST, _AS_LEAN = 1.15, 1.05  # ratios up to which plans for a GPU count as equal


def fastest_within[C: PassCandidate](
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
    setting = replace(_with_chunks(scheduler.setting, inputs), memory=memory)  # so that engines run no more tasks
    like = make(problem, "tiles", 1, Grain(), setting, is_staged, is_on_gpu=is_on_gpu(like_of(inputs["q"])))
    best: C = cached(_fastest, replace(scheduler, setting=setting), problem, like)
    if is_staged and not best.setting.executor_workers:
        check_memory(problem, memory, best.projected_bytes)
    return best


def _fastest[C: PassCandidate](scheduler: Scheduler, problem: AttentionProblem, like: C) -> C:
    """Search among the candidates that are `like` one, but cut and run in other ways."""
    memory, families = parse_bytes("memory", scheduler.memory), partial(_families, like, scheduler)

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

    flops, best, lowest = problem.most_flops, None, inf

    def may_win(candidate: C) -> bool:
        return candidate.least_seconds(flops) < lowest

    for candidate in (c for family in families() for c in worth_a_try(takewhile(may_win, family))):
        if (seconds := candidate.seconds(flops)) < lowest:
            best, lowest = candidate, seconds
    if best is not None:
        return best
    least_bytes, least = min(((c.projected_bytes(), c) for family in families() for c in family), key=itemgetter(0))
    rule = f"be at least {format_bytes_up(least_bytes)} ({least.strategy}, {plural(least.workers, 'task')})"
    remedy = "; or ".join([least.remedy, *least.setting.remedies_for_chunks(least_bytes)])
    remedy += "; allow 16 MiB more than the least, whose many tasks are slow" * (least.n_tasks > MANY_TASKS)
    raise BudgetError.of("memory", rule, format_bytes(memory), remedy).needing(least_bytes)


def plan_without_budget(
    make: Callable[..., PassCandidate], problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input]
) -> Plan:
    """Return the plan of attention itself, or groups of queries if they suit a long sequence under a local mask.

    The keys of few queries may be cut finer, and large tasks may take some heads at a time. Raise a `BudgetError` if
    the plan reads more from disk than the machine holds.
    """
    is_staged = inputs["q"].is_staged or inputs["k"].is_staged
    alone = make(problem, "tiles", 1, Grain(), scheduler.setting, is_staged)
    scheduler = replace(scheduler, setting=replace(scheduler.setting, call_parts=alone.call_parts))
    plan, local = cached_plan(scheduler, problem), None
    if plan.setting.executor_workers:
        return plan
    q = like_of(inputs["q"])  # on a GPU, tasks with few queries have room for more heads
    if scheduler.is_free and (len(plan) > 1 or not alone.is_lean_alone or is_on_gpu(q)):
        plan, local = _local_plan(problem, scheduler, inputs, len(plan)) or (plan, None)
        plan = plan if local or is_on_gpu(q) else _with_key_parts(plan, scheduler, alone.key_parts, inputs)
    chosen = make(problem, plan.strategy, plan.workers, plan.grain, plan.setting, is_staged, local=local)
    if scheduler.is_free and local is None and chosen.copied_bytes > SMALL_BYTES:
        plan = _with_fewer_heads(plan, chosen, inputs)
    if is_staged:
        check_memory(problem, None, replace(chosen, grain=plan.grain).projected_bytes)
    if is_on_gpu(q):
        usual = replace(chosen, grain=plan.grain, is_on_gpu=True)
        room = min(int(free_bytes_beside(q) * SHARE_OF_FREE), usual.projected_bytes() + _MORE_ON_GPU)  # seldom varies
        best: PassCandidate = cached(_for_gpu, scheduler, problem, usual, room)
        return best.plan()
    return plan


def _for_gpu[C: PassCandidate](scheduler: Scheduler, problem: AttentionProblem, usual: C, room: int) -> C:
    """Return the same tiles with the heads and blocks that suit a GPU: the leanest among the fast ones that fit.

    If none fits, one of the leanest is tried, since projections are upper bounds.
    """
    grains = gpu_grains(problem, usual.setting, _of_heads(usual) if scheduler.is_free else [usual.grain])
    candidates, flops = [replace(usual, grain=grain) for grain in grains], problem.most_flops
    costs = [(c.least_seconds(flops), c.projected_bytes(), c) for c in candidates]
    least = min(map(itemgetter(1), costs))
    most_bytes = max(min(room, least + _MORE_ON_GPU), _AS_LEAN * least)
    lowest = min(seconds for seconds, n_bytes, _ in costs if n_bytes <= most_bytes)
    return min((x for x in costs if x[0] <= _AS_FAST * lowest), key=itemgetter(1))[2]


def _of_heads(like: PassCandidate) -> list[Grain]:
    """Return a grain for each choice of the batch entries and heads of a task."""
    choices = head_choices(like.problem, like.setting, is_on_gpu=like.is_on_gpu)
    return [Grain(heads.kv_heads, entries=heads.entries) for heads in choices]


def _with_key_parts(plan: Plan, scheduler: Scheduler, n_parts: int, inputs: Mapping[str, Input]) -> Plan:
    """Return a plan with up to so many parts of the keys, if only a few of these are held at a time."""
    chunks = filter(None, (chunk_of(x) for name, x in inputs.items() if name in ("k", "v")))
    n_parts = min([n_parts, *(plan.problem.n_keys // (_LEAST_CHUNKS * chunk[-1]) for chunk in chunks)])
    if n_parts <= len(plan):
        return plan
    finer = cached_plan(replace(scheduler, workers=n_parts, strategy="tiles"), plan.problem)
    return finer if n_parts >= _LEAST_TURNS * finer.setting.in_flight else plan


def _with_fewer_heads(plan: Plan, like: PassCandidate, inputs: Mapping[str, Input]) -> Plan:
    """Return the plan of a candidate with blocks of heads, if those hold less; see `cqs.schedule.lean`."""

    def call_parts(grain: Grain) -> int:
        return replace(like, grain=grain).call_parts

    has_chunks = any(map(chunk_of, inputs.values()))  # to sweep over a large map again is better than not to fit
    setting = _with_chunks(plan.setting, inputs) if has_chunks else plan.setting
    grain = fewest_heads(plan.problem, plan.grain, setting, like.copied_bytes, call_parts)
    return plan if grain == plan.grain else replace(like, grain=grain).plan()


def _with_chunks(setting: Setting, inputs: Mapping[str, Input]) -> Setting:
    """Return a setting that knows how the inputs are stored."""
    read, source = inputs.values(), InputSource(inputs["q"], inputs["k"], inputs.get("v", inputs["k"]))
    of_rows = (planned_chunk(x) for name, x in inputs.items() if name not in ("k", "v"))
    return replace(
        setting, read_bytes=max(x.read_bytes for x in read), cached_bytes=cached_bytes(read),
        query_chunk=max(of_rows, key=prod), key_chunk=source.key_chunk,
    )  # fmt: skip


def _local_plan(
    problem: AttentionProblem, scheduler: Scheduler, inputs: Mapping[str, Input], n_usual: int
) -> tuple[Plan, LocalCut] | None:
    """Return a plan of groups of queries, if its tasks hold little and keep all threads busy.

    If the usual plan has several tasks, `n_usual`, as many are enough: they leave less to add than a quorum set.
    """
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
    replaces_several = 1 < n_usual <= len(plan)
    if len(plan) < _LEAST_TURNS * plan.setting.in_flight and not replaces_several:
        return None
    if local.slowdown(plan.setting.in_flight) <= _MOST_SLOWDOWN:
        return plan, local
    can_share = setting.call_parts >= setting.threads
    return (replace(plan, setting=replace(plan.setting, in_flight=1)), local) if can_share else None


def _families[C: PassCandidate](like: C, scheduler: Scheduler) -> Iterator[Iterator[C]]:
    """Yield families of candidates that differ only in their numbers of workers, which increase."""
    problem, reach_of = like.problem, cache(partial(Reach.of, like.problem))

    @cache
    def cut_into(n_groups: int, aspect: float) -> LocalCut | None:
        reach = reach_of(n_groups)
        return None if reach is None else LocalCut(reach, int(aspect * problem.n_queries / n_groups))

    def for_any_mask(strategy: str, grain: Grain, setting: Setting) -> Iterator[C]:
        for W in _workers_to_try(problem, strategy) if scheduler.workers is None else [scheduler.workers]:
            yield replace(like, strategy=strategy, workers=W, grain=grain, setting=setting)

    def by_reach(aspect: float, grain: Grain, setting: Setting) -> Iterator[C]:
        cuts = filter(None, (cut_into(n_groups, aspect) for n_groups in local_choices(problem)))
        for cut in takewhile(lambda cut: cut.n_tasks <= MOST_WORKERS, cuts):
            yield replace(like, strategy="tiles", workers=cut.n_tasks, grain=grain, setting=setting, local=cut)

    for strategy, setting, grain in _ways(like, scheduler):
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


def _ways(like: PassCandidate, scheduler: Scheduler) -> Iterator[tuple[str, Setting, Grain]]:
    """Yield everything that candidates differ in, except the number of workers."""
    problem, setting = like.problem, scheduler.setting
    if like.is_on_gpu:
        grains = list(gpu_grains(problem, setting, _of_heads(like)))
    else:
        grains = [replace(heads, block_bytes=size) for heads in _of_heads(like) for size in BLOCK_COSTS]
    one_by_one = replace(setting, in_flight=1) if setting.threads > 1 else setting  # one task at a time
    in_teams = [replace(setting, in_flight=setting.threads >> i) for i in range(setting.threads.bit_length() - 1)]
    for strategy in scheduler.strategies_for(problem):
        fewer = [choice for choice in settings_within(problem, strategy, one_by_one) if not choice.is_spilled]
        # if not all threads fit, those that do may still be too many for one task
        apart = [replace(x, in_flight=x.threads // n) for x in fewer[1:] for n in _TEAMS if x.threads > n]
        yield from product([strategy], [*in_teams, *fewer, *apart], grains)
