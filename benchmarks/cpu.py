"""Speed on the CPU: cqs with several worker counts, compared with torch, the plain formula in NumPy, and SGEMM.

    python benchmarks/cpu.py                 # a table, and benchmarks/results/cpu-<CPU>-<BLAS kernel>.json
    OPENBLAS_CORETYPE=SkylakeX python benchmarks/cpu.py
    python benchmarks/cpu.py --quick         # one shape, few repeats; saved only with --out
    python benchmarks/cpu.py --dtype bfloat16    # or float64

Every contestant has one turn in each round, so a drift in the machine's speed affects all of them. The order is random,
so no contestant always follows the same one. There is a pause before each turn, because the threads of OpenBLAS and
OpenMP spin for a while after a product and would slow down the next contestant. A turn has two calls. The first starts
with idle CPUs and cold caches. The second is the one that is compared, because the layers of a model also run back to
back. The medians of both over all rounds are saved. GFLOP/s count 4 H N^2 D operations, half of that for causal.
"""

import argparse
import json
import platform
import random
import re
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np

import cqs
from cqs.backend.blas import blas_libraries
from cqs.kernels.numba.modules import compiled, missing
from cqs.machine import available_cpus

SHAPES = [(8, 8192, 64), (8, 4096, 128), (8, 2048, 64), (1, 16384, 64)]
SHORT = [128, 256, 512, 1024]  # tokens; these calls run back to back, without a pause
WORKERS = [1, 7, 13, 31, 57]
PAUSE = 0.2  # seconds
CORES = {("25", 512): ["zen4"], ("26", 512): ["zen5"]}  # by family and bits of vectors; all are called "AMD EPYC"


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--dtype", choices=["float32", "float64", "float16", "bfloat16"], default="float32")
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    shapes, rounds = ([(8, 2048, 64)], 3) if options.quick else (SHAPES, options.rounds)
    machine = describe_machine()
    rows = [row for shape in shapes for row in measure_shape(*shape, rounds, options.dtype)]
    is_aimed = options.dtype == "float32"
    short = short_calls() if is_aimed else []
    result = {"machine": machine, "short": short, "rows": rows}
    result["targets"] = targets(rows, short[0]["cqs_ms"], machine["is_avx512"]) if is_aimed else []
    report(result)
    benchmark = "cpu" if is_aimed else f"cpu-{options.dtype}"
    path = options.out or Path(__file__).parent / "results" / f"{name_of(benchmark, machine)}.json"
    if options.out or not options.quick:
        path.write_text(json.dumps(result, indent=1) + "\n")


def name_of(benchmark: str, machine: dict[str, Any]) -> str:
    """Return the name of a machine's results file, such as cpu-amd-epyc-haswell-avx2."""
    model = re.sub(r"\(r\)|\(tm\)|\bprocessor\b|\bcpu\b|@.*", "", machine["cpu"].lower())
    vectors = ["amx"] if machine["amx"] else ["avx2"] if machine["vector_bits"] == 256 else []
    cores = CORES.get((machine["family"], machine["vector_bits"]), [])
    return "-".join([benchmark, *re.findall(r"[a-z0-9]+", model), *cores, machine["blas_kernel"].lower(), *vectors])


def started(description: str, rounds: int) -> tuple[int, dict[str, Any]]:
    """Read `--rounds`, give PyTorch all CPUs, and print the machine. Return the rounds and the machine."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=rounds)
    rounds = parser.parse_args().rounds
    _torch().set_num_threads(available_cpus())
    machine = describe_machine()
    print(", ".join(f"{name}: {value}" for name, value in machine.items()))
    return rounds, machine


def save(benchmark: str, machine: dict[str, Any], **result: Any) -> None:
    """Write the published results of a machine."""
    path = Path(__file__).parent / "results" / f"{name_of(benchmark, machine)}.json"
    path.write_text(json.dumps({"machine": machine, **result}, indent=1) + "\n")


def describe_machine() -> dict[str, Any]:
    """Return the hardware and library versions that the figures depend on."""
    np.ones((2, 2)) @ np.ones((2, 2))
    x = np.zeros((1, 1, 1), np.float32)
    blas = blas_libraries()[0]
    loops, vectors = (None if missing() else compiled(name, "float32") for name in ("loops", "vectors"))
    cpu = {name.strip(): value.strip() for name, _, value in (x.partition(":") for x in _lines("/proc/cpuinfo"))}
    return {
        "cpu": cpu.get("model name", platform.processor()),
        "family": cpu.get("cpu family"),
        "threads": available_cpus(),
        "python": platform.python_version(),
        "numpy": np.__version__,
        "blas": f"{blas.name} {blas.version}",
        "blas_kernel": blas.architecture,
        "is_avx512": blas.architecture in ("SkylakeX", "Cooperlake", "Sapphirerapids"),
        "vector_bits": None if vectors is None else 8 * vectors.VECTOR_BYTES,
        "amx": loops is not None and loops.has_amx(),
        "torch": _torch().__version__ if _torch() else None,
        "kernel": cqs.plan(x, x, x).setting.kernel,
    }


def measure_shape(H: int, N: int, D: int, rounds: int, dtype: str) -> list[dict[str, Any]]:
    """Time every contestant on one shape, full and causal; the NumPy contestants not in 16 bits."""
    rng, numpy_dtype = np.random.default_rng(0), np.dtype(getattr(ml_dtypes, dtype, dtype))
    q, k, v = (rng.standard_normal((H, N, D), dtype=np.float32).astype(numpy_dtype) for _ in range(3))
    square = rng.standard_normal((3072, 3072), dtype=np.float32)
    contestants: dict[tuple[str, bool], tuple[Callable[[], object], float]] = {
        ("sgemm", False): (lambda: square @ square, 2 * 3072**3)
    }
    for is_causal in (False, True):
        flops = 4 * H * N * N * D / (2 if is_causal else 1)
        for W in WORKERS:
            run = lambda W=W, c=is_causal: cqs.attention(q, k, v, workers=W, is_causal=c)  # noqa: E731
            contestants[f"cqs W={W}", is_causal] = run, flops
        if _torch():
            contestants["torch", is_causal] = torch_attention(q, k, v, is_causal), flops
        if numpy_dtype.itemsize == 2:
            continue
        run = lambda c=is_causal: cqs.attention(q, k, v, workers=1, is_causal=c, kernel="numpy")  # noqa: E731
        contestants["cqs W=1 by numpy", is_causal] = run, flops
        contestants["plain NumPy", is_causal] = (lambda c=is_causal: plain(q, k, v, c)), flops
    medians = medians_of_turns({key: run for key, (run, _) in contestants.items()}, rounds)
    rows = []
    for (name, is_causal), (_, flops) in contestants.items():
        after_pause, seconds = medians[name, is_causal]
        rows.append(
            {
                "H": H,
                "N": N,
                "D": D,
                "name": name,
                "is_causal": is_causal,
                "seconds": seconds,
                "gflops": flops / seconds / 1e9,
                "tokens_per_s": N / seconds,
                "seconds_after_a_pause": after_pause,
            }
        )
    return rows


def interleaved[Key](
    contestants: dict[Key, Callable[[], object]], rounds: int, pause: float = PAUSE, calls: int = 2
) -> dict[Key, float]:
    """Return the median time in seconds of the last call in each contestant's turns."""
    return {key: medians[-1] for key, medians in medians_of_turns(contestants, rounds, pause, calls).items()}


def medians_of_turns[Key](
    contestants: dict[Key, Callable[[], object]], rounds: int, pause: float = PAUSE, calls: int = 2
) -> dict[Key, list[float]]:
    """Return the median time in seconds of each call in a turn, for every contestant.

    Contestants have one turn of `calls` calls in each round, in random order. An additional first round is not counted.
    """
    times: dict[Key, list[list[float]]] = {key: [[] for _ in range(calls)] for key in contestants}
    lot = random.Random(0)
    for _ in range(rounds + 1):
        for key in lot.sample(list(contestants), len(contestants)):
            time.sleep(pause)
            for call_times in times[key]:
                start = time.perf_counter()
                contestants[key]()
                call_times.append(time.perf_counter() - start)
    return {key: [statistics.median(call_times[1:]) for call_times in turns] for key, turns in times.items()}


def plain(q: np.ndarray, k: np.ndarray, v: np.ndarray, is_causal: bool) -> np.ndarray:
    """Compute attention by the plain formula, one head at a time."""
    N, D = q.shape[-2:]
    out = np.empty_like(q)
    for h in range(len(q)):
        scores = q[h] @ k[h].T * np.float32(D**-0.5)
        if is_causal:
            scores[np.arange(N)[:, None] < np.arange(N)] = -np.inf
        scores -= scores.max(axis=-1, keepdims=True)
        np.exp(scores, out=scores)
        out[h] = (scores @ v[h]) / scores.sum(axis=-1, keepdims=True)
    return out


def torch_attention(q: np.ndarray, k: np.ndarray, v: np.ndarray, is_causal: bool) -> Callable[[], object]:
    """Return a call of torch's attention with the same inputs, on all available CPUs."""
    torch = _torch()
    torch.set_num_threads(available_cpus())
    tensors = [torch.from_numpy(x[None].astype(np.float64)).to(getattr(torch, q.dtype.name)) for x in (q, k, v)]
    return lambda: torch.nn.functional.scaled_dot_product_attention(*tensors, is_causal=is_causal)


def short_calls() -> list[dict[str, Any]]:
    """Return the median times of short calls with 8 heads, in milliseconds, for cqs and for torch if installed."""
    rows = []
    for N in SHORT:
        q, k, v = np.random.default_rng(0).standard_normal((3, 8, N, 64), dtype=np.float32)
        for is_causal in (False, True):
            run = lambda q=q, k=k, v=v, c=is_causal: cqs.attention(q, k, v, is_causal=c)  # noqa: E731
            contestants = {"cqs_ms": run} | ({"torch_ms": torch_attention(q, k, v, is_causal)} if _torch() else {})
            n_calls = max(200 * SHORT[0] // N, 20)
            times = {name: 1e3 * _median_of_calls(run, n_calls) for name, run in contestants.items()}
            rows.append({"H": 8, "N": N, "D": 64, "is_causal": is_causal, **times})
    return rows


def _median_of_calls(run: Callable[[], object], n_calls: int) -> float:
    times = []
    for _ in range(n_calls):
        start = time.perf_counter()
        run()
        times.append(time.perf_counter() - start)
    return statistics.median(times)


def targets(rows: list[dict[str, Any]], small_ms: float, is_avx512: bool) -> list[dict[str, Any]]:
    """Compare ratios within the run, and the time of a small call, with their targets."""
    seconds = {(r["H"], r["N"], r["D"], r["name"], r["is_causal"]): r["seconds"] for r in rows}
    gflops = {(r["H"], r["N"], r["D"], r["name"], r["is_causal"]): r["gflops"] for r in rows}
    comparisons = [{"what": "call at (8, 128, 64), ms", "got": small_ms, "aim": 1.0, "met": small_ms < 1.0}]

    def add(label: str, ratio: float, aim: float, at_least: bool) -> None:
        comparisons.append({"what": label, "got": ratio, "aim": aim, "met": ratio >= aim if at_least else ratio <= aim})

    for H, N, D in dict.fromkeys((r["H"], r["N"], r["D"]) for r in rows):
        shape = f"({H}, {N}, {D})"
        cqs_seconds = seconds[H, N, D, "cqs W=1", False]
        if (H, N, D, "torch", False) in seconds:
            aim = {64: (0.95, 1.6), 128: (1.1, 2.0)}[D][is_avx512]
            add(f"{shape} times torch", seconds[H, N, D, "torch", False] / cqs_seconds, aim, at_least=True)
        rate = gflops[H, N, D, "cqs W=1", False] / gflops[H, N, D, "sgemm", False]
        add(f"{shape} of SGEMM", rate, {64: 0.65, 128: 0.75}[D], at_least=True)
        for W in WORKERS:
            full, causal = (seconds[H, N, D, f"cqs W={W}", c] for c in (False, True))
            add(f"{shape} W={W}: causal of full", causal / full, 0.6, at_least=False)
            if W > 1 and (N >= 8192 or N == 2048):
                add(f"{shape} W={W} of W=1", full / cqs_seconds, 1.10 if N >= 8192 else 1.3, at_least=False)
    return comparisons


def report(result: dict[str, Any]) -> None:
    """Print the tables."""
    print(", ".join(f"{name}: {value}" for name, value in result["machine"].items()))
    print(f"\n{'H':>3} {'N':>6} {'D':>4}  {'':16} {'full':>18} {'causal':>18} {'full, after a pause':>20}")
    by = {(r["H"], r["N"], r["D"], r["name"], r["is_causal"]): r for r in result["rows"]}
    for (H, N, D, name, is_causal), row in by.items():
        if not is_causal:
            pair = [row, by.get((H, N, D, name, True))]
            cells = [f"{r['seconds']:8.3f} s {r['gflops']:4.0f} G/s" if r else "" for r in pair]
            slow = f"{row['seconds_after_a_pause']:.3f} s"
            print(f"{H:3} {N:6} {D:4}  {name:16} {cells[0]:>18} {cells[1]:>18} {slow:>20}")
    if not result["targets"]:  # they and short calls are for float32
        return
    print(f"\n{'8 heads, width 64, ms':24} {'cqs':>8} {'torch':>8}")
    for row in result["short"]:
        label = f"{row['N']} tokens{', causal' if row['is_causal'] else ''}"
        print(f"{label:24} {row['cqs_ms']:8.2f} {row.get('torch_ms', float('nan')):8.2f}")
    print(f"\n{'aim':40} {'got':>7} {'wanted':>7}")
    for t in result["targets"]:
        print(f"{t['what']:40} {t['got']:7.2f} {t['aim']:7.2f} {'' if t['met'] else '  missed'}")


def _lines(path: str) -> list[str]:
    return Path(path).read_text().splitlines() if Path(path).exists() else []


def _torch() -> Any:
    try:
        import torch
    except ImportError:
        return None
    return torch


if __name__ == "__main__":
    main()
