"""How finely a plan cuts its work beyond the layout, and the resources and options that it runs with."""

from dataclasses import asdict, dataclass, field
from math import prod
from typing import Any, Literal, Self

from cqs.checks import true_or_false, whole_number
from cqs.machine import available_cpus
from cqs.problem import DTYPES, AttentionProblem
from cqs.schedule.task import HeadBlock
from cqs.units import format_bytes

__all__ = [
    "ARRAY_BLOCK_BYTES", "BLOCK_BYTES", "DEVICE_BLOCK_BYTES", "PLAIN_BLOCK_BYTES", "RUN_RESULTS", "STACK_NUMBERS",
    "Grain", "Setting", "block_steps", "head_block", "largest_block", "largest_heads", "longest_axis", "n_head_blocks",
]  # fmt: skip

BLOCK_BYTES = 2 << 20  # size of a kernel's block of scores; fastest in benchmarks, see docs/decisions
DEVICE_BLOCK_BYTES = 64 << 20  # the same for a GPU, where small blocks leave it idle
PLAIN_BLOCK_BYTES = 256 << 20  # for unchanged scores there, which need no copies, and less time than Python does
ARRAY_BLOCK_BYTES = 32 << 20  # for a head in array code there, which holds up to eight blocks
STACK_NUMBERS = 1 << 26  # in a block of the blockwise kernel, over all of its heads
_LEAST_BLOCK_BYTES = 1 << 10  # so that a block has at least one row in every kernel
RUN_RESULTS = 128  # results that are merged in one chain; each merge rounds, so thousands would lose digits


@dataclass(frozen=True, slots=True)
class Grain:
    """How finely work is cut. This fixes the order of additions, and so the last bits of the result.

    Parameters
    ----------
    kv_heads : int or None
        Number of key heads of a batch entry that a task computes, with the query heads that share them. None means
        all heads of all batch entries.
    row_groups : int or None
        Number of groups that strategy "tiles" cuts the queries into. By default tiles are nearly square.
    rows, keys : int or None
        Number of queries of one kernel call, and number of keys read for it. The keys are then streamed: each part is
        read, used and freed, while the queries and their sums stay in memory. None means that a task reads its keys
        once and keeps them until it is done.
    block_bytes : int
        Size of a kernel's block of scores, in bytes; at least 1024.
    entries : int
        Number of batch entries that a task computes, unless `kv_heads` is None. They are neighbours along the longest
        batch dimension.
    gap : int or None
        If it is given, a task reads only the runs of keys that its own heads see, and the gaps between them that have
        at most so many keys. Short runs of streamed keys then share a kernel call; see `cqs.schedule.gathering`.
    stack : int or None
        Most query heads in a block of gradients or maps on a GPU, each with scores of `block_bytes`. None means that
        only short heads share a block, within that size.
    has_large_bundles : bool or None
        Whether large strips share kernel calls, too; see `cqs.schedule.bundling.bundled_rows`. None means that they do
        unless there is a memory budget. A job fixes it, since its runs may have different budgets.
    """

    kv_heads: int | None = None
    row_groups: int | None = None
    rows: int | None = None
    keys: int | None = None
    block_bytes: int = BLOCK_BYTES
    entries: int = 1
    gap: int | None = None
    stack: int | None = None
    has_large_bundles: bool | None = None

    def __post_init__(self) -> None:
        remedy = "let `Scheduler` choose it"
        for name in self.__slots__:
            value, least = getattr(self, name), {"block_bytes": _LEAST_BLOCK_BYTES, "gap": 0}.get(name, 1)
            if value is not None and name == "has_large_bundles":
                object.__setattr__(self, name, true_or_false(name, value, remedy))
            elif value is not None or name in ("block_bytes", "entries"):
                object.__setattr__(self, name, whole_number(name, value, least, remedy))

    @property
    def is_streamed(self) -> bool:
        """Whether keys are read in parts while the queries stay, rather than kept until the task is done."""
        return self.keys is not None

    @property
    def keys_of_a_run(self) -> int:
        """Number of streamed keys whose results are merged with each other, and only then with earlier ones; or 0."""
        return RUN_RESULTS * (self.keys or 0)

    def has_runs(self, problem: AttentionProblem) -> bool:
        """Whether a query may see more keys than a run has, so that streamed queries need two sums each."""
        return self.is_streamed and problem.n_keys > self.keys_of_a_run and problem.mask.most_seen > self.keys_of_a_run

    @property
    def divides(self) -> str:
        """What the blocks of a plan are made of, in words."""
        return "batch entries" if self.entries > 1 else "heads"


@dataclass(frozen=True, slots=True)
class Setting:
    """The resources and options that a plan runs with.

    They determine the peak memory of a call. Two of them can change the last bits of the result: the kernel, and,
    unless the grain fixes `has_large_bundles`, whether there is a memory budget.

    Parameters
    ----------
    kernel : str
        Name of the kernel.
    threads : int
        Number of compute threads.
    in_flight : int
        Number of tasks that run at the same time. Each has an equal share of the threads.
    call_parts : int
        Number of parts of a kernel call that threads can share, such as its heads. 0 if they share its blocks of rows.
    executor_workers : int
        Number of tasks that an executor computes at the same time; 0 without an executor.
    is_staged : bool
        Whether inputs are read into memory, for example from a file, rather than viewed in place.
    has_strided_keys : bool
        Whether keys or values have strides that BLAS does not take, so that blocks are copied; for CuPy also queries.
    output : {"new", "given", "written"}
        Whether the call allocates the output, is given an array for it, or writes rows out as they are completed.
    output_dtype : str or None
        Dtype of the output. None means the dtype of the inputs.
    keeps_lse : bool
        Whether to return the log-sum-exp of all queries.
    is_spilled : bool
        Whether incomplete sums are kept in a scratch file instead of in memory. With devices, whether they are kept in
        host memory instead of device memory.
    keeps_results : bool
        Whether the results of tasks are saved in a job directory, and may be loaded from there.
    only_merges : bool
        Whether all results are loaded from there, so that no memory is counted for inputs and kernels.
    changes_scores : bool
        Whether scores are modified (softcap, bias, `score_mod`), which needs temporary blocks of scores.
    score_options : tuple of str
        Names of those three that were given, which `Worker.of` compares with its own. Empty if they are not known.
    only_caps_and_biases : bool
        Whether there are changes, and no `score_mod` is among them. The compiled kernel needs no blocks for those.
    differentiates_scores : bool
        Whether gradients pass through a `score_mod`, which needs further blocks.
    has_sink_logits : bool
        Whether every softmax has an additional sink term, which the `Tiler` applies to complete rows.
    read_bytes : int
        Most bytes that reading a slice of an input needs beyond the slice itself, such as a decompressed chunk.
    cached_bytes : int
        Bytes of chunks that stay in memory between reads and writes, as in HDF5.
    query_chunk, key_chunk, out_chunk : tuple of int
        Shape of the chunks on disk of q, of k or v, and of the output: `(*B, H, tokens)`, in query heads. Empty if any
        slice can be read, or written.
    swept_bytes, swept_chunk : int, tuple of int
        Size of a mask or bias in a mapped file that does not stay cached, and the batch entries and heads that share
        each of its numbers, as a chunk. Every block of these heads reads it again.
    memory : int or None
        Memory budget in bytes. With devices, the budget of each device.
    devices : tuple of str
        Names of the devices that inputs are copied to and tasks run on. Empty if tasks run where the inputs are.
    passed_over : tuple of (str, str)
        Names of the kernels that would be preferred, each with the reason why it cannot be used.
    """

    kernel: str = "numpy"
    threads: int = field(default_factory=available_cpus)
    in_flight: int = field(default_factory=available_cpus)
    call_parts: int = 0
    executor_workers: int = 0
    is_staged: bool = False
    has_strided_keys: bool = False
    output: Literal["new", "given", "written"] = "new"
    output_dtype: str | None = None
    keeps_lse: bool = True
    is_spilled: bool = False
    keeps_results: bool = False
    only_merges: bool = False
    changes_scores: bool = False
    score_options: tuple[str, ...] = ()
    only_caps_and_biases: bool = False
    differentiates_scores: bool = False
    has_sink_logits: bool = False
    read_bytes: int = 0
    cached_bytes: int = 0
    query_chunk: tuple[int, ...] = ()
    key_chunk: tuple[int, ...] = ()
    out_chunk: tuple[int, ...] = ()
    swept_bytes: int = 0
    swept_chunk: tuple[int, ...] = ()
    memory: int | None = None
    devices: tuple[str, ...] = ()
    passed_over: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        for name in (
            "score_options",
            "query_chunk",
            "key_chunk",
            "out_chunk",
            "swept_chunk",
            "devices",
        ):  # JSON has lists instead of tuples
            object.__setattr__(self, name, tuple(getattr(self, name)))
        object.__setattr__(self, "passed_over", tuple((name, reason) for name, reason in self.passed_over))

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as JSON values. Those of rare cases are left out unless they are set."""
        rare = "swept_bytes", "swept_chunk", "only_merges", "score_options"
        return {name: x for name, x in asdict(self).items() if x or name not in rare}

    @classmethod
    def from_dict(cls, values: dict[str, Any]) -> Self:
        """Create a setting from its fields as JSON values. Raise a TypeError or ValueError if they are not valid."""
        setting, example = cls(**values), cls(output_dtype="", memory=0)
        for name in cls.__slots__:
            value, kind = getattr(setting, name), type(getattr(example, name))
            if type(value) is not kind and not (value is None and name in ("output_dtype", "memory")):
                raise TypeError(f"`{name}` is {value!r}")
        least = min(setting.threads, setting.in_flight, setting.call_parts + 1, setting.executor_workers + 1)
        if least < 1 or setting.output_dtype not in (None, *DTYPES):
            raise ValueError("the numbers of threads and tasks, or the dtype of the output")
        are_sizes = all(type(n) is int and n > 0 for chunk in (*setting.chunks, setting.swept_chunk) for n in chunk)
        if not are_sizes or not all(isinstance(x, str) for x in (*setting.devices, *setting.score_options)):
            raise ValueError("the chunks, the devices or the options of scores")
        return setting

    @property
    def chunks(self) -> list[tuple[int, ...]]:
        """Shapes of the chunks of inputs and output, of those that have any."""
        return [chunk for chunk in (self.query_chunk, self.key_chunk, self.out_chunk) if chunk]

    def remedies_for_chunks(self, least_bytes: int) -> list[str]:
        """Return what to do if the chunks of files take most of the least budget of a call."""
        remedies = []
        if 2 * self.read_bytes > least_bytes:
            remedies.append(f"use smaller chunks: reading and writing one takes {format_bytes(self.read_bytes)}")
        if 2 * self.cached_bytes > least_bytes:
            remedies.append(f"open files with a smaller `rdcc_nbytes`: HDF5 keeps {format_bytes(self.cached_bytes)}")
        return remedies

    @property
    def is_one_by_one(self) -> bool:
        """Whether tasks run one after the other, each on all threads."""
        return self.in_flight == 1

    @property
    def is_advice(self) -> bool:
        """Whether `in_flight` only suits these threads, so that an engine with more threads may run more tasks."""
        return self.threads > 1 and self.memory is None and not self.is_staged

    @property
    def n_cpus(self) -> int:
        """Number of CPUs that compute at a time. An executor gets two tasks for each of its workers."""
        return max(self.threads, self.in_flight // 2)

    @property
    def is_for_gpu(self) -> bool:
        """Whether the kernel runs only on GPUs."""
        return self.kernel in ("cudnn", "fused", "gemm")

    @property
    def n_sums(self) -> int:
        """Numbers per result row besides the output: log-sum-exp and, except on a GPU, its rounding error."""
        return 1 if self.is_for_gpu else 2

    @property
    def has_own_threads(self) -> bool:
        """Whether the kernel computes NumPy arrays on its own thread pool."""
        return self.kernel in ("numba", "numpy")

    @property
    def most_sharing(self) -> int:
        """Most threads that can share a kernel call; 0 if that depends on its rows."""
        return self.call_parts or (0 if self.has_own_threads else 1)

    @property
    def computing_kernel(self) -> str:
        """Name of the kernel that computes the blocks: the compiled one passes a `score_mod` on to NumPy's."""
        return (
            "numpy" if self.kernel == "numba" and self.changes_scores and not self.only_caps_and_biases else self.kernel
        )

    @property
    def shares_tasks(self) -> bool:
        """Whether several threads of this process can compute one task together."""
        return self.has_own_threads and self.threads > 1 and (self.is_one_by_one or not self.is_staged)

    @property
    def may_spill(self) -> bool:
        """Whether sums may be kept in a scratch file. That needs NumPy arrays, not arrays of other libraries."""
        return self.has_own_threads or len(self.devices) > 0

    @property
    def sums_on_device(self) -> bool:
        """Whether incomplete sums stay on the device, which needs a single device and no spilled or saved results."""
        return len(self.devices) == 1 and not self.is_spilled and not self.keeps_results

    def is_in_place(self, problem: AttentionProblem) -> bool:
        """Whether sums are accumulated in the output itself, which needs an array of the accumulator dtype."""
        if self.devices:  # the output is in host memory
            return False
        return self.output != "written" and (self.output_dtype or problem.dtype) == problem.accumulator_dtype


def n_head_blocks(problem: AttentionProblem, grain: Grain) -> int:
    """Return the number of blocks that the batch entries and heads are cut into."""
    if grain.kv_heads is None:
        return 1
    return prod(-(-n // step) for n, step in block_steps(problem, grain))


def largest_heads(problem: AttentionProblem, grain: Grain) -> int:
    """Return the most query heads of a task, over all of its batch entries."""
    return prod(largest_block(problem, grain)) * problem.n_heads // max(problem.n_kv_heads, 1)


def largest_block(problem: AttentionProblem, grain: Grain) -> tuple[int, int]:
    """Return the most batch entries of a task, and the most key heads of each."""
    if grain.kv_heads is None:
        return prod(problem.batch), problem.n_kv_heads
    return min(grain.entries, max((1, *problem.batch))), grain.kv_heads


def head_block(problem: AttentionProblem, grain: Grain, i: int) -> HeadBlock | None:
    """Return the i-th block of batch entries and heads, or None if a task has all of them."""
    if grain.kv_heads is None:
        return None
    steps, parts = block_steps(problem, grain), list[range]()
    for n, step in reversed(steps):
        i, place = divmod(i, -(-n // step))
        parts.insert(0, range(n)[place * step : (place + 1) * step])
    keys, shared = parts.pop(), problem.n_heads // problem.n_kv_heads
    batch = tuple(part if step > 1 else part.start for part, (_, step) in zip(parts, steps, strict=False))
    return HeadBlock(batch, range(keys.start * shared, keys.stop * shared), keys)


def block_steps(problem: AttentionProblem, grain: Grain) -> list[tuple[int, int]]:
    """Return the length of each axis of `(*B, G)`, and how much of it a block has."""
    assert grain.kv_heads is not None
    longest = longest_axis(problem.batch)
    batch = [(n, grain.entries if axis == longest else 1) for axis, n in enumerate(problem.batch)]
    return [*batch, (problem.n_kv_heads, grain.kv_heads)]


def longest_axis(batch: tuple[int, ...]) -> int | None:
    """Return the batch dimension along which a task may have several entries; None if there is none."""
    return max(reversed(range(len(batch))), key=batch.__getitem__, default=None)
