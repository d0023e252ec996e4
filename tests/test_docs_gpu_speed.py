"""The tables of the page on the speed of GPUs are those of the saved results of benchmarks."""

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parent.parent
WORKERS = ("cqs W=1", "cqs W=7", "cqs W=31", "cqs W=133")


def rows_of(name: str) -> Any:
    return json.loads((ROOT / "benchmarks" / "results" / f"{name}-h200.json").read_text())["rows"]


def table(times: dict[str, dict[str, float]], names: Sequence[str]) -> str:
    """Return lines of Markdown, with the milliseconds of the named contestants for each case."""

    def cell(seconds: float | None) -> str:
        return "" if seconds is None else f"{1e3 * seconds:.{0 if seconds >= 0.1 else 1 if seconds >= 0.01 else 2}f}"

    return "".join(f"| {case} | {' | '.join(cell(row.get(x)) for x in names)} |\n" for case, row in times.items())


def cases(files: Iterable[str], part: str, title: str) -> dict[str, dict[str, float]]:
    times: dict[str, dict[str, float]] = defaultdict(dict)
    for row in (row for name in files for row in rows_of(name) if row["part"] == part and "seconds" in row):
        if part != "resident" or row["n_tokens"] in (4123, 16492, 131936):
            times[title.format(**row, mask="causal" if row["is_causal"] else "full")][row["name"]] = row["seconds"]
    return times


def tables() -> dict[str, str]:
    resident = cases(["gpu", "gpu-long"], "resident", "{n_tokens:,}, {width}, {mask}")
    budgets = ("cqs resident", "cqs 2 GiB", "cqs 32 GiB", "stream-cqsa 2 GiB", "stream-cqsa 32 GiB")
    floats = cases(["gpu"], "float", "{n_tokens:,}, {dtype}")
    kernels = {case: {name: x["seconds"] for name, x in row.items()} for case, row in rows_of("gpu_kernels").items()}
    return {
        "resident": table(resident, (*WORKERS, "torch cudnn", "torch flash")),
        "host": table(cases(["gpu-host"], "host", "{n_tokens:,}"), budgets),
        "float": table(floats, ("cqs fused", "cqs W=1", "torch efficient", "torch math")),  # default then: gemm
        "kernels": table(kernels, ("cudnn", "fused", "gemm", "flex")),
    }


@pytest.mark.parametrize("name", ["resident", "host", "float", "kernels"])
def test_a_table_has_the_measured_times(name: str) -> None:
    assert f"--- |\n{tables()[name]}\n" in (ROOT / "docs" / "speed-on-a-gpu.md").read_text(encoding="utf-8")
