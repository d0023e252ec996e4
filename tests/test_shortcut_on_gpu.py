"""Calls on a GPU that are one call of a kernel skip checks and planning the second time, and give the same bits."""

import sys
from types import ModuleType
from typing import Any

import fake_cudnn
import numpy as np
import pytest
from fake_cupy import Machine
from test_attention_on_gpu import cupy  # noqa: F401
from test_exactness_on_gpu import normal

import cqs
from cqs.errors import CQSError
from cqs.masks import Causal, KeyLengths, SlidingWindow
from cqs.testing import assert_exact


@pytest.fixture
def xp(cupy: ModuleType, monkeypatch: pytest.MonkeyPatch) -> ModuleType:  # noqa: F811
    """CuPy, with cuDNN if it is the fake."""
    if cupy.ndarray.__module__.startswith("fake"):
        fake_cudnn.install(monkeypatch)
    return cupy


def refuse_to_prepare(patch: pytest.MonkeyPatch) -> None:
    for module in ("cqs.api", "cqs.shortcut"):
        patch.setattr(f"{module}.prepare_call", None)


_OPTIONS: dict[str, dict[str, Any]] = {
    "all": {},
    "causal": {"is_causal": True, "scale": 0.5},
    "bottom right": {"mask": Causal(10)},
    "rows that see nothing": {"mask": Causal(-5)},
    "keys that no row sees": {"mask": KeyLengths(20)},
    "lengths of entries": {"mask": KeyLengths((20, 40))},
    "window": {"mask": SlidingWindow(7), "backend": "cupy"},
    "fused": {"mask": SlidingWindow(7), "kernel": "fused"},
    "gemm": {"is_causal": True, "kernel": "gemm", "workers": 1},
}


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
@pytest.mark.parametrize("name", _OPTIONS)
def test_it_gives_the_bits_of_the_long_way(
    xp: ModuleType, monkeypatch: pytest.MonkeyPatch, name: str, dtype: str
) -> None:
    given, options = normal(dtype, (2, 4, 30, 16), (2, 2, 40, 16), (2, 2, 40, 8)), _OPTIONS[name]
    arrays = [xp.asarray(x) for x in given]
    expected = cqs.attention(*arrays, return_lse=True, on_event=lambda event: None, **options)
    cqs.attention(*map(xp.zeros_like, arrays), return_lse=True, **options)
    with monkeypatch.context() as patch:
        refuse_to_prepare(patch)
        found = cqs.attention(*arrays, return_lse=True, **options)
    for a, b in zip(found, expected, strict=True):
        assert (a.shape, a.dtype, a.get().tobytes()) == (b.shape, b.dtype, b.get().tobytes())


@pytest.mark.parametrize("lead", [(2,), (1, 2), (3, 1, 2)], ids=str)
def test_arrays_of_one_form_may_have_any_axes_and_addresses(xp: ModuleType, lead: tuple[int, ...]) -> None:
    [wide] = normal("float16", (*lead, 20, 24))
    there = xp.asarray(wide)
    for first in (0, 3, 8):  # the second is not aligned
        x, given = there[..., first : first + 16], wide[..., first : first + 16]
        for kernel in ("auto", "fused"):
            out, lse = cqs.attention(x, x, x, is_causal=True, return_lse=True, kernel=kernel)
            assert_exact(out.get(), given, given, given, is_causal=True, lse=lse.get())


def test_a_hidden_nan_is_not_noticed(xp: ModuleType) -> None:
    q, k, v = normal("float16", *[(2, 20, 16)] * 3)
    poisoned = v.copy()
    poisoned[:, -1] = np.nan
    out = cqs.attention(*map(xp.asarray, (q, k, poisoned)), is_causal=True).get()
    assert_exact(out[:, :-1], q[:, :-1], k, v, is_causal=True)
    assert np.isnan(out[:, -1]).all()


def test_arguments_of_another_form_are_checked(xp: ModuleType) -> None:
    x = xp.asarray(normal("float16", (2, 20, 16))[0])
    cqs.attention(x, x, x, is_causal=True)
    for arrays, options in [
        ((x, x[:, :5], x), {}),
        ((x, x, x.astype(np.float32)), {}),
        ((x, x.get(), x), {}),
        ((x, x, x), {"backend": "numpy"}),
        ((x, x, x), {"kernel": "numba"}),
        ((x, x, x), {"memory": 1}),
    ]:
        with pytest.raises(CQSError):
            cqs.attention(*arrays, is_causal=True, **options)


def test_the_result_is_on_the_device_of_the_inputs(xp: ModuleType) -> None:
    [given] = normal("float16", (2, 20, 16))
    first = xp.asarray(given)
    for number in range(xp.cuda.runtime.getDeviceCount()):
        with xp.cuda.Device(number):
            x = xp.asarray(given)
        out = cqs.attention(x, x, x)
        assert out.device.id == number
        assert_exact(out.get(), given, given, given)
        if number:
            with pytest.raises(CQSError, match="device of `q`"):
                cqs.attention(x, first, x)


def test_what_cudnn_writes_is_the_output(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_cudnn.install(monkeypatch)
    x = sys.modules["cupy"].asarray(normal("float16", (1, 16, 512, 64))[0])
    machine.reset_peaks()
    cqs.attention(x, x, x, is_causal=True)
    assert machine.n_launched == {"attend_rows": 1}
    assert machine.peak_bytes() < 2.05 * x.nbytes
