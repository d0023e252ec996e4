"""Machines that share a job may have other threads and budgets, and its output has the same bits."""

from pathlib import Path

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def test_bits_are_the_same_under_any_budgets_and_threads(job: Path) -> None:
    x, alone = np.random.default_rng(0).standard_normal((4, 3000, 32), dtype=np.float32), job.with_name("alone.job")
    for path, tasks in (alone, None), (job, [0]):
        cqs.work(x, x, x, workers=13, job=path, memory="5 MiB", engine=LocalEngine(1), tasks=tasks)
    cqs.work(x, x, x, job=job, memory="5 MiB", engine=LocalEngine(16), tasks=[1])
    cqs.work(x, x, x, job=job, memory="64 MiB", engine=LocalEngine(3))
    assert cqs.attention(x, x, x, job=job).tobytes() == cqs.attention(x, x, x, job=alone).tobytes()
