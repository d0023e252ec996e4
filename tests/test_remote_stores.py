"""Zarr arrays in remote stores: several chunks are requested at a time, within the budget."""

import asyncio
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr
from budgets import MIB, least_named, tracing

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, SourceError
from cqs.masks import SlidingWindow

X = np.random.default_rng(0).standard_normal((4, 3000, 64), dtype=np.float32)
MASK = SlidingWindow(50)
EXACT = cqs.attention(X, X, X, mask=MASK)
CHUNKS = {"chunks": (1, 1100, 64)}  # too large to be read together from a disk; three for each head


class Distant(zarr.storage.WrapperStore):
    """A store whose requests for chunks wait, and which notes the most that wait at a time."""

    def __init__(self, store: Any) -> None:
        super().__init__(store)
        self.waiting, self.most = Counter[str](), Counter[str]()

    @asynccontextmanager
    async def _on_its_way(self, kind: str, key: str) -> AsyncIterator[None]:
        self.waiting[kind] += key.startswith("c/")
        self.most[kind] = max(self.most[kind], self.waiting[kind])
        yield
        await asyncio.sleep(0.002)
        self.waiting[kind] -= key.startswith("c/")

    async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
        async with self._on_its_way("read", key):
            return await self._store.get(key, *arguments, **options)

    async def set(self, key: str, value: Any) -> None:
        async with self._on_its_way("written", key):
            await self._store.set(key, value)


def distant(path: Path, data: Any = X, **layout: Any) -> zarr.Array:
    # with `data=`, Zarr 3.1.0 writes the chunks of a shard at the same time, which may damage it
    zarr.create_array(path, shape=data.shape, dtype=data.dtype, **(layout or CHUNKS))[...] = data
    return zarr.open_array(Distant(zarr.storage.LocalStore(path)))


def test_chunks_of_several_heads_are_requested_at_a_time(tmp_path: Path) -> None:
    x = distant(tmp_path / "x")
    np.testing.assert_array_equal(cqs.attention(X, x, X, mask=MASK), EXACT)
    assert x.store.most["read"] == 9  # whole heads, of at most ten chunks


def test_the_configuration_of_zarr_limits_the_memory_for_requests(tmp_path: Path) -> None:
    x = distant(tmp_path / "x")
    one = cqs.plan(X, tmp_path / "x", X).setting.read_bytes
    for n in (1, 3, 10):
        with zarr.config.set({"async.concurrency": n}):
            assert cqs.plan(X, x, X).setting.read_bytes == n * one
            assert cqs.plan(X, tmp_path / "x", X).setting.read_bytes == one


def test_inputs_of_a_job_are_hashed_with_several_requests_too(tmp_path: Path) -> None:
    x = distant(tmp_path / "x")
    first = cqs.attention(X, tmp_path / "x", X, mask=MASK, job=tmp_path / "job")
    np.testing.assert_array_equal(cqs.attention(X, x, X, mask=MASK, job=tmp_path / "job"), first)  # computes nothing
    assert x.store.most["read"] == 9


@pytest.mark.parametrize(
    "layout",
    [CHUNKS, CHUNKS | {"compressors": None}, {"chunks": (1, 128, 64), "shards": (1, 1024, 64)}],
    ids=["compressed", "plain", "shards"],
)
@pytest.mark.lengthy_in_part
def test_requests_stay_within_the_budget(layout: dict[str, Any], tmp_path: Path) -> None:
    x, out = distant(tmp_path / "x", **layout), distant(tmp_path / "out", -X, **layout)
    options = {"mask": MASK, "memory": 48 * MIB, "out": out, "engine": LocalEngine(2)}
    plan = cqs.plan(x, x, x, **options)
    with tracing():
        cqs.attention(x, x, x, **options)
        peak = tracemalloc.get_traced_memory()[1]
    assert peak <= plan.projected_bytes <= 48 * MIB
    assert min(x.store.most["read"], out.store.most["written"]) > 1
    np.testing.assert_allclose(out[...], EXACT, atol=1e-5)


def test_requests_do_not_raise_the_least_budget(tmp_path: Path) -> None:
    x, least = distant(tmp_path / "x"), []
    for k in (tmp_path / "x", x):  # a single task needs so much that a third of it would be room for several requests
        with pytest.raises(BudgetError) as caught:
            cqs.plan(X, k, X, memory="1 MiB", workers=1, strategy="cqs", kernel="reference")
        least.append(least_named(caught.value))
    assert least[0] == least[1]
    plan = cqs.plan(X, x, X, memory=least[0], workers=1, strategy="cqs", kernel="reference")
    assert plan.setting.read_bytes == cqs.plan(X, tmp_path / "x", X).setting.read_bytes


def test_requests_take_no_threads_away(tmp_path: Path) -> None:
    x = distant(tmp_path / "x")
    for mib in (12, 16, 24, 32):
        plans = [cqs.plan(X, k, X, memory=mib * MIB, engine=LocalEngine(16), workers=3) for k in (tmp_path / "x", x)]
        assert plans[1].setting.n_cpus >= plans[0].setting.n_cpus


def test_an_array_that_was_moved_is_not_read_as_zeros(tmp_path: Path) -> None:
    x = distant(tmp_path / "x")
    (tmp_path / "x").rename(tmp_path / "y")
    with pytest.raises(SourceError, match=r"`v` cannot be read: .* has no array .* whether it was moved"):
        cqs.attention(X, X, x)
