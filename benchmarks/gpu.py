"""Speed on a GPU: cqs, compared with each backend of torch's attention and with stream-cqsa.

    python benchmarks/gpu.py                      # tables, and benchmarks/results/gpu.json, in less than 8 minutes
    python benchmarks/gpu.py --parts resident     # or host, float; with --longest 16384 for a quick look

There are three parts:

- resident: bfloat16 arrays on the device, 16 heads.
- host: causal attention on float16 arrays in host memory, under budgets of device memory. The rate is compared with
  that of arrays on the device, and under the smallest and the largest budget with stream-cqsa, which calls torch's
  attention where all fits. The share of copying that overlaps with computing is shown.
- float: float32 and float64 arrays on the device.

Contestants take turns, and times are medians. If the arrays are on the device, its own clock is used. A contestant that
fails or has no kernel for a case is listed with its error. TFLOP/s count 4 H N^2 D operations, half of that for causal.
A case that would probably not finish within `--seconds` is skipped and listed. Results are written after every case.
Expect that of the longest sequences in host memory, where the budgets begin to matter. To measure them, run again with
`--parts host --seconds 900` and another `--out`.

From 4096 tokens on, sequence lengths of the resident part are divisible by every W. Otherwise cuDNN would need a graph
for each group size and for each sum of sizes, and building these graphs would take most of the time. Even so, W > 1
is only measured at 4k, 16k and 128k tokens.
"""

import argparse
import gc
import json
import math
import random
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

import cqs
from cqs.backend import CudaDevice
from cqs.backend.cuda_libraries import import_cupy
from cqs.errors import CQSError
from cqs.events import DeviceBusy
from cqs.kernels import cudnn_missing
from cqs.trace import hidden_share

WORKERS = (1, 7, 31, 133)
BUDGETS = (2, 8, 32)  # GiB
PARTS = ("resident", "host", "float")
_EVEN = 4123  # tokens; the least common multiple of 7, 31 and 133
_ONE_WORKER = (2 * _EVEN, 8 * _EVEN, 16 * _EVEN)  # tokens at which no other W is measured
_TYPICAL_FLOPS, _LONG, _CONTESTANTS = 3e14, 20, 6  # to estimate durations: FLOP/s, seconds of a long run, contestants
_MOST_DRAWN = 1 << 24  # random numbers; longer arrays repeat them
_NO_TORCH = "torch with CUDA is not installed"


@dataclass(frozen=True)
class Case:
    """One problem; every contestant computes it."""

    part: str
    n_heads: int
    n_tokens: int
    width: int
    dtype: str
    is_causal: bool

    @property
    def flops(self) -> float:
        """Floating-point operations of the two matrix products."""
        return 4 * self.n_heads * self.n_tokens**2 * self.width / (2 if self.is_causal else 1)

    @property
    def least_seconds(self) -> float:
        """Estimated time to measure the case in seconds, without fixed costs such as compilation."""
        seconds = self.flops / _TYPICAL_FLOPS
        return _CONTESTANTS * seconds * (1 if seconds > _LONG else 2)

    def numbers(self, seed: int) -> Any:
        """Return a random array; a long one repeats its numbers, as drawing all of them would take too long."""
        shape = (self.n_heads, self.n_tokens, self.width)
        dtype: Any = self.dtype
        if self.dtype == "bfloat16":
            import ml_dtypes

            dtype = ml_dtypes.bfloat16
        few = np.random.default_rng(seed).standard_normal(min(math.prod(shape), _MOST_DRAWN), dtype=np.float32)
        return np.resize(few.astype(dtype), shape)


def cases(parts: list[str], longest: int, shortest: int = 4096) -> Iterator[Case]:
    """Yield the cases of all parts, ordered by sequence length."""
    for n in (2**i for i in range(shortest.bit_length() - 1, 23)):
        if n > longest:
            return
        for width in (64, 128):
            for is_causal in (False, True):
                if "resident" in parts and n <= 131072:
                    yield Case("resident", 16, n * _EVEN // 4096 if n >= 4096 else n, width, "bfloat16", is_causal)
        if "float" in parts and n <= 32768:
            yield Case("float", 16, n, 64, "float32", False)
            yield Case("float", 16, n, 64, "float64", False)
        if "host" in parts and n >= 4 * shortest:
            yield Case("host", 8, n, 64, "float16", True)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--shortest", type=int, default=4096)
    parser.add_argument("--longest", type=int, default=4 << 20)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=450)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "gpu.json")
    options = parser.parse_args(arguments)
    try:
        machine = describe_machine()
    except CQSError as error:
        parser.exit(2, f"{error}\n")
    rows: list[dict[str, Any]] = []
    result: dict[str, Any] = {"machine": machine, "rows": rows, "left_out": [], "targets": []}
    options.out.parent.mkdir(parents=True, exist_ok=True)
    start = time.perf_counter()
    # torch cannot be made to work on the null stream, so events on that stream would not time it
    with import_cupy().cuda.Stream(non_blocking=True):
        for case in cases(options.parts, options.longest, options.shortest):
            if "stopped" in result or time.perf_counter() - start + case.least_seconds > options.seconds:
                result["left_out"].append(asdict(case))
                continue
            try:
                rows += measure(case, options.rounds)
            except Exception as error:  # after an illegal access, for example, CUDA refuses everything
                result["stopped"] = f"{type(error).__name__}: {str(error)[:200]}"
                result["left_out"].append(asdict(case))
                continue
            report_case(case, rows)
            result["targets"] = targets(rows)
            options.out.write_text(json.dumps(result, indent=1) + "\n")
    report(result)
    options.out.write_text(json.dumps(result, indent=1) + "\n")


def describe_machine() -> dict[str, Any]:
    """Return the hardware and library versions that the figures depend on."""
    cupy, device = import_cupy(), CudaDevice(0)
    runtime = cupy.cuda.runtime
    torch = torch_with_cuda()
    return {
        "gpu": device.name,
        "free_gib": round(device.free_bytes() / 2**30, 1),
        "driver": runtime.driverGetVersion(),
        "cuda": runtime.runtimeGetVersion(),
        "cupy": cupy.__version__,
        "cudnn": cudnn_missing() or import_module("cudnn").backend_version(),  # without it, `gemm` is measured
        "torch": torch and torch.__version__,
        "torch_cudnn": torch and torch.backends.cudnn.version(),
        "cqs": cqs.__version__,
    }


def measure(case: Case, rounds: int) -> list[dict[str, Any]]:
    """Time every contestant on one case, in turns, after a warm-up; each until it has run for a second."""
    give_back_memory()
    contestants, times = contestants_of(case), {}
    errors: dict[str, str] = {}

    def run(name: str) -> float:
        """Time one contestant; record its error if it fails, so that the others still run."""
        try:
            return timed(contestants[name])
        except Exception as error:
            errors[name] = f"{type(error).__name__}: {str(error)[:200]}"
            return math.nan

    for name in contestants:  # warm-up, which compiles kernels; a long run counts, as compiling is about 1 % of it
        seconds = run(name)
        if seconds > _LONG:
            times[name] = [seconds]
    for seed in range(rounds):
        for name in random.Random(seed).sample(list(contestants), len(contestants)):  # a GPU that was busy is slower
            if name not in errors and sum(times.get(name, ())) < 1:
                seconds = run(name)
                if name not in errors:
                    times.setdefault(name, []).append(seconds)
    rows = []
    for name, contestant in contestants.items():
        row = asdict(case) | {"name": name}
        if name in errors:
            rows.append(row | {"error": errors[name]})
        else:
            seconds = statistics.median(times[name])
            rows.append(row | {"seconds": seconds, "tflops": case.flops / seconds / 1e12} | contestant.note())
    return rows


def contestants_of(case: Case) -> dict[str, Contestant]:
    """Return the contestants by name; if inputs cannot be created, an entry that raises the reason when it is run."""
    contestants: dict[str, Contestant] = {}
    try:
        contestants.update(on_host(case) if case.part == "host" else on_device(case))
    except Exception as error:
        contestants["others"] = missing(f"no inputs for them: {type(error).__name__}: {str(error)[:200]}")
    return contestants


def missing(reason: str) -> Contestant:
    """Return a contestant that only raises the reason why it is missing."""

    def run() -> object:
        raise LookupError(reason)

    return Contestant(run)


def give_back_memory() -> None:
    """Empty the memory pools of CuPy and torch, since neither can use memory that the other caches."""
    gc.collect()
    import_cupy().get_default_memory_pool().free_all_blocks()
    torch = torch_with_cuda()
    if torch is not None:
        torch.cuda.empty_cache()


@dataclass
class Contestant:
    """A function to time, by the device's clock or by wall time, and a function that returns notes on the last run."""

    run: Callable[[], object]
    is_on_device: bool = True
    note: Callable[[], dict[str, Any]] = dict


def timed(contestant: Contestant) -> float:
    """Run a contestant once and return the time in seconds."""
    cuda = import_cupy().cuda
    cuda.runtime.deviceSynchronize()
    if not contestant.is_on_device:
        start = time.perf_counter()
        contestant.run()
        return time.perf_counter() - start
    begin, end = cuda.Event(), cuda.Event()
    stream = cuda.get_current_stream()
    begin.record(stream)
    contestant.run()
    end.record(stream)
    end.synchronize()
    return float(cuda.get_elapsed_time(begin, end)) / 1e3


def on_device(case: Case) -> Iterator[tuple[str, Contestant]]:
    """Yield contestants for arrays on the device; torch and cqs use the same memory."""
    cupy = import_cupy()
    q, k, v = (cupy.asarray(case.numbers(seed)) for seed in range(3))
    for W in WORKERS[:1] if case.n_tokens in _ONE_WORKER else WORKERS:
        yield f"cqs W={W}", Contestant(lambda W=W: cqs.attention(q, k, v, workers=W, is_causal=case.is_causal))
    if case.dtype != "float64":
        other = "gemm" if case.dtype == "float32" else "fused"  # the next after the default
        yield f"cqs {other}", Contestant(lambda: cqs.attention(q, k, v, kernel=other, is_causal=case.is_causal))
    torch = torch_with_cuda()
    if torch is None:
        yield "torch", missing(_NO_TORCH)
        return
    from torch.nn.attention import SDPBackend, sdpa_kernel

    from cqs.backend.dlpack import cupy_as_tensor

    tensors = [cupy_as_tensor(x)[None] for x in (q, k, v)]
    for backend in (SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION):

        def run(backend: Any = backend) -> object:
            stream = torch.cuda.ExternalStream(cupy.cuda.get_current_stream().ptr)
            with torch.cuda.stream(stream), sdpa_kernel(backend):
                return torch.nn.functional.scaled_dot_product_attention(*tensors, is_causal=case.is_causal)

        yield f"torch {backend.name.removesuffix('_ATTENTION').lower()}", Contestant(run)
    if case.n_tokens <= 8192:  # it allocates all T x S scores

        def plain() -> object:
            stream = torch.cuda.ExternalStream(cupy.cuda.get_current_stream().ptr)
            with torch.cuda.stream(stream), sdpa_kernel(SDPBackend.MATH):
                return torch.nn.functional.scaled_dot_product_attention(*tensors, is_causal=case.is_causal)

        yield "torch math", Contestant(plain)


def on_host(case: Case) -> Iterator[tuple[str, Contestant]]:
    """Yield contestants for arrays in host memory, and cqs with arrays on the device for comparison."""
    q, k, v = map(case.numbers, range(3))
    cupy = import_cupy()

    @cache
    def resident() -> list[Any]:
        return [cupy.asarray(x) for x in (q, k, v)]  # uploaded once, in the warm-up

    yield "cqs resident", Contestant(lambda: cqs.attention(*resident(), workers=1, is_causal=case.is_causal))
    for gib in BUDGETS:
        busy: list[DeviceBusy] = []
        options: dict[str, Any] = {"memory": f"{gib}GiB", "is_causal": case.is_causal, "backend": "cupy"}

        def run(options: dict[str, Any] = options, busy: list[DeviceBusy] = busy) -> object:
            busy.clear()
            return cqs.attention(q, k, v, on_event=lambda e: isinstance(e, DeviceBusy) and busy.append(e), **options)

        def note(options: dict[str, Any] = options, busy: list[DeviceBusy] = busy) -> dict[str, Any]:
            plan, hidden = cqs.plan(q, k, v, **options), hidden_share(busy)  # of the last run
            moved = {"read_bytes": plan.traffic.read, "hidden": hidden}
            return {"strategy": plan.strategy, "workers": plan.workers} | moved

        yield f"cqs {gib} GiB", Contestant(run, is_on_device=False, note=note)
        if gib in (min(BUDGETS), max(BUDGETS)):  # with all, the longest case would not fit into a run
            peer = partial(_stream_cqsa, (q, k, v), case.is_causal, options["memory"])
            yield f"stream-cqsa {gib} GiB", Contestant(peer, is_on_device=False)


def targets(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Compare ratios within the run with their targets."""
    comparisons: list[dict[str, Any]] = []

    def add(label: str, ratio: float, aim: float, at_least: bool) -> None:
        comparisons.append({"what": label, "got": ratio, "aim": aim, "met": ratio >= aim if at_least else ratio <= aim})

    fields = ("part", "n_heads", "n_tokens", "width", "dtype", "is_causal")
    by_case: dict[tuple[Any, ...], dict[str, float]] = {}
    for row in rows:
        if "seconds" in row:
            by_case.setdefault(tuple(row[name] for name in fields), {})[row["name"]] = row["seconds"]
    for (part, _, n, width, dtype, is_causal), seconds in by_case.items():
        title = f"{part} N={n} D={width} {dtype}{' causal' if is_causal else ''}"
        cqs_seconds, peers = seconds.get("cqs W=1"), [s for name, s in seconds.items() if name.startswith("torch")]
        if cqs_seconds and peers and (part == "float" or n >= 16384):
            aim = 1.0 if part == "float" else 0.95
            add(f"{title}: times torch's best", min(peers) / cqs_seconds, aim, at_least=True)
        if cqs_seconds and n >= 16384:
            for W in WORKERS[1:]:
                if f"cqs W={W}" in seconds:
                    add(f"{title}: W={W} of W=1", seconds[f"cqs W={W}"] / cqs_seconds, 1.05, at_least=False)
        for gib in BUDGETS:
            if "cqs resident" in seconds and f"cqs {gib} GiB" in seconds:
                share = seconds["cqs resident"] / seconds[f"cqs {gib} GiB"]
                add(f"{title}: {gib} GiB, of the resident rate", share, 0.9, at_least=True)
                if f"stream-cqsa {gib} GiB" in seconds:
                    ratio = seconds[f"stream-cqsa {gib} GiB"] / seconds[f"cqs {gib} GiB"]
                    add(f"{title}: {gib} GiB, times stream-cqsa", ratio, 1.0, at_least=True)
    return comparisons


def report_case(case: Case, rows: list[dict[str, Any]]) -> None:
    """Print the rows of one case."""
    print(f"\n{case.part}: H={case.n_heads} N={case.n_tokens} D={case.width} {case.dtype}", end="")
    print(" causal" if case.is_causal else "", flush=True)
    for row in rows:
        if all(row[name] == value for name, value in asdict(case).items()):
            figures = (
                f"{1e3 * row['seconds']:10.2f} ms {row['tflops']:7.1f} TFLOP/s" if "seconds" in row else row["error"]
            )
            hidden = row.get("hidden")
            share = "" if hidden is None else f", {hidden:.0%} of copying hidden behind computing"
            print(f"  {row['name']:20} {figures}{share}", flush=True)


def report(result: dict[str, Any]) -> None:
    """Print the targets, and the cases that were skipped."""
    print("\n" + ", ".join(f"{name}: {value}" for name, value in result["machine"].items()))
    print(f"\n{'aim':64} {'got':>7} {'wanted':>7}")
    for t in result["targets"]:
        print(f"{t['what']:64} {t['got']:7.2f} {t['aim']:7.2f} {'' if t['met'] else '  missed'}")
    reason = f"after {result['stopped']}" if "stopped" in result else "for lack of time"
    for case in result["left_out"]:
        print(f"left out {reason}: {case}")


def torch_with_cuda() -> Any:
    """Return PyTorch; None if it is not installed, or sees no GPU."""
    try:
        import torch
    except ImportError:
        return None
    return torch if torch.cuda.is_available() else None


def _stream_cqsa(qkv: Sequence[np.ndarray], is_causal: bool, memory: str) -> object:
    """Run stream-cqsa's attention on arrays in host memory, under a budget of device memory."""
    torch = torch_with_cuda()
    if torch is None:
        raise ImportError(_NO_TORCH)
    import stream_cqsa

    out = stream_cqsa.attention(
        *(torch.from_numpy(x[None]) for x in qkv), is_causal=is_causal, hardware={"cuda:0": memory}
    )
    return out.cpu()  # an output that fits on the device may be left there


if __name__ == "__main__":
    main()
