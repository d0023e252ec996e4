"""Choosing how to cut a problem so that it fits a memory budget. Computed in integers, without creating tasks.

Every way to run the problem is a *candidate*: a strategy, a block of heads, block sizes, a number of threads, sums in
memory or in a scratch file, and a number of workers. A formula bounds the memory of each candidate. Of the candidates
that fit, the one that is predicted to be fastest is taken.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from math import inf, isqrt
from operator import itemgetter

from cqs.errors import BudgetError
from cqs.problem import AttentionProblem
from cqs.quorum import difference_cover, singer_moduli
from cqs.quorum.finite_field import prime_power
from cqs.schedule.call_shape import CallShape
from cqs.schedule.cost import Rates
from cqs.schedule.gathered_reads import GatheredReads
from cqs.schedule.head_choices import HeadChoice, head_choices
from cqs.schedule.levels import LARGEST, Level, levels_for
from cqs.schedule.numpy_scaling import efficiency
from cqs.schedule.projection import Projection
from cqs.schedule.settings import Grain, Setting, n_head_blocks
from cqs.schedule.sizes import TaskSizes, bounded_sizes
from cqs.schedule.spreading import most_key_parts
from cqs.schedule.traffic import TaskReads, estimated_reads
from cqs.units import format_bytes, format_bytes_up, plural

__all__ = [
    "MANY_TASKS",
    "MOST_WORKERS",
    "Candidate",
    "best_within",
    "cover_size",
    "of_complete_rows",
    "settings_within",
    "too_small",
    "worker_choices",
]

MOST_WORKERS = 1_000_000
MANY_TASKS = 100  # of the leanest plan, whose Python code may then take many times as long as their arithmetic
_AS_FAST = 1.01  # relative run time up to which candidates count as equally fast
_WORTH_HALF = 1.05  # relative run time that is accepted to read files half as much: the disk may be slow
_GRAPH_SECONDS = 0.01  # for the graphs of a task: about three of 0.1 s, which the 30 layers of a model share
_TASKS_OF_A_DEVICE = (1, 2, 4, 8, 16, 32)  # numbers of tasks per device that are tried
_MOST_PARTS = 32  # of keys, each with a result of its own
_FEW_QUERIES = _MOST_PARTS << 14  # with more, as many groups of them compute about as long as their keys are uploaded
_GATHERING_ROWS = (16384, 4096, 1024)  # of tasks that are tried if keys are gathered
_MANY_KEYS = 1 << 17  # from which the bytes that an evaluated mask needs for each key are worth streaming them


@dataclass(frozen=True, slots=True)
class Candidate(Projection):
    """One way to run a problem. Its memory is an upper bound for any mask, and its traffic an estimate.

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    strategy : {"cqs", "tiles"}
        How the score matrix is cut.
    workers, size : int
        W, and for "cqs" the size of its cover.
    grain, setting : Grain, Setting
        See `Plan`.
    speed : float
        Speed of the kernel with such blocks, relative to its best.
    gathered : GatheredReads, optional
        Estimator of reads, if the grain has a `gap`.
    """

    problem: AttentionProblem
    strategy: str
    workers: int
    size: int
    grain: Grain
    setting: Setting
    speed: float
    gathered: GatheredReads | None = None

    def seconds(self, flops: int) -> float:
        """Predict the run time on a typical machine, given the floating-point operations of the problem."""
        rates, speed = Rates.typical(self.setting, self.problem.dtype), self.speed
        if self._shares_numpy and (call := CallShape.of(self.problem, self.grain, self.sizes)).is_shared:
            speed *= self._efficiency(None if self.setting.is_spilled else call)
        return self._seconds(replace(rates, flops=rates.flops * speed), flops) + self._graph_seconds

    def _efficiency(self, call: CallShape | None = None) -> float:
        width = self.problem.width + self.problem.value_width
        return efficiency(self.setting.threads, self.grain.block_bytes, width, call)

    @property
    def _shares_numpy(self) -> bool:
        """Whether several threads share each call of the NumPy kernel."""
        return self.setting.computing_kernel == "numpy" and self.setting.is_one_by_one and self.setting.threads > 1

    @property
    def _graph_seconds(self) -> float:
        """A call's share of the time to build cuDNN's graphs. Under a mask, each of the W tasks has its own shapes."""
        if self.setting.kernel != "cudnn" or self.problem.mask.hides_nothing or not self.n_tasks:
            return 0.0
        return _GRAPH_SECONDS * (min(self.workers, -(-self.n_tasks // max(len(self.setting.devices), 1))) - 1)

    def least_seconds(self, flops: int) -> float:
        """Return a lower bound of `seconds` for any number of workers: the time to compute the products."""
        of_threads = self._efficiency() if self._shares_numpy else 1
        return flops / (Rates.typical(self.setting, self.problem.dtype).flops * self.speed * of_threads)

    @property
    def n_tasks(self) -> int:
        """Number of tasks."""
        return self.workers * n_head_blocks(self.problem, self.grain)

    @property
    def sizes(self) -> TaskSizes:
        """Upper bounds of the sizes of the tasks."""
        return bounded_sizes(self.problem, self.strategy, self.workers, self.size, self.grain, self.setting)

    @property
    def _reads(self) -> TaskReads:
        if self.gathered is not None:
            return self.gathered.of(self.workers, self.grain)
        return estimated_reads(self.problem, self.strategy, self.workers, self.size, self.grain, self.setting)


def best_within(
    problem: AttentionProblem, strategies: Sequence[str], workers: int | None, setting: Setting, memory: int,
    least_tasks: int = 0,
) -> Candidate | None:  # fmt: skip
    """Return the candidate that is predicted to be fastest among those that hold at most `memory` bytes, if any does.

    Candidates within 1 % of the fastest count as equal, as predictions are no more accurate than that. Of these, the
    one that moves the fewest bytes is taken or, if results are saved, the one with the smallest results. If a CPU reads
    files, the same choice is made among those of that strategy within 5 %, and wins if it moves at most half as much.
    On a GPU, the result of one task counts as moved once more, since no budget limits its copy on the host.

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    strategies : sequence of {"cqs", "tiles"}
        Strategies that may be used.
    workers : int or None
        Number of tasks, W. None means any.
    setting : Setting
        Resources and options. Its numbers of threads and of tasks in flight are upper limits.
    memory : int
        Memory budget in bytes.
    least_tasks : int
        Least number of tasks over all blocks of heads, unless `workers` is given.
    """
    setting = replace(setting, memory=memory)
    flops, gathered = problem.most_flops, GatheredReads.of_plans(problem, setting)
    n_at_once = len(setting.devices) or (0 if setting.is_one_by_one else setting.n_cpus)
    fitting: list[tuple[float, Candidate]] = []
    fastest, enough = inf, memory + memory // 8  # a family of a group may need a little less than the last
    slack = _WORTH_HALF if setting.is_staged and not setting.devices else _AS_FAST

    def is_worth_a_try(families: list[_Family]) -> bool:
        """Whether a group may be fast enough, and is not much too large even where it needs the least memory."""
        is_slow = families[0].at(1).least_seconds(flops) > slack * fastest
        return not is_slow and families[-1].first_within(enough, workers) is not None

    for strategy, variant in product(strategies, _fewer(setting)):
        groups = _groups(problem, strategy, variant, gathered)
        if all(group[-1].first_within(enough, workers) is None for group in _leanest(problem, groups)):
            continue  # too many threads for this memory
        for family in (family.with_tasks(least_tasks) for group in groups if is_worth_a_try(group) for family in group):
            least = family.first_within(memory, workers)
            if least is not None:
                tried = map(family.at, [least] if workers else family.worth_a_try(least, n_at_once))
                timed = [(x.seconds(flops), x) for x in tried if x.projected_bytes <= memory]
                fastest = min([fastest, *(seconds for seconds, _ in timed)])
                fitting += timed
    return _chosen(fitting, fastest, slack) if fitting else None


def _chosen(timed: list[tuple[float, Candidate]], fastest: float, slack: float) -> Candidate:
    """Return the best of candidates with their seconds; see `best_within`."""

    def size(candidate: Candidate) -> tuple[int, int]:
        traffic, setting = candidate.traffic, candidate.setting
        on_host = traffic.results // max(candidate.n_tasks, 1) if setting.is_for_gpu and setting.devices else 0
        return traffic.results * setting.keeps_results, traffic.moved + on_host

    best = min((x for seconds, x in timed if seconds <= _AS_FAST * fastest), key=size)
    least = min((x for seconds, x in timed if seconds <= slack * fastest and x.strategy == best.strategy), key=size)
    return least if 2 * least.traffic.moved <= best.traffic.moved else best


@dataclass(frozen=True, slots=True)
class _Family:
    """Candidates that differ only in the number of workers."""

    choices: Sequence[int]
    at: Callable[[int], Candidate]

    def by_keys(self, most_parts: int) -> _Family:
        """Return candidates whose tasks have all queries and a part of the keys, in place of a group of queries."""
        whole = self.at(1)
        whole = replace(whole, grain=replace(whole.grain, gap=None), gathered=None)  # `GatheredReads` knows no parts
        return _Family(range(2, most_parts + 1), lambda W: replace(whole, workers=W))

    def with_tasks(self, least: int) -> _Family:
        """Return those that have at least so many tasks."""
        first = bisect_left(self.choices, least / max(self.at(1).n_tasks, 1)) if least else 0
        return replace(self, choices=self.choices[first:]) if first else self

    def first_within(self, memory: int, workers: int | None) -> int | None:
        """Return the smallest number of workers that needs at most `memory` bytes, or None.

        If `workers` is given, only this number is considered.
        """

        def fits(W: int) -> bool:
            return self.at(W).projected_bytes <= memory

        if workers is not None:
            return workers if fits(workers) else None
        if isinstance(self.choices, range):  # too many to try each; memory mostly falls as W grows
            first = bisect_left(self.choices, True, key=fits)
            if first < len(self.choices):
                return self.choices[first]
        for W in _spread(self.choices):  # memory falls until the objects of the tasks dominate
            candidate = self.at(W)
            footprint = candidate.footprint
            if footprint.total <= memory:
                return W
            if W > 1 and not candidate.setting.is_spilled and footprint.output + footprint.sums > memory:
                break  # output and sums are the same for every larger W
        return None

    def worth_a_try(self, least: int, n_devices: int) -> list[int]:
        """Return `least` and, with devices, the larger numbers of workers that give each one 1, 2, 4, ..., 32 tasks.

        If keys are gathered, smaller groups of queries are tried too: they need fewer steps.
        """
        others, first = [n_devices * n_tasks for n_tasks in _TASKS_OF_A_DEVICE], self.at(least)
        others += [first.problem.n_queries // rows for rows in _GATHERING_ROWS if first.gathered is not None]
        indices = [bisect_left(self.choices, W) for W in others if least < W]
        return list(dict.fromkeys([least, *(self.choices[i] for i in indices if i < len(self.choices))]))


def _groups(
    problem: AttentionProblem, strategy: str, setting: Setting, gathered: GatheredReads | None
) -> list[list[_Family]]:
    """Return the families of candidates with these threads, in groups with the same speed, the fastest first.

    The last family of a group needs the least memory.
    """
    levels = levels_for(problem, strategy, setting)
    make = partial(_maker, problem, strategy, gathered)
    choices, spilling = worker_choices(problem, strategy), _spilling(problem, strategy, setting)
    of_heads = head_choices(problem, setting)
    ways = [(heads, replace(setting, is_spilled=s)) for heads, s in product(of_heads, spilling)]
    groups = [[_Family(choices, make(heads, level, way)) for heads, way in ways] for level in levels]
    if strategy == "tiles" and (n_parts := _key_parts(problem, setting)) > 1:
        return [[*(family.by_keys(n_parts) for family in group), *group] for group in groups]
    return groups


def _key_parts(problem: AttentionProblem, setting: Setting) -> int:
    """Return the most parts of keys, if few queries might leave devices idle, or make a GPU's job a single task."""
    needs_tasks = len(setting.devices) > 1 or (setting.is_for_gpu and setting.keeps_results)
    return min(most_key_parts(problem), _MOST_PARTS) if needs_tasks and problem.n_queries <= _FEW_QUERIES else 1


def _leanest(problem: AttentionProblem, groups: list[list[_Family]]) -> Iterator[list[_Family]]:
    """Yield the groups that may need the least memory: the last, and the last whose queries need no second sums."""
    for group in reversed(groups):
        has_runs = group[0].at(1).grain.has_runs(problem)
        if group is groups[-1] or not has_runs:
            yield group
        if not has_runs:
            return


def settings_within(problem: AttentionProblem, strategy: str, setting: Setting) -> Iterator[Setting]:
    """Yield the setting, then variants that need less memory: with fewer threads, and with sums in a scratch file."""
    for fewer in _fewer(setting):
        yield from (replace(fewer, is_spilled=is_spilled) for is_spilled in _spilling(problem, strategy, setting))


def _spilling(problem: AttentionProblem, strategy: str, setting: Setting) -> tuple[bool, ...]:
    may_spill = setting.may_spill and not setting.is_in_place(problem) and strategy != "tiles"
    return (False, True) if may_spill else (False,)


def _fewer(setting: Setting) -> Iterator[Setting]:
    """Yield the setting with all its threads or tasks in flight, then with each smaller power of two."""
    most_threads = max(setting.in_flight, setting.threads) if setting.in_flight > 1 else setting.threads
    for n in (most_threads, *(1 << i for i in reversed(range((most_threads - 1).bit_length())))):
        if setting.in_flight > 1:
            yield replace(setting, in_flight=min(n, setting.in_flight), threads=min(n, setting.threads))
        else:
            yield replace(setting, threads=n)


def _maker(
    problem: AttentionProblem,
    strategy: str,
    gathered: GatheredReads | None,
    heads: HeadChoice,
    level: Level,
    setting: Setting,
) -> Callable[[int], Candidate]:
    streams = not problem.mask.has_edges and problem.n_keys > _MANY_KEYS
    gap = None if gathered is None else gathered.gap

    def make(W: int) -> Candidate:
        if strategy == "cqs":
            grain = Grain(heads.kv_heads, block_bytes=level.block_bytes, entries=heads.entries)
            return Candidate(problem, strategy, W, cover_size(W), grain, setting, level.speed)
        grain = of_complete_rows(W, setting, heads, level, streams, gap)
        return Candidate(problem, strategy, W, 0, grain, setting, level.speed, gathered)

    return make


def of_complete_rows(
    workers: int,
    setting: Setting,
    heads: HeadChoice = HeadChoice(),  # noqa: B008  # a tuple
    level: Level = LARGEST,
    streams: bool = False,
    gap: int | None = None,
) -> Grain:
    """Return the grain of strategy "tiles" in which each task has one group of queries and all keys.

    Keys are streamed if they are not in memory, or if `streams` asks for it.
    """
    block_bytes, rows, keys, _ = level
    if not (setting.is_staged or streams):
        return Grain(heads.kv_heads, workers, block_bytes=block_bytes, entries=heads.entries)
    return Grain(heads.kv_heads, workers, rows, keys, block_bytes, heads.entries, gap)


def cover_size(W: int) -> int:
    """Return the size of a cover for W. If W = q^2 + q + 1 for a prime power q, it is q + 1, and no cover is built."""
    q = (isqrt(4 * W - 3) - 1) // 2
    is_perfect = q > 1 and q * q + q + 1 == W and prime_power(q) is not None
    return q + 1 if is_perfect else difference_cover(W).size


def worker_choices(problem: AttentionProblem, strategy: str) -> Sequence[int]:
    """Return the numbers of workers that are worth trying."""
    most_workers = min(max(problem.n_queries, 1), MOST_WORKERS)
    if strategy == "cqs":
        return [W for W in (1, 3, *singer_moduli(most_workers)) if most_workers >= W]
    return range(1, most_workers + 1)


def too_small(
    problem: AttentionProblem, strategies: Sequence[str], workers: int | None, setting: Setting, plan: Projection | None
) -> BudgetError:
    """Return the error for a `setting.memory` that is too small, which names the smallest budget that works.

    A `plan` that is taken if it fits may need less than any candidate, since it knows what the mask hides.
    """
    assert setting.memory is not None
    ways: list[Projection] = [] if plan is None else [plan]
    ways += (
        family.at(W)
        for strategy, variant in product(strategies, _fewer(setting))
        for group in _leanest(problem, _groups(problem, strategy, variant, GatheredReads.of_plans(problem, setting)))
        for family in group
        for W in (_spread(family.choices) if workers is None else (workers,))
    )
    least_bytes, least = min(((x.projected_bytes, x) for x in ways), key=itemgetter(0))
    rule = f"be at least {format_bytes_up(least_bytes)} ({_described(least)})"
    remedies = ["raise it"]
    if workers is not None:
        remedies.append("leave `workers` out to let cqs choose")
    remedies += setting.remedies_for_chunks(least_bytes)
    is_output_large = 16 * least.footprint.output > least_bytes  # else to leave it out would hardly help
    if setting.output == "new" and not setting.devices and is_output_large:
        remedies.append("give `cqs.attention` an array or a file as `out=`, which does not count")
    return BudgetError.of("memory", rule, format_bytes(setting.memory), ", or ".join(remedies)).needing(least_bytes)


def _described(way: Projection) -> str:
    heads = "all heads" if way.grain.kv_heads is None else plural(way.grain.kv_heads, "key head")
    threads = way.setting.threads if way.setting.is_one_by_one else way.setting.in_flight
    tasks, warning = plural(way.workers, "task"), "; so many tasks are slow" * (way.workers > MANY_TASKS)
    return f"{way.strategy}, {tasks} for {heads} at a time, {plural(threads, 'thread')}{warning}"


def _spread(choices: Sequence[int]) -> Sequence[int]:
    """Return all choices or, for a range, about 60 of its numbers that are closer together where they are small."""
    if not isinstance(choices, range):
        return choices
    indices = {min(int(1.3**n), len(choices)) - 1 for n in range(64)}
    return [choices[i] for i in sorted(indices) if i >= 0]
