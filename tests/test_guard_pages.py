"""The compiled loops check no bounds. Here their arrays touch protected pages, so a wrong access kills the process."""

import ctypes
import mmap
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import pytest
from ml_dtypes import bfloat16

import cqs
from cqs.backend.workspace import Workspace
from cqs.backward import numba as backward
from cqs.kernels.numba import kernel as forward
from cqs.kernels.numba.modules import compiled, missing
from cqs.masks import Causal, Dense, Random, SlidingWindow
from cqs.scores import ALiBi, Relative
from cqs.testing import assert_exact, assert_exact_gradients

pytestmark = [
    pytest.mark.skipif(missing() is not None, reason="Numba is not installed"),
    pytest.mark.skipif(not hasattr(mmap, "MAP_ANONYMOUS"), reason="needs pages that can be forbidden"),
]
Guard = Callable[[np.ndarray], np.ndarray]


def guarded(x: np.ndarray, is_at_end: bool = True) -> np.ndarray:
    """Return a copy of an array that ends just before a protected page, or begins just after one."""
    page = mmap.PAGESIZE
    end = page + -(-x.nbytes // page) * page
    memory = mmap.mmap(-1, end + page)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    for first in (address, address + end):
        assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(first), ctypes.c_size_t(page), 0) == 0
    found = np.ndarray(x.shape, x.dtype, memory, end - x.nbytes if is_at_end else page)
    found[...] = x
    return found


def with_guarded_arguments(loops: Callable[..., None], guard: Guard, *arguments: Any) -> None:
    """Call loops with copies of their tables and results. Buffers, which are guarded, keep their place."""
    copies = [guard(x) if isinstance(x, np.ndarray) and not is_guarded(x) else x for x in arguments]
    loops(*copies)
    for x, copy in zip(arguments, copies, strict=True):
        if copy is not x and x.flags.writeable:
            x[...] = copy


def is_guarded(x: Any) -> bool:
    return is_guarded(x.base) if isinstance(x, np.ndarray) else isinstance(x, mmap.mmap)


@pytest.fixture(params=["at the end", "at the start"])
def guard(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Guard:
    """Guard buffers, tables and results, for one thread. New buffers hold NaN, which array code may not make up for."""
    guard = partial(guarded, is_at_end=request.param == "at the end")
    kept: dict[object, np.ndarray] = {}

    def buffer(self: Workspace, name: str, shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
        if (key := (self, name, shape, dtype)) not in kept:
            kept[key] = guard(np.full(shape, np.nan, dtype))
        return kept[key]

    def buffers(self: Workspace, name: str, sizes: Sequence[int], dtype: np.dtype) -> list[np.ndarray]:
        return [buffer(self, f"{name} {n}", (size,), dtype) for n, size in enumerate(sizes)]

    def guarding(name: str, dtype: str = "float32") -> Any:
        module, function = compiled(name, dtype), {"loops": "attend", "backward": "differentiate"}.get(name)
        if function is not None and not isinstance(loops := getattr(module, function), partial):
            monkeypatch.setattr(module, function, partial(with_guarded_arguments, loops, guard))
        return module

    monkeypatch.setattr(Workspace, "buffer", buffer)
    monkeypatch.setattr(Workspace, "buffers", buffers)
    for module in (forward, backward):
        monkeypatch.setattr(module, "compiled", guarding)
    monkeypatch.setattr(forward._Call, "_attend_carefully", lambda *_: pytest.fail("array code was called"))
    monkeypatch.setattr(backward.Call, "differentiate_carefully", lambda *_: pytest.fail("array code was called"))
    return guard


@pytest.mark.parametrize("n_keys", [1, 5, 15, 17, 95, 97])
@pytest.mark.parametrize("dtype", [np.float32, np.float16])
def test_few_queries_read_nothing_beyond_the_arrays(n_keys: int, dtype: type) -> None:
    rng = np.random.default_rng(n_keys)
    given = [guarded(rng.standard_normal((2, n, 32)).astype(dtype)) for n in (3, n_keys, n_keys)]
    assert_exact(cqs.attention(*given, strategy="tiles", kernel="numba"), *given)


# Options, given a function that draws guarded arrays, and H, T and S
OPTIONS: dict[str, Callable[..., dict[str, Any]]] = {
    "bounds": lambda draw, H, T, S: {"mask": SlidingWindow(20, 3), "bias": ALiBi.standard(H), "softcap": 3.0},
    "flags": lambda draw, H, T, S: {"mask": Dense(draw(T, S) < 1), "bias": draw(T, S)},
    "hidden keys": lambda draw, H, T, S: {"mask": Dense(draw(1, S) < 1) & Causal(S - T), "bias": draw(H, 1, S)},
    "dropout": lambda draw, H, T, S: {"mask": Random(0.8), "bias": Relative(draw(H, T + S - 1))},
    "rows": lambda draw, H, T, S: {"bias": draw(T, 1)},
}
SIZES = {  # H, G, T, S, D, E, dtype, workers
    "few queries": (3, 1, 1, 99, 16, 19, np.float32, 1),
    "few queries of 16 bits": (2, 1, 2, 21, 32, 5, np.float16, 1),
    "panels of several heads": (3, 1, 41, 101, 19, 16, np.float32, 1),
    "merged and narrowed": (2, 2, 75, 75, 17, 35, bfloat16, 3),
    "float64": (2, 1, 67, 5, 3, 9, np.float64, 1),
}


@pytest.mark.parametrize("changes", OPTIONS)
@pytest.mark.parametrize("sizes", SIZES)
def test_both_passes_stay_within_their_arrays(sizes: str, changes: str, guard: Guard) -> None:
    (H, G, T, S, D, E, dtype, workers), rng = SIZES[sizes], np.random.default_rng(0)

    def draw(*shape: int) -> np.ndarray:
        return guard(rng.standard_normal(shape).astype(dtype))

    q, k, v, dout = draw(H, T, D), draw(G, S, D), draw(G, S, E), draw(H, T, E)
    options = OPTIONS[changes](draw, H, T, S)
    how = {**options, "workers": workers, "kernel": "numba", "engine": cqs.engines.LocalEngine(1)}
    out, lse = cqs.attention(q, k, v, **how, out=draw(H, T, E), return_lse=True)
    assert_exact(out, q, k, v, lse=lse, **options)
    found = cqs.attention_backward(dout, q, k, v, out, lse, **how, return_dbias=changes != "bounds")
    assert_exact_gradients(found, dout, q, k, v, **options)
