"""What one way to cut a second pass needs of memory and time, as far as all passes agree. No tasks are made."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace

from cqs.masks.algebra import outline_of
from cqs.problem import AttentionProblem
from cqs.quorum import CyclicQuorumSet
from cqs.schedule import Grain, Plan, Setting
from cqs.schedule.budget import cover_size
from cqs.schedule.chunks import read_of_chunks, read_of_pairs
from cqs.schedule.cost import Rates, decoding_seconds
from cqs.schedule.local import LocalCut
from cqs.schedule.memory import objects_bytes
from cqs.schedule.settings import n_head_blocks
from cqs.schedule.sizes import TaskSizes, bounded_sizes
from cqs.schedule.teams import stages
from cqs.schedule.traffic import TaskReads, estimated_reads
from cqs.second_pass.gpu_grains import n_blocks

__all__ = ["BLOCK_COSTS", "PassCandidate"]

# bytes of a block of scores -> run time of array code, and the share of it in which other threads cannot run Python
BLOCK_COSTS = {2 << 20: (1.0, 0.0), 512 << 10: (1.05, 0.1), 64 << 10: (1.7, 0.8)}
_BASE_BYTES = 1_500_000  # threads, events, mask classification and other costs that do not grow
_FLOPS, _BYTES = 5e10, 2e9  # typical FLOP/s of a thread, and bytes/s
_TASK_SECONDS, _CALL_SECONDS, _TILE_SECONDS = 2e-4, 6e-4, 2e-5  # of Python, on one thread at a time
_LAUNCH_SECONDS = 1e-3  # of the operations of a block on a GPU; a guess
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
    is_on_gpu : bool
        Whether the arrays are on a GPU.
    """

    problem: AttentionProblem
    strategy: str
    workers: int
    grain: Grain
    setting: Setting
    is_staged: bool
    local: LocalCut | None = field(default=None, kw_only=True)
    is_on_gpu: bool = field(default=False, kw_only=True)

    @abstractmethod
    def projected_bytes(self) -> int:
        """Return an upper bound of the peak memory."""

    @abstractmethod
    def seconds(self, flops: float) -> float:
        """Predict the run time on a typical machine, given the operations of attention. Only for comparisons."""

    @property
    @abstractmethod
    def relative_work(self) -> float:
        """The time of the arithmetic, relative to that of attention."""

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

    @property
    def key_parts(self) -> int:
        """Into how many parts the keys of few queries are best cut, if a single task is not lean."""
        return 1

    @property
    def copied_bytes(self) -> int:
        """What a task of all heads holds of inputs and results, if it should rather have fewer heads; else 0."""
        return 0

    def least_seconds(self, flops: float) -> float:
        """Return a lower bound of `seconds` that is quick to find, and also holds for more workers."""
        if self.is_on_gpu:
            return self._seconds_of_host(flops, self.workers)
        n_threads = max(self.setting.threads, self.setting.in_flight)
        return self.relative_work * flops / (n_threads * _FLOPS) + self.n_tasks * (_TASK_SECONDS + _CALL_SECONDS)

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
    def n_runs(self) -> int:
        """Most runs of consecutive queries, or keys, that a task has."""
        if self.local is not None:
            return self.local.sizes.key_groups
        return cover_size(self.workers) if self.strategy == "cqs" else 1

    @property
    def sizes(self) -> TaskSizes:
        """Upper bounds of the sizes of the tasks."""
        if self.local is not None:
            return self.local.sizes
        return bounded_sizes(self.problem, self.strategy, self.workers, self.n_runs, self.grain, self.setting)

    @property
    def _reads(self) -> TaskReads:
        if self.local is not None:
            return self.local.reads
        return estimated_reads(self.problem, self.strategy, self.workers, self.n_runs, self.grain, self.setting)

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
        n_calls, n_tiles = (self.n_runs, self.workers) if self.strategy == "cqs" else (1, self.n_runs)
        return _TASK_SECONDS + n_calls * of_a_call + n_tiles * _TILE_SECONDS

    def _seconds_of_host(self, flops: float, n_calls: int) -> float:
        """Return the time to launch the work of a GPU, given the kernel calls of a head. That work hardly varies."""
        of_blocks = n_blocks(self.problem, self.grain, flops, n_calls) * _LAUNCH_SECONDS
        return of_blocks + self.n_tasks * (_TASK_SECONDS + _CALL_SECONDS)

    def _seconds_of_run(self, flops: float, moved: float, more_width: int = 0) -> float:
        """Return `seconds`, given the bytes to move. A query on disk may come with `more_width` other numbers."""
        if self.is_on_gpu:
            return self._seconds_of_host(flops, self.workers * (self.n_runs if self.strategy == "cqs" else 1))
        p, grain, setting, n_tasks = self.problem, self.grain, self.setting, max(self.n_tasks, 1)
        task_times = self._task_times * self._imbalance
        if self._is_array_code:
            slowdown, serial = BLOCK_COSTS[grain.block_bytes]
            task_times = slowdown * max(task_times, 0 if setting.executor_workers else serial * n_tasks)
        seconds = self.relative_work * flops / n_tasks / _FLOPS * task_times
        seconds += n_tasks * self._python_seconds + (moved + read_of_pairs(p, grain, setting, flops)) / _BYTES
        if not setting.chunks:
            return seconds
        reads = self._reads
        n_bytes = read_of_chunks(p, grain, reads, setting, more_width)
        return seconds + decoding_seconds(n_bytes, reads.slices * n_head_blocks(p, grain), Rates.typical(setting))
