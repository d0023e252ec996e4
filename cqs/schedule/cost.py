"""Prediction of a plan's run time from what it computes and moves. The model is only meant for comparing plans."""

from dataclasses import dataclass
from math import prod

from cqs.errors import DTypeError
from cqs.masks import Mask
from cqs.problem import DTYPES
from cqs.schedule.call_shape import SHARED_FLOPS, CallShape
from cqs.schedule.settings import Setting
from cqs.schedule.traffic import TaskReads, Traffic

__all__ = ["Rates", "Run", "decoding_seconds", "scattering_seconds"]

_HOST_MERGING, _DEVICE_MERGING = 4e9, 1e12  # bytes/s of merged results; the latter also of inputs on a GPU
# FLOP/s on an H200, for 16-bit inputs and for wider ones
_DEVICE_FLOPS = {"cudnn": (5e14, 5e14), "fused": (2.5e14, 4e13), "gemm": (3e13, 3e13)}
_OTHER_DEVICE_FLOPS = 5e12, 5e12
_DEVICE_BYTES = 1e10  # bytes/s between host and device
_TASK_SECONDS = 2e-4  # overhead of each task
_CALL_SECONDS = 1e-4  # overhead of each kernel call, if other work goes on meanwhile
_LONE_CALL_SECONDS = 6e-4  # the same on a CPU that runs one call at a time
_TILE_SECONDS = 4e-6  # overhead of each tile of a task; large quorums have many
_MERGE_SECONDS = 5e-5  # overhead of each merge on a device, for one or more launches
_SLICE_SECONDS, _CHUNKED_SECONDS = 1e-5, 8e-4  # overhead of reading a slice of a plain array, and of a chunked array
_DECODED_BYTES = 5e8  # bytes/s of chunks that are decompressed and copied
_SCATTERED_SLICE_SECONDS = 5e-5  # of Python for a slice, which no long kernel call hides
_TABLES_SECONDS, _SPAN_SECONDS, _BLOCK_SECONDS = 1e-3, 1.5e-7, 3e-6  # for tables: of a call, a span, a block of rows
_SMALL_BLOCK = 512 << 10  # bytes, at which tables are so small that they take twice as long
_ROW_BYTES = 2e9  # bytes/s of results that a call writes, and that are merged, even if their rows see none of its keys
_BESIDES = 0.3  # part of the shorter of computing and reading that is not hidden: they overlap but share the cores


@dataclass(frozen=True, slots=True)
class Rates:
    """Throughput of a machine.

    Parameters
    ----------
    flops : float
        FLOP/s of the matrix products in attention, on all threads. `cqs plan --measure` measures it.
    bytes : float
        Bytes per second that are read from, or written to, the place of the inputs.
    merged : float
        Bytes of partial results that are merged per second.
    """

    flops: float
    bytes: float
    merged: float = _HOST_MERGING

    @classmethod
    def typical(cls, setting: Setting, dtype: str = "float32") -> Rates:
        """Return the rates of a common machine: 50 GFLOP/s per thread, and 1.5 GB/s from disk or 10 GB/s from memory.

        For a GPU, they are those of an H200: 30 to 500 TFLOP/s, by the kernel and the `dtype` of the inputs. Copies
        to it run at 10 GB/s, and arrays that are on it are read at 1 TB/s.

        Raises
        ------
        DTypeError
            If `dtype` is not the name of one that inputs may have.
        """
        if dtype not in DTYPES:
            raise DTypeError.of("dtype", f"be one of {', '.join(DTYPES)}", repr(dtype), "give `plan.problem.dtype`")
        narrow, wide = _DEVICE_FLOPS.get(setting.kernel, _OTHER_DEVICE_FLOPS)
        flops = narrow if DTYPES[dtype].itemsize == 2 else wide
        if setting.devices:
            merged = _DEVICE_MERGING if setting.sums_on_device else _HOST_MERGING
            return cls(flops * len(setting.devices), _DEVICE_BYTES, merged)
        if setting.is_for_gpu:  # the arrays are on the GPU
            return cls(flops, _DEVICE_MERGING, _DEVICE_MERGING)
        return cls(50e9 * setting.n_cpus, 1.5e9 if setting.is_staged else 10e9)


@dataclass(frozen=True, slots=True)
class Run:
    """Amount of work in a run, and the number of pieces that it comes in.

    Parameters
    ----------
    flops : int
        Floating-point operations of the matrix products.
    moved : Traffic
        Bytes that are moved.
    workers, blocks : int
        Number of tasks for each block of heads, and number of blocks of heads.
    reads : TaskReads
        Kernel calls and slices for each block of heads.
    decoded : float
        Bytes of the chunks that are read; 0 if no input has any.
    writes : float
        Number of times that a chunk of the output is written. Each time but the first, it is read before.
    setting : Setting
        Resources and options of the run.
    is_streamed : bool
        Whether a task starts before all its keys are read.
    is_summed : bool
        Whether results of different tasks are added up.
    heaviest : float
        Work of the heaviest task, relative to the mean.
    n_tiles : int
        Number of tiles of a task, before the mask is applied.
    """

    flops: int
    moved: Traffic
    workers: int
    blocks: int
    reads: TaskReads
    decoded: float
    writes: float
    setting: Setting
    is_streamed: bool
    is_summed: bool
    heaviest: float
    n_tiles: int

    def seconds(self, rates: Rates) -> float:
        """Predict the time of a run in which computing and reading overlap."""
        return self._on_devices(rates) if self.setting.devices else self._on_host(rates)

    @property
    def _n_tasks(self) -> int:
        return self.workers * self.blocks

    @property
    def _making(self) -> float:
        """Seconds to create a task and hand it on, independent of its work."""
        return _TASK_SECONDS + self.n_tiles * _TILE_SECONDS

    def _on_host(self, rates: Rates) -> float:
        """Predict the time if tasks share one processor, and the output is written in between."""
        computing, reading = self._computing(rates), self._reading(rates)
        longer, shorter = max(computing, reading), min(computing, reading)
        writing = (self.moved.spilled + self.moved.written) / rates.bytes + self._rewriting(rates)
        merging = self.moved.results / rates.merged
        return longer + _BESIDES * shorter + writing + merging + self._n_tasks * self._making

    def _on_devices(self, rates: Rates) -> float:
        """Predict the time on devices that each take task after task, and copy the next while they compute.

        A device is idle while its first task is copied in, while its last result is copied back, and once no tasks are
        left. Each device should therefore get several tasks, each a small part of the work. The heaviest task is
        assumed to be the last, as with a causal mask.
        """
        n_devices, n_tasks = len(self.setting.devices), max(self._n_tasks, 1)
        computing = self.flops / n_tasks / (rates.flops / n_devices)
        reading = (self._reading(rates) if self.decoded else self.moved.read / rates.bytes) / n_tasks
        first_copy = reading * min(1.0, 3 * self.workers / max(self.reads.slices, 1)) if self.is_streamed else reading
        returning, at_the_end = (self.moved.results + self.moved.written) / rates.bytes, 0.0
        if self.is_summed:
            stays_there = self.setting.sums_on_device
            returning = 0.0 if stays_there else self.moved.results / rates.bytes
            at_the_end = self.moved.results / rates.merged + (1 + stays_there) * self.moved.written / rates.bytes
        returning, at_the_end = returning / n_tasks, at_the_end + self._rewriting(rates)
        call_seconds = _CALL_SECONDS + _MERGE_SECONDS * (self.is_streamed or self.is_summed)
        thread = reading + returning + self._making + self.reads.calls / self.workers * call_seconds
        n_before = -(-n_tasks // n_devices) - 1  # tasks of one device before its last
        last_task = max(computing, thread - first_copy - returning) + returning
        uneven = n_tasks / n_devices + (self.heaviest - 1) * (1 - 1 / n_devices) - (n_before + 1)
        return first_copy + n_before * max(computing, thread) + last_task + max(uneven, 0) * computing + at_the_end

    def _computing(self, rates: Rates) -> float:
        setting, calls = self.setting, self.reads.calls * self.blocks
        seconds = self.flops / rates.flops
        is_apart = not (setting.is_one_by_one or setting.shares_tasks)
        if is_apart and self._n_tasks:  # each task has one CPU, and some have none in the last round
            seconds *= -(-self._n_tasks // setting.n_cpus) * setting.n_cpus / self._n_tasks
        is_alone = setting.has_own_threads and setting.is_one_by_one and self.flops <= SHARED_FLOPS * calls
        call_seconds = _LONE_CALL_SECONDS if setting.has_own_threads and setting.is_one_by_one else _CALL_SECONDS
        return seconds * (setting.threads if is_alone else 1) + calls * call_seconds

    def _rewriting(self, rates: Rates) -> float:
        return decoding_seconds(2 * (self.writes - 1) * self.moved.written, 0, rates)

    def _reading(self, rates: Rates) -> float:
        slices = self.reads.slices * self.blocks if self.setting.is_staged else 0
        if not self.decoded:
            return self.moved.read / rates.bytes + slices * _SLICE_SECONDS
        return decoding_seconds(self.decoded, slices, rates)


def scattering_seconds(mask: Mask, call: CallShape, block_bytes: int, reads: TaskReads) -> float:
    """Predict what a block of heads takes beyond `Run.seconds` if a mask scatters the keys that are read.

    Calls and slices then have few scores each, so the time for their rows, and in Python, is no longer negligible.
    """
    of_mask = call.n_queries * mask.most_spans * _SPAN_SECONDS + call.n_small_blocks * _BLOCK_SECONDS
    of_mask = _TABLES_SECONDS + of_mask * (1 + _SMALL_BLOCK / block_bytes)
    of_results = call.n_heads * call.n_queries * call.widest_bytes / _ROW_BYTES
    n_masks = call.n_heads if prod(mask.lead[-1:]) > 1 else 1 if mask.is_shared else call.batch
    return reads.calls * (n_masks * of_mask + of_results) + reads.slices * _SCATTERED_SLICE_SECONDS


def decoding_seconds(n_bytes: float, n_slices: float, rates: Rates) -> float:
    """Predict the time to read and decompress chunks of so many bytes, which some slices need."""
    return n_bytes * (1 / rates.bytes + 1 / _DECODED_BYTES) + n_slices * _CHUNKED_SECONDS
