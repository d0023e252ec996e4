"""Machines that share a job may have other threads and budgets, and its output has the same bits."""

from pathlib import Path
from tracemalloc import get_traced_memory

import numpy as np
import pytest
from allocations import traced

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, OptionError
from cqs.schedule import Grain

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def test_bits_are_the_same_under_any_budgets_and_threads(job: Path) -> None:
    x, alone = np.random.default_rng(0).standard_normal((4, 3000, 32), dtype=np.float32), job.with_name("alone.job")
    for path, tasks in (alone, None), (job, [0]):
        cqs.work(x, x, x, workers=13, job=path, memory="5 MiB", engine=LocalEngine(1), tasks=tasks)
    cqs.work(x, x, x, job=job, memory="5 MiB", engine=LocalEngine(16), tasks=[1])
    cqs.work(x, x, x, job=job, memory="64 MiB", engine=LocalEngine(3))
    assert cqs.attention(x, x, x, job=job).tobytes() == cqs.attention(x, x, x, job=alone).tobytes()


@pytest.mark.parametrize("kernel", ["auto", "numpy"])
@pytest.mark.parametrize(("n", "workers"), [(200, 31), (1500, 13), (3000, 7)])
@pytest.mark.parametrize(("first", "later"), [(None, "64 MiB"), ("64 MiB", None)])
def test_only_some_runs_may_have_a_budget(
    job: Path, first: str | None, later: str | None, n: int, workers: int, kernel: str
) -> None:
    x, alone = np.random.default_rng(0).standard_normal((2, n, 32), dtype=np.float32), job.with_name("alone.job")
    for path, tasks in (alone, None), (job, [0]):
        cqs.work(x, x, x, workers=workers, kernel=kernel, job=path, memory=first, tasks=tasks)
    begun, resumed = (cqs.plan(x, x, x, job=job, memory=memory) for memory in (first, later))
    assert list(resumed.tasks()) == list(begun.tasks())
    assert cqs.Plan.from_json(resumed.to_json()) == resumed
    assert cqs.attention(x, x, x, job=job, memory=later).tobytes() == cqs.attention(x, x, x, job=alone).tobytes()


def test_the_choice_of_bundles_is_true_or_false() -> None:
    with pytest.raises(OptionError, match="`has_large_bundles` must be True or False"):
        Grain(has_large_bundles=1)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_merging_needs_no_room_for_bundles(job: Path, dtype: str) -> None:
    x, least = np.random.default_rng(0).standard_normal((1, 4000, 16), dtype=np.float32).astype(dtype), []
    for path, memory in (job, None), (job.with_name("other.job"), "1 GiB"):
        cqs.work(x, x, x, workers=13, job=path, memory=memory)
        with pytest.raises(BudgetError) as refusal:
            cqs.plan(x, x, x, job=path, memory=1)
        least.append(refusal.value.least_bytes)
        merged = cqs.attention(x, x, x, job=path, memory=least[-1])
        assert merged.tobytes() == cqs.attention(x, x, x, job=path).tobytes()
    assert least[0] == least[1]


@pytest.mark.parametrize("kernel", ["auto", "numpy"])
@pytest.mark.parametrize("is_staged", [False, True], ids=["arrays", "files"])
def test_the_least_budget_holds_for_a_job_that_began_without_one(job: Path, is_staged: bool, kernel: str) -> None:
    x = np.random.default_rng(0).standard_normal((4, 4000, 64), dtype=np.float32)
    np.save(path := job.with_name("x.npy"), x)
    inputs = [path if is_staged else x] * 3
    cqs.work(*inputs, workers=13, kernel=kernel, job=job, tasks=[0])
    with pytest.raises(BudgetError) as refusal:
        cqs.plan(*inputs, job=job, memory=1)
    with traced():
        cqs.attention(*inputs, job=job, memory=refusal.value.least_bytes)
        assert get_traced_memory()[1] <= refusal.value.least_bytes


@pytest.mark.parametrize(("n", "name", "least_share"), [(20_000, None, 0), (60_000, "out.npy", 0.5)])
def test_large_calls_with_wide_values_take_at_most_the_result_of_a_task_more(
    job: Path, n: int, name: str | None, least_share: float
) -> None:
    x, v, least = np.zeros((1, n, 3), np.float32), np.zeros((1, n, 256), np.float32), []
    for path, memory in (job, None), (job.with_name("other.job"), "1 GiB"):
        cqs.work(x, x, v, workers=13, job=path, memory=memory, tasks=[])
        with pytest.raises(BudgetError) as refusal:
            cqs.plan(x, x, v, job=path, out=name and job.with_name(name), memory=1)
        least.append(refusal.value.least_bytes)
    result_bytes = v.nbytes * 4 / 13  # a quorum has 4 of the 13 groups
    assert least_share * result_bytes < least[0] - least[1] <= result_bytes
