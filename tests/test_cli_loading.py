"""Before a command measures time, it loads the kernel that will compute, and it reports that one."""

from dataclasses import replace

import numpy as np
import pytest

import cqs
from cqs.cli import loading


@pytest.mark.parametrize(("dtype", "of_sums"), [("float16", "float32"), ("float64", "float64")])
def test_the_kernel_is_loaded_for_the_dtype_of_the_sums(
    dtype: str, of_sums: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded, x = [], np.ones((1, 9, 4), dtype)
    monkeypatch.setattr(loading, "attention", lambda q, *_, **__: loaded.append(q.dtype))
    loading.load_kernel(cqs.plan(x, x, x, kernel="numpy"))
    assert loaded == [of_sums]


def test_a_numba_that_does_not_work_is_not_reported_as_the_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = cqs.plan(*[(1, 9, 4)] * 3)
    monkeypatch.setattr(loading, "attention", lambda *_, **__: None)
    monkeypatch.setattr(loading, "compiled", lambda *_: None)
    plan = loading.load_kernel(replace(plan, setting=replace(plan.setting, kernel="numba")))
    assert plan.computed_by == "numpy; not numba: it does not work here"
