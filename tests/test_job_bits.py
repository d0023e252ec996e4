"""Machines that share a job may have other threads and budgets, and its output has the same bits."""

from pathlib import Path

import numpy as np
import pytest

import cqs
from cqs.backend.amx import without_amx
from cqs.engines import LocalEngine

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def test_bits_are_the_same_under_any_budgets_and_threads(job: Path) -> None:
    x, alone = np.random.default_rng(0).standard_normal((4, 3000, 32), dtype=np.float32), job.with_name("alone.job")
    for path, tasks in (alone, None), (job, [0]):
        cqs.work(x, x, x, workers=13, job=path, memory="5 MiB", engine=LocalEngine(1), tasks=tasks)
    cqs.work(x, x, x, job=job, memory="5 MiB", engine=LocalEngine(16), tasks=[1])
    cqs.work(x, x, x, job=job, memory="64 MiB", engine=LocalEngine(3))
    assert cqs.attention(x, x, x, job=job).tobytes() == cqs.attention(x, x, x, job=alone).tobytes()


@without_amx()  # with it, a task without a budget has other last bits, since its strips share blocks
def test_other_machines_may_have_other_threads_and_memory(job: Path) -> None:
    x = np.random.default_rng(0).standard_normal((4, 3000, 32), dtype=np.float32)
    cqs.work(x, x, x, workers=13, job=job, memory="5 MiB", engine=LocalEngine(1), tasks=[0])
    begun = cqs.plan(x, x, x, job=job)
    assert begun.cut != cqs.plan(x, x, x, workers=13).cut  # because of the budget
    cqs.work(x, x, x, job=job, memory="5 MiB", engine=LocalEngine(16), tasks=[1])
    cqs.work(x, x, x, job=job, memory="64 MiB", engine=LocalEngine(3), tasks=[2])
    cqs.work(x, x, x, job=job, engine=LocalEngine(2), tasks=[3])
    assert cqs.plan(x, x, x, memory="100 MiB", job=job).cut == begun.cut
    wide = np.empty_like(x)
    cqs.attention(x, x, x, job=job, memory="5 MiB", out=wide)
    whole = job.with_name("whole.job")
    assert wide.tobytes() == cqs.attention(x, x, x, workers=13, job=whole, memory="5 MiB", out=wide.copy()).tobytes()
