"""Inputs larger than memory: time and memory under a budget, from `.npy` and Zarr, compared with arrays in memory.

    python benchmarks/out_of_core.py                        # a table, and benchmarks/results/out_of_core.json
    python benchmarks/out_of_core.py --tokens 32768         # for a quick look; saved only with --out
    python benchmarks/out_of_core.py --picture growth.svg   # also plot time and memory against tokens

One head of width 64, float32, causal, by the compiled kernel if Numba is installed. This takes about 20 minutes.
Every run is a separate process. Its memory is the growth of its resident set after a small call that loads all modules.
The files have just been written, so they are in the page cache, which is not counted. Times are also given relative to
the median of the runs in memory, which take place before, between and after the others. The last lines fit time and
memory at one budget to powers of the number of tokens.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from cpu import describe_machine

import cqs

D, MIB, TOKENS = 64, 1 << 20, 262144
BUDGETS = (16, 64, 256)
SWEEP_BUDGET = 64
LIMIT_TIME, LIMIT_RSS = 1.15, 64  # time at 64 MiB relative to arrays in memory; MiB above the budget

CHILD = """
import json, sys, time
from pathlib import Path
import numpy as np
import cqs

def status(name):
    line = next(line for line in open("/proc/self/status") if line.startswith(name))
    return int(line.split()[1]) * 1024

folder, form, memory, strategy, out = sys.argv[1:]
small = np.zeros((1, 64, 64), np.float32)
names = [Path(folder) / f"{name}.{'npy' if form == 'memory' else form}" for name in "qkv"]
options = {"is_causal": True, "strategy": strategy}
cqs.attention(small, small, small, workers=7, **options)  # also loads the code that merges
if form == "memory":
    q, k, v = map(np.load, names)
else:
    for path, name in zip(names, "qkv"):
        (np.save(f"{out}-{name}.npy", small) if form == "npy" else None)
    q, k, v = map(str, names)
    options |= {"memory": int(memory), "out": out}
    warm = [f"{out}-{name}.npy" for name in "qkv"] if form == "npy" else [small] * 3
    cqs.attention(*warm, **(options | {"out": f"{out}-warm.npy"}))
    if form == "zarr":
        import zarr
        zarr.open_array(q, mode="r")[0, :1]
Path("/proc/self/clear_refs").write_text("5")  # the peak begins anew
before = status("VmRSS")
start = time.perf_counter()
result = cqs.attention(q, k, v, **options)
seconds = time.perf_counter() - start
rows = np.asarray(result[0, [0, 1, len(result[0]) // 2, -1]], np.float64).tolist()
print(json.dumps({"seconds": seconds, "grown": status("VmHWM") - before, "rows": rows}))
"""


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=TOKENS)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--picture", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=".") as name:
        folder = Path(name)
        rows = budgets(folder, options.tokens)
        largest = [row for row in rows if (row["form"], row["mib"]) == ("npy", SWEEP_BUDGET)]
        swept = sweep(folder, options.tokens) + [row | {"tokens": options.tokens} for row in largest]
    result = {"machine": describe_machine(), "tokens": options.tokens, "rows": rows, "sweep": swept}
    result["kernel"] = cqs.plan(*[(1, options.tokens, D)] * 3).setting.kernel
    result["exponents"] = {strategy: exponents(swept, strategy) for strategy in ("cqs", "tiles")}
    report(result)
    path = options.out or Path(__file__).parent / "results" / "out_of_core.json"
    if options.out or options.tokens == TOKENS:
        path.write_text(json.dumps(result, indent=1) + "\n")
    if options.picture:
        draw(swept, options.picture)


def make_inputs(folder: Path, N: int) -> Path:
    """Write q, k and v with N tokens as `.npy` and Zarr, and return their folder."""
    import zarr

    folder = folder / str(N)
    folder.mkdir()
    rng = np.random.default_rng(0)
    for name in "qkv":
        array = rng.standard_normal((1, N, D), dtype=np.float32)
        np.save(folder / f"{name}.npy", array)
        zarr.create_array(folder / f"{name}.zarr", data=array, chunks=(1, min(2048, N), D), compressors=None)
    return folder


def run(folder: Path, form: str, mib: int, strategy: str) -> dict[str, Any]:
    """Run one call in a separate process."""
    out = folder / "out.npy"
    command = [sys.executable, "-c", CHILD, str(folder), form, str(mib * MIB), strategy, str(out)]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode:
        raise RuntimeError(process.stderr)
    figures = json.loads(process.stdout)
    print(f"{form:7} {mib:4} MiB {strategy:5} {figures['seconds']:7.1f} s, grown by {figures['grown'] / MIB:6.1f} MiB")
    return {"form": form, "mib": mib, "strategy": strategy} | figures


def budgets(folder: Path, N: int) -> list[dict[str, Any]]:
    """Run every file format, budget and strategy, and the same call in memory before, between and after them."""
    folder = make_inputs(folder, N)
    rows = []
    for form in ("npy", "zarr"):
        rows.append(run(folder, "memory", 0, "auto"))
        rows += [run(folder, form, mib, strategy) for mib in BUDGETS for strategy in ("cqs", "tiles")]
    rows.append(run(folder, "memory", 0, "auto"))
    in_memory = statistics.median(row["seconds"] for row in rows if row["form"] == "memory")
    exact = rows[0]["rows"]
    for row in rows:
        row["ratio"] = row["seconds"] / in_memory
        row["largest_difference"] = float(abs(np.array(row.pop("rows")) - exact).max())
    return rows


def sweep(folder: Path, n_tokens: int) -> list[dict[str, Any]]:
    """Run both strategies under one budget, with 1/16, 1/8, 1/4 and 1/2 of `n_tokens`."""
    rows = []
    for N in [n_tokens >> shift for shift in range(4, 0, -1)]:
        inputs = make_inputs(folder, N)
        for strategy in ("cqs", "tiles"):
            figures = run(inputs, "npy", SWEEP_BUDGET, strategy)
            figures.pop("rows")
            rows.append(figures | {"tokens": N})
    return rows


def exponents(rows: list[dict[str, Any]], strategy: str) -> dict[str, float]:
    """Fit time and memory to powers of the number of tokens, over the three largest numbers."""
    largest = [row for row in rows if row["strategy"] == strategy][-3:]
    logs = {name: np.log([row[name] for row in largest]) for name in ("tokens", "seconds", "grown")}
    return {name: float(np.polyfit(logs["tokens"], logs[name], 1)[0]) for name in ("seconds", "grown")}


def report(result: dict[str, Any]) -> None:
    """Print a table that marks missed limits, and the fitted exponents."""
    print(f"\nN = {result['tokens']:,}, one head of width {D}, float32, causal")
    print(f"kernel {result['kernel']}; {result['machine']['cpu']}")
    print(f"{'':7} {'budget':>9} {'':5} {'time':>8} {'ratio':>6} {'grown':>11}")
    for row in result["rows"]:
        budget = f"{row['mib']} MiB" if row["mib"] else "none"
        grown = f"{row['grown'] / MIB:.1f} MiB"
        figures = f"{row['seconds']:6.1f} s {row['ratio']:6.2f} {grown:>11}"
        print(f"{row['form']:7} {budget:>9} {row['strategy']:5} {figures}{missed(row)}")
    for strategy, fitted in result["exponents"].items():
        print(f"{strategy}: time ~ N^{fitted['seconds']:.2f}, memory ~ N^{fitted['grown']:.2f} at {SWEEP_BUDGET} MiB")


def missed(row: dict[str, Any]) -> str:
    """Return a note on the limits that a row misses."""
    if row["form"] == "memory":
        return ""
    slow = row["mib"] == 64 and row["ratio"] > LIMIT_TIME
    large = row["grown"] > (row["mib"] + LIMIT_RSS) * MIB
    return (
        f"{'  slower than ' + str(LIMIT_TIME) if slow else ''}{'  larger than the budget and 64 MiB' if large else ''}"
    )


def draw(rows: list[dict[str, Any]], path: Path) -> None:
    """Draw time and memory against tokens."""
    import matplotlib as mpl

    mpl.use("agg")
    from matplotlib.figure import Figure

    from cqs import plot

    time_axes, memory_axes = Figure(figsize=(9, 3.6), layout="constrained").subplots(1, 2)
    for draws, name, ax in (
        (plot.time_against_tokens, "seconds", time_axes),
        (plot.memory_against_tokens, "grown", memory_axes),
    ):
        series = {}
        for strategy in ("cqs", "tiles"):
            runs = [row for row in rows if row["strategy"] == strategy]
            series[strategy] = [row["tokens"] for row in runs], [row[name] for row in runs]
        draws(series, ax=ax)
    memory_axes.axhline(SWEEP_BUDGET * MIB, color="black", lw=1.0, ls="--", label="budget")
    memory_axes.legend()
    time_axes.figure.savefig(path)


if __name__ == "__main__":
    main()
