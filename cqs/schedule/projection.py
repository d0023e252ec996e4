"""What a way of running a problem costs: memory, bytes moved, and time. Predicted before anything is allocated."""

from abc import ABC, abstractmethod

from cqs.problem import AttentionProblem
from cqs.schedule.call_shape import CallShape
from cqs.schedule.chunks import read_of_chunks, read_of_pairs, writes_of_chunk
from cqs.schedule.cost import Rates, Run, scattering_seconds
from cqs.schedule.gathering import reads_scattered_keys
from cqs.schedule.layout import GridLayout
from cqs.schedule.memory import Footprint, OpenRows, SlotBytes, footprint, slot_bytes
from cqs.schedule.settings import RUN_RESULTS, Grain, Setting, n_head_blocks
from cqs.schedule.sizes import TaskSizes
from cqs.schedule.traffic import TaskReads, Traffic, traffic

__all__ = ["Projection"]


class Projection(ABC):
    """Base class of plans, and of candidates for one. See `Plan` for the attributes."""

    __slots__ = ()

    problem: AttentionProblem
    strategy: str
    workers: int
    grain: Grain
    setting: Setting

    @property
    @abstractmethod
    def sizes(self) -> TaskSizes:
        """Largest sizes of the tasks, or upper bounds of them."""

    @property
    @abstractmethod
    def _reads(self) -> TaskReads:
        """What the tasks read, or an estimate."""

    @property
    def footprint(self) -> Footprint:
        """Peak memory of a run beyond the caller's arrays, in bytes, by purpose."""
        return footprint(self.problem, self.sizes, self.grain, self.setting, self._open_rows)

    @property
    def projected_bytes(self) -> int:
        """Peak memory of a run beyond the caller's arrays, in bytes."""
        return self.footprint.total

    @property
    def slot_bytes(self) -> SlotBytes:
        """With devices, the bytes on each device that are reserved for copies of keys and of queries."""
        return slot_bytes(self.problem, self.sizes, self.grain, self.setting, self._open_rows)

    @property
    def traffic(self) -> Traffic:
        """Bytes that a run moves."""
        return traffic(self.problem, self._reads, self.setting, self.result_dtype)

    @property
    def completes_each(self) -> bool:
        """Whether every task completes the queries that it computes."""
        return self._rows_pending == 0

    @property
    def merges_in_runs(self) -> bool:
        """Whether so many tasks of a grid share their queries that runs of their results are merged first."""
        if self.strategy not in ("tiles", "tree") or self.workers <= RUN_RESULTS:
            return False
        p, row_groups = self.problem, 1 if self.strategy == "tree" else self.grain.row_groups
        return self.workers > RUN_RESULTS * GridLayout(p.n_queries, p.n_keys, self.workers, row_groups).n_rows

    @property
    def result_dtype(self) -> str:
        """Dtype of the output in task results: the accumulator dtype, or the output dtype if a device rounds them.

        A device rounds results that are already complete. This halves the bytes to copy back for 16-bit outputs, and
        avoids the slow conversion to float16 on the host.
        """
        p, setting = self.problem, self.setting
        is_rounded = setting.devices and self.completes_each and not setting.has_sink_logits
        is_rounded = is_rounded and not setting.keeps_results
        return (setting.output_dtype or p.dtype) if is_rounded else p.accumulator_dtype

    def _seconds(self, rates: Rates, flops: int) -> float:
        """Predict the run time on a machine with these rates, for this number of floating-point operations."""
        p, grain, setting, reads = self.problem, self.grain, self.setting, self._reads
        writes = writes_of_chunk(p, grain, self._groups_written, setting.out_chunk)
        scattering = 0.0
        if reads_scattered_keys(p.mask, setting):
            call = CallShape.of(p, grain, self.sizes)
            scattering = n_head_blocks(p, grain) * scattering_seconds(p.mask, call, grain.block_bytes, reads)
        sweeping = read_of_pairs(p, grain, setting, flops) / rates.bytes  # kernels wait for the pages of a map
        return scattering + sweeping + Run(
            flops, traffic(p, reads, setting, self.result_dtype), self.workers, n_head_blocks(p, grain), reads,
            read_of_chunks(p, grain, reads, setting), writes, setting,
            is_streamed=self.grain.is_streamed, is_summed=not self.completes_each, heaviest=self._heaviest,
            n_tiles=self.workers if self.strategy in ("cqs", "ring") else 1,
        ).seconds(rates)  # fmt: skip

    @property
    def _groups_written(self) -> int:
        """Number of groups in which the rows of a block of heads reach the output."""
        if self.strategy == "tiles":
            return GridLayout(self.problem.n_queries, self.problem.n_keys, self.workers, self.grain.row_groups).n_rows
        return self.workers if self.strategy == "ring" or self.setting.is_spilled else 1

    @property
    def _rows_pending(self) -> int:
        """Most queries that have incomplete sums at a time."""
        is_in_rows = self.strategy == "tiles" and self.grain.row_groups == self.workers
        return 0 if self.strategy == "ring" or self.workers == 1 or is_in_rows else self.problem.n_queries

    @property
    def _open_rows(self) -> OpenRows:
        return OpenRows(self._rows_pending, self.merges_in_runs)

    @property
    def _heaviest(self) -> float:
        """Number of pairs that the last row group of a grid sees, relative to the mean, at least 1.

        This is only computed for several devices and masks with edges. Otherwise, and for quorum sets, whose tasks have
        nearly equal work, it is 1.
        """
        T, R, mask = self.problem.n_queries, self.grain.row_groups or 1, self.problem.mask
        is_even = self.strategy != "tiles" or R == 1 or len(self.setting.devices) < 2
        if is_even or not mask.has_edges or not self.problem.n_pairs:
            return 1.0
        rows = range((R - 1) * T // R, T)
        return max(R * mask.count(rows, range(self.problem.n_keys)) / self.problem.n_pairs, 1.0)
