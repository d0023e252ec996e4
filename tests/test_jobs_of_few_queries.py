"""A long job can be resumed and shared even if it has too few queries to cut."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import MIB, Call, measured

import cqs
from cqs.engines import LocalEngine
from cqs.events import ResultLoaded
from cqs.masks import Causal, KeyLengths, Sinks, SlidingWindow
from cqs.schedule import resumable, spreading
from cqs.testing import assert_exact

LONG = {
    "a question after a long text": ((32, 500, 128), (8, 10**7, 128)),
    "one query": ((1, 1, 64), (1, 10**9, 64)),
    "short texts": ((20_000, 12, 500, 64),) * 2,
    "texts of a few groups": ((2000, 12, 2000, 64),) * 2,
}
T, S = 5, 6000
OPTIONS: dict[str, dict[str, Any]] = {
    "sinks": {"mask": Causal(S - T), "sink_logits": np.float32([9, 1, 2, 3])},
    "padding": {"mask": KeyLengths([S - 900, 0])},
    "empty tasks": {"mask": SlidingWindow(3500, 0, S - T) | Sinks(4)},
    "an array": {"mask": np.random.default_rng(0).random((T, S)) < 0.5},
}


@pytest.fixture
def _as_if_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resumable, "_TASK_FLOPS", 1)
    monkeypatch.setattr(spreading, "_BLOCK_FLOPS", 1)


@pytest.mark.parametrize("threads", [1, 2, 64])
@pytest.mark.parametrize("memory", [None, "64 GiB"])
@pytest.mark.parametrize("name", LONG)
def test_long_jobs_have_many_tasks_on_all_threads(name: str, memory: str | None, threads: int, tmp_path: Path) -> None:
    q, k = LONG[name]
    plan = cqs.plan(q, k, k, job=tmp_path / "job", memory=memory, engine=LocalEngine(threads))
    assert len(plan) >= 31
    assert plan.setting.threads == threads


@pytest.mark.parametrize("mib", [5, 6, 8, 16, 32])
@pytest.mark.parametrize("threads", [2, 8])
def test_more_tasks_cost_no_threads(threads: int, mib: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shapes = (8, 250, 64), (1, 10**7, 64), (1, 10**7, 64)
    options = {"job": tmp_path / "job", "memory": mib * MIB, "engine": LocalEngine(threads)}
    finer = cqs.plan(*shapes, **options)
    monkeypatch.setattr(resumable, "_TASK_FLOPS", 10**20)
    assert finer.setting.threads >= cqs.plan(*shapes, **options).setting.threads
    assert len(finer) >= 31 or mib < 4 * threads


def test_keys_are_not_cut_if_most_parts_would_be_hidden(tmp_path: Path) -> None:
    q, k = LONG["a question after a long text"]
    plan = cqs.plan(q, k, k, job=tmp_path / "job", mask=SlidingWindow(10**6, 0, 10**7 - 500), engine=LocalEngine(2))
    assert (len(plan), plan.workers) == (8, 1)


@pytest.mark.parametrize(
    ("q", "k", "n"),
    [((64, 32, 1, 128), (64, 8, 10**6, 128), 64), (*LONG["one query"], 8), ((1, 99, 64), (1, 10**8, 64), 2)],
)
def test_an_executor_under_a_budget_gets_no_idle_tasks_and_few_groups(q: Any, k: Any, n: int, tmp_path: Path) -> None:
    plan = cqs.plan(q, k, k, job=tmp_path / "job", memory="1 GiB", engine=ThreadPoolExecutor(n))
    assert len(plan) >= 31
    assert all(map(plan.load, plan.tasks()))
    assert plan.grain.row_groups <= 2  # each reads all keys


def test_short_jobs_and_given_workers_stay_as_they_are(tmp_path: Path) -> None:
    q, k = LONG["one query"]
    assert len(cqs.plan(q, k, k, job=tmp_path / "job", workers=2)) == 2
    assert len(cqs.plan(q, k, k, job=tmp_path / "job", mask=SlidingWindow(9))) == 1


@pytest.mark.usefixtures("_as_if_long")
@pytest.mark.parametrize("in_files", [False, True])
@pytest.mark.parametrize("name", OPTIONS)
def test_a_resumed_job_is_exact_and_has_the_same_bits(name: str, in_files: bool, tmp_path: Path) -> None:
    rng, events = np.random.default_rng(0), []
    inputs = arrays = [rng.standard_normal((2, *x, 8), np.float32) for x in ((4, T), (2, S), (2, S))]
    options = OPTIONS[name] | {"memory": "8 MiB" if in_files else None}
    if in_files:
        inputs = [tmp_path / f"{x}.npy" for x in "qkv"]
        list(map(np.save, inputs, arrays, strict=True))
    of_tasks = {key: x for key, x in options.items() if key != "sink_logits"}
    cqs.work(*inputs, job=tmp_path / "job", tasks=range(0, 30, 2), **of_tasks)
    out = cqs.attention(*inputs, job=tmp_path / "job", on_event=events.append, **options)
    assert sum(isinstance(x, ResultLoaded) for x in events) == 15
    assert_exact(out, *arrays, **OPTIONS[name])
    np.testing.assert_array_equal(out, cqs.attention(*inputs, job=tmp_path / "other", **options))


@pytest.mark.usefixtures("_as_if_long")
@pytest.mark.parametrize(("dtype", "out"), [("float32", "new"), ("float16", "file")])
def test_budgets_hold(dtype: str, out: str, tmp_path: Path) -> None:
    shapes = (2, 100, 32), (2, 60_000, 32), (2, 60_000, 32)
    for job in "that loads code", "job":
        plan, peak = measured(Call(shapes, dtype, True, out, {"memory": 4 * MIB, "job": tmp_path / job}), tmp_path)
    assert len(plan) >= 31
    assert peak <= plan.projected_bytes <= 4 * MIB
