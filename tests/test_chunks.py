"""Arrays in chunks: plans and checks read and write each chunk few times, however chunks span batches and heads."""

from collections import Counter
from itertools import product
from pathlib import Path
from typing import Any

import dask.array as da
import numpy as np
import pytest
import zarr

import cqs
from cqs.errors import BudgetError, OptionError
from cqs.masks import SlidingWindow
from cqs.schedule import Grain
from cqs.schedule.chunks import writes_of_chunk
from cqs.schedule.settings import head_block, n_head_blocks
from cqs.sources import SliceInput
from cqs.verify import verify_rows

Q, K, V = np.random.default_rng(0).standard_normal((3, 32, 12, 64, 32), dtype=np.float32)
OUT, LSE = cqs.attention(Q, K, V, return_lse=True)
CHUNKS = (16, 3, 32, 32)  # across the batch, like the default ones of Zarr and h5py


class Counting(zarr.storage.MemoryStore):
    """A store that counts how often each chunk is read and written."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.n_read, self.n_written = Counter[str](), Counter[str]()

    async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
        self.n_read[key] += key.startswith("c/")
        return await super().get(key, *arguments, **options)

    async def set(self, key: str, *arguments: Any, **options: Any) -> None:
        self.n_written[key] += key.startswith("c/")
        await super().set(key, *arguments, **options)


def stored(*arrays: np.ndarray, chunks: tuple[int, ...] = CHUNKS) -> list[Any]:
    return [zarr.create_array(Counting(), data=x, chunks=chunks) for x in arrays]


def most_reads(arrays: list[Any]) -> int:
    return max(n for x in arrays for n in x.store.n_read.values())


def test_blocks_of_heads_follow_the_chunks_of_inputs() -> None:
    inputs = stored(Q, K, V)
    cqs.testing.assert_exact(cqs.attention(*inputs, memory="12 MiB"), Q, K, V)
    assert len(cqs.plan(*inputs, memory="12 MiB")) > 1
    assert most_reads(inputs) == 1


def test_blocks_of_heads_follow_the_chunks_of_the_output() -> None:
    out = zarr.create_array(Counting(), shape=OUT.shape, dtype=OUT.dtype, chunks=CHUNKS)
    cqs.testing.assert_exact(cqs.attention(Q, K, V, out=out, memory="6 MiB")[...], Q, K, V)
    assert len(cqs.plan(Q, K, V, out=out, memory="6 MiB")) > 1
    assert max(out.store.n_written.values()) == 1


def test_so_do_those_of_a_job_without_a_budget(tmp_path: Path) -> None:
    x = np.random.default_rng(0).standard_normal((8, 2048, 8), dtype=np.float32)
    out = zarr.create_array(Counting(), shape=x.shape, dtype=x.dtype, chunks=(1, 2048, 8))
    found = cqs.attention(x, x, x, out=out, job=tmp_path / "job")[...]
    assert max(out.store.n_written.values()) <= 2
    np.testing.assert_allclose(found, cqs.attention(x, x, x), atol=1e-5)
    np.testing.assert_array_equal(found, cqs.attention(x, x, x, job=tmp_path / "job"))  # with any other output


def test_blocks_of_the_backward_pass_follow_chunks() -> None:
    inputs = stored(V, Q, K, V, OUT)
    found = cqs.attention_backward(*inputs, LSE, memory="22 MiB")
    np.testing.assert_allclose(found, cqs.attention_backward(V, Q, K, V, OUT, LSE), atol=1e-5)
    assert most_reads(inputs) == 1


@pytest.mark.parametrize("grain", [Grain(), Grain(1), Grain(2, entries=3), Grain(3, entries=4)], ids=repr)
@pytest.mark.parametrize("chunk", [(1, 1, 1, 60), (2, 4, 3, 20), (1, 10, 6, 25)], ids=str)
def test_predicted_writes_are_those_of_the_blocks(grain: Grain, chunk: tuple[int, ...]) -> None:
    problem = cqs.plan((2, 10, 6, 60, 4), *[(2, 10, 3, 60, 4)] * 2).problem
    numbers = np.stack(
        np.meshgrid(*(np.arange(n) // size for n, size in zip((2, 10, 6, 60), chunk, strict=True)), indexing="ij"), -1
    )
    blocks = (head_block(problem, grain, i) for i in range(n_head_blocks(problem, grain)))
    parts = product(((...,) if x is None else x.of_queries for x in blocks), range(0, 60, 15))
    n_writes = sum(
        len(np.unique(numbers[(*x, slice(n, n + 15), slice(None))].reshape(-1, 4), axis=0)) for x, n in parts
    )
    assert writes_of_chunk(problem, grain, 4, chunk) == pytest.approx(n_writes / (numbers[-1, -1, -1, -1] + 1).prod())


def test_short_heads_of_a_new_output_share_files(tmp_path: Path) -> None:
    out = cqs.attention(Q, K, V, out=tmp_path / "out.zarr", memory="8 MiB")
    cqs.testing.assert_exact(out[...], Q, K, V)
    assert out.nchunks <= 2 * OUT.nbytes // 2**18


def test_a_check_reads_the_chunks_of_short_heads_once() -> None:
    arrays = stored(OUT[:18, :4], Q[:18, :4], K[:18, :4], V[:18, :4])
    assert verify_rows(*arrays, n_rows=8).passed
    assert most_reads(arrays) == 1


def test_a_check_reads_the_rows_of_a_chunk_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.sources.by_head._MOST_KEPT", 1 << 14)
    q, k, v = (x.reshape(1, -1, 32)[:, :2000] for x in (Q, K, V))
    out = cqs.attention(q, k, v, mask=SlidingWindow(9))
    arrays = stored(out, q, chunks=(1, 500, 32))
    assert verify_rows(*arrays, k, v, mask=SlidingWindow(9)) == verify_rows(out, q, k, v, mask=SlidingWindow(9))
    assert most_reads(arrays) == 1


@pytest.mark.parametrize("dtype", ["<f4", ">f4"])
@pytest.mark.parametrize("lead", [None, (1, slice(2, 9)), (slice(1, 3), 4)], ids=str)
def test_hdf5_reads_few_chunks_at_a_time(
    lead: Any, dtype: str, tmp_path: Path, h5py: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes, read_direct = [], h5py.Dataset.read_direct

    def spy(self: Any, rows: np.ndarray, in_array: Any, in_rows: Any) -> None:
        sizes.append(rows[in_rows].size // 16)
        read_direct(self, rows, in_array, in_rows)

    monkeypatch.setattr(h5py.Dataset, "read_direct", spy)
    with h5py.File(tmp_path / "k.h5", "w") as file:
        k = SliceInput.of(file.create_dataset("k", data=K[:3], dtype=dtype, chunks=(1, 1, 1, 16)), "k")
        np.testing.assert_array_equal(
            k.read(lead, 3, 60), K[:3][(*(lead or (...,)), slice(3, 60), slice(None))], strict=True
        )
    assert 0 < max(sizes) <= 128


@pytest.mark.parametrize("kind", ["zarr", "h5py"])
def test_an_output_that_a_dask_array_was_made_from_is_refused(kind: str, tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "v.h5", "w") as file:
        out = file.create_dataset("v", data=V) if kind == "h5py" else stored(V)[0]
        with pytest.raises(OptionError, match=r"`out` must not .* `v`"):
            cqs.attention(Q, K, da.from_array(out, chunks=CHUNKS, name=False)[..., ::-1, :], out=out)


def test_dask_arrays_are_computed_and_checked() -> None:
    inputs = [da.from_array(x[0], chunks=(3, 32, 32)) for x in (Q, K, V)]
    assert verify_rows(cqs.attention(*inputs), *inputs).passed


def test_a_budget_that_chunks_exceed_says_so() -> None:
    with pytest.raises(BudgetError, match=r"raise it, or use smaller chunks: reading and writing one takes 9\.0 MiB"):
        cqs.plan(Q, da.from_array(K, chunks=-1), V, memory="8 MiB")


def test_a_budget_of_a_second_pass_that_chunks_exceed_says_so() -> None:
    k, into = da.from_array(K, chunks=-1), list(np.empty((3, *Q.shape), np.float32))
    remedy = r"raise it.*; or use smaller chunks: reading and writing one takes 9\.0 MiB"
    with pytest.raises(BudgetError, match=remedy):
        cqs.attention_map(Q, k, LSE, rows=1, columns=1, memory="8 MiB")
    with pytest.raises(BudgetError, match=remedy):
        cqs.attention_backward(OUT, Q, k, V, OUT, LSE, into=into, memory="8 MiB")


def test_blocks_that_suit_the_queries_do_not_cut_the_chunks_of_keys_and_values() -> None:
    q, k = (zarr.create_array({}, shape=(64, 8, 256, 64), dtype="f4", chunks=(*n, 256, 64)) for n in ((16, 1), (1, 8)))
    plan = cqs.plan(q, k, k, memory="32 MiB", out=np.empty(q.shape, "f4"))
    assert plan.grain.kv_heads == 8


def test_blocks_have_the_heads_of_a_chunk_if_they_fit() -> None:
    x = zarr.create_array({}, shape=(12, 2048, 64), dtype="f4", chunks=(4, 256, 64))
    assert cqs.plan(x, x, x, memory="20 MiB", out=np.empty(x.shape, "f4")).grain.kv_heads == 4
