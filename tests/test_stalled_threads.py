"""A thread that the system holds up keeps no arrays of finished work alive, which would break the budget."""

import threading
import weakref
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backend.threads import Threads
from cqs.engines import ExecutorEngine
from cqs.feeds import Direct
from cqs.schedule import Grain
from cqs.sources.opening import open_inputs

X = np.random.default_rng(0).standard_normal((1, 60, 8), dtype=np.float32)


def test_work_that_a_busy_pool_has_not_begun_is_let_go() -> None:
    threads, may_go_on = Threads(), threading.Event()
    try:
        for _ in range(2):
            threads._pool(2).submit(may_go_on.wait)
        array = np.zeros(4)
        watched = weakref.ref(array)
        threads.share([0, 1], lambda item, _, array=array: array.fill(item), 2)
        del array
        assert watched() is None
    finally:
        may_go_on.set()
        threads.shutdown()


@pytest.mark.parametrize("grain", [Grain(), Grain(row_groups=1, rows=25, keys=25)], ids=["resident", "streamed"])
def test_inputs_are_free_when_the_feed_may_read_more(grain: Grain, tmp_path: Path) -> None:
    are_free: list[bool] = []

    class Watching(Direct):
        def release(self, groups: Iterable[Any]) -> None:
            watched = [weakref.ref(x[0] if isinstance(x, tuple) else x) for x in groups]
            are_free.extend(x() is None for x in watched)

    np.save(tmp_path / "x.npy", X)
    plan = replace(cqs.plan(X, X, X, workers=1, strategy="tiles"), grain=grain)
    source = open_inputs(*[tmp_path / "x.npy"] * 3)
    cqs.Worker.of(plan, source).run(plan.task(0), feed=Watching(source))
    source.close()
    assert len(are_free) > 1
    assert all(are_free)


def test_a_future_that_an_executor_keeps_does_not_keep_its_result() -> None:
    futures, watched = [], []

    class Keeping(ThreadPoolExecutor):
        def submit(self, *arguments: Any) -> Future[Any]:
            futures.append(super().submit(*arguments))
            return futures[-1]

    plan = cqs.plan(X, X, X, workers=7)
    with Keeping(1) as pool:
        worker = cqs.Worker.of(plan, cqs.ArraySource(X, X, X))
        ExecutorEngine(pool).run(plan, worker, lambda result: watched.append(weakref.ref(result.partials[0].out)))
    assert [x() for x in watched] == [None] * 7


def test_zarr_gets_no_view_of_a_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bases: list[Any] = []
    out = pytest.importorskip("zarr").create_array(tmp_path / "out", shape=X.shape, chunks=(1, 20, 8), dtype=X.dtype)
    monkeypatch.setattr(type(out), "set_basic_selection", lambda _, place, rows: bases.append(rows.base))
    cqs.attention(X, X, X, out=out, workers=1)
    assert [base is None for base in bases] == [True] * 3
