"""Gradients that are summed in arrays of the caller: the same bits, no memory of the budget, no input overwritten."""

import re
import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from allocations import traced

import cqs
from cqs.errors import CQSError
from cqs.masks import SlidingWindow
from cqs.scores import Relative
from cqs.testing import assert_exact_gradients


def arguments(*shape: int, dtype: str = "float32", **options: Any) -> list[np.ndarray]:
    """Return dout, q, k, v, out and lse."""
    dout, q, k, v = np.random.default_rng(0).standard_normal((4, *shape)).astype(dtype)
    return [dout, q, k, v, *cqs.attention(q, k, v, return_lse=True, **options)]


@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_given_arrays_get_the_same_numbers_whatever_they_held(dtype: str, workers: int) -> None:
    given = arguments(2, 3, 100, 8, dtype=dtype, is_causal=True)
    into = [np.full((2, 3, 100, 8), np.nan, given[-1].dtype, order=order) for order in "CFC"]
    found = cqs.attention_backward(*given, is_causal=True, workers=workers, into=into)
    assert all(x is y for x, y in zip(found, into, strict=True))
    expected = cqs.attention_backward(*given, is_causal=True, workers=workers)
    assert np.array_equal(np.array(found, dtype), expected)


def test_gradients_in_files_may_be_larger_than_the_budget(tmp_path: Path) -> None:
    mask, shape = SlidingWindow(64), (4, 12_000, 32)  # 18 MB of gradients
    given = arguments(*shape, mask=mask)
    expected = cqs.attention_backward(*given, mask=mask)
    into = [np.lib.format.open_memmap(tmp_path / f"d{name}.npy", "w+", np.float32, shape) for name in "qkv"]
    with traced():
        cqs.attention_backward(*given, mask=mask, memory="8 MiB", into=into)
        assert tracemalloc.get_traced_memory()[1] <= 8 << 20
    np.testing.assert_allclose([np.load(tmp_path / f"d{name}.npy") for name in "qkv"], expected, atol=2e-5)


def test_a_budget_that_is_too_small_for_the_gradients_names_the_remedy() -> None:
    with pytest.raises(CQSError, match=r"the gradients themselves take .* does not count arrays given as `into`"):
        cqs.attention_backward(*arguments(2, 50, 8), memory=1000)


def test_tensors_have_gradients_in_given_arrays_and_that_of_a_bias_as_a_tensor() -> None:
    torch = pytest.importorskip("torch")
    bias = np.linspace(0, 1, 50, dtype=np.float32)[None]
    given, into = arguments(2, 50, 8, bias=bias), list(np.ones((3, 2, 50, 8), np.float32))
    found = cqs.attention_backward(*map(torch.tensor, given), bias=torch.tensor(bias), return_dbias=True, into=into)
    assert (found.dq is into[0], type(found.dbias)) == (True, torch.Tensor)
    assert_exact_gradients(into, *given[:4], bias=bias)


def test_wrong_arrays_are_refused_before_any_is_written(tmp_path: Path) -> None:
    given, (a, b, c) = arguments(2, 50, 8), np.ones((3, 2, 50, 8), np.float32)
    np.save(tmp_path / "k.npy", given[2])
    given[2], mapped = tmp_path / "k.npy", np.load(tmp_path / "k.npy", mmap_mode="r+")
    for into, words in [
        (a, "`into` must be three NumPy arrays, for dq, dk and dv, got ndarray; for files"),
        (["dq.npy", b, c], "got str, ndarray, ndarray"),
        ([a, b, c[:1]], "`into[2]` must have the shape of v, (2, 50, 8), got (1, 50, 8)"),
        ([a, b.astype(float), c], "`into[1]` must be of type float32"),
        ([a, b, np.broadcast_to(c, c.shape)], "`into[2]` must be writeable"),
        ([a, b, a], "`into[2]` must not share memory with `into[0]`"),
        ([a, b, given[0]], "`into[2]` must not share memory with `dout`"),
        ([a, mapped, c], "`into[1]` must not be an input: `k`"),
    ]:
        with pytest.raises(CQSError, match=re.escape(words)):
            cqs.attention_backward(*given, into=into)
    with pytest.raises(CQSError, match=re.escape("`into[0]` must not share memory with `bias`")):
        cqs.attention_backward(*given, bias=a.reshape(2, 400, 1)[:, :50], into=[a, b, c])
    assert (a == 1).all()


def test_gradients_may_be_interleaved_in_one_file(tmp_path: Path) -> None:
    given, packed = arguments(2, 50, 8), np.lib.format.open_memmap(tmp_path / "d.npy", "w+", "f4", (2, 50, 3, 8))
    cqs.attention_backward(*given, into=[packed[:, :, i] for i in range(3)])
    assert np.array_equal(np.moveaxis(packed, 2, 0), cqs.attention_backward(*given))


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("shape", [(2, 3, 50, 50), (50, 50), (2, 1, 1, 50), (3, 99)])
def test_a_fourth_array_gets_the_gradient_of_the_bias(shape: tuple[int, ...], workers: int) -> None:
    numbers = np.random.default_rng(1).standard_normal(shape, np.float32)
    options = {"bias": Relative(numbers) if shape[-1] == 99 else numbers, "is_causal": True}
    given = arguments(2, 3, 50, 8, **options)
    into = [np.full(x.shape, np.nan, np.float32, order="F") for x in (*given[1:4], numbers)]
    found = cqs.attention_backward(*given, **options, workers=workers, return_dbias=True, into=into)
    assert found.dbias is into[3]
    assert_exact_gradients(into, *given[:4], **options)


def test_a_wrong_fourth_array_is_refused() -> None:
    bias, three = np.ones((50, 50), np.float32), np.ones((3, 2, 50, 8), np.float32)
    backward = partial(cqs.attention_backward, *arguments(2, 50, 8), bias=bias)
    for fourth, message in ((bias, "not share memory with `bias`"), (bias[:1] + 0, "the shape of the bias")):
        with pytest.raises(CQSError, match=message):
            backward(into=[*three, fourth], return_dbias=True)
    with pytest.raises(CQSError, match="with `return_dbias=True`, a fourth"):
        backward(into=[*three, bias + 0])
    with pytest.raises(CQSError, match="give `into` a fourth array"):
        backward(into=list(three), return_dbias=True, memory=1000)
    assert (three == 1).all()


@pytest.mark.parametrize(("n_given", "mib"), [(3, 16), (4, 8)])
def test_the_gradient_of_a_large_bias_needs_no_sums_in_memory(n_given: int, mib: int) -> None:
    bias = np.random.default_rng(1).standard_normal((4, 1024, 1024), np.float32).astype(np.float16)  # 8 MiB
    given = arguments(4, 1024, 8, bias=bias)
    into = [np.empty(x.shape, np.float32) for x in (*given[1:4], bias)][:n_given]
    backward = partial(cqs.attention_backward, *given, bias=bias, return_dbias=True)
    expected = backward().dbias
    with traced():
        found = backward(memory=mib << 20, into=into).dbias
        assert tracemalloc.get_traced_memory()[1] <= mib << 20
    np.testing.assert_array_max_ulp(found.astype(np.float16), expected)


@pytest.mark.parametrize("strategy", ["cqs", "tiles", "ring", "tree"])
@pytest.mark.parametrize("mask", [None, SlidingWindow(20)])
def test_parts_that_are_rounded_at_once_equal_rounded_sums(strategy: str, mask: Any) -> None:
    bias = np.random.default_rng(1).standard_normal((2, 70, 70)).astype(np.float16)
    given = arguments(2, 70, 8, bias=bias, mask=mask)
    for workers in (1, 2, 6, 13):
        backward = partial(cqs.attention_backward, *given, mask=mask, strategy=strategy, workers=workers)
        found, sums = (backward(bias=x, return_dbias=True).dbias for x in (bias, bias.astype(np.float32)))
        np.testing.assert_array_equal(found, sums.astype(np.float16), strict=True)
