"""Python in a browser cannot start threads. The calling thread then does all the work, with the same bits."""

import gc
import sys
import threading
import weakref
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backend import HostDevice
from cqs.backend.blas import _limits_one_thread
from cqs.backend.threads import compute_threads
from cqs.engines import LocalEngine

X = np.random.default_rng(0).standard_normal((3, 2, 300, 16), dtype=np.float32)


def move_to_browser(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this Python like that of JupyterLite."""

    def start(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr(sys, "_emscripten_info", SimpleNamespace(pthreads=False), raising=False)
    monkeypatch.setitem(sys.modules, "fcntl", ModuleType("fcntl"))


@pytest.mark.parametrize(
    "options",
    [
        {"engine": LocalEngine(threads=4)},
        {"memory": "4 MiB"},
        {"devices": [HostDevice()]},
        {"devices": [HostDevice(), HostDevice()]},
    ],
    ids=["four threads", "a budget", "a device", "two devices"],
)
@pytest.mark.parametrize("in_files", [False, True])
def test_attention_needs_no_threads(
    options: dict[str, Any], in_files: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inputs: list[Any] = list(X)
    if in_files:
        inputs = [tmp_path / f"{name}.npy" for name in "qkv"]
        for path, array in zip(inputs, X, strict=True):
            np.save(path, array)
        options = {"out": tmp_path / "out.npy", **options}
    options = {"workers": 7, "is_causal": True, "kernel": "numpy", **options}
    expected = np.array(cqs.attention(*inputs, **options))
    move_to_browser(monkeypatch)
    assert np.array_equal(cqs.attention(*inputs, **options), expected)


def test_gradients_need_no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    out, lse = cqs.attention(*X, return_lse=True, kernel="numpy")
    expected = cqs.attention_backward(out, *X, out, lse, workers=7, kernel="blockwise")
    move_to_browser(monkeypatch)
    found = cqs.attention_backward(out, *X, out, lse, workers=7, kernel="blockwise")
    assert all(map(np.array_equal, found, expected, strict=True))


def test_a_progress_bar_needs_no_threads(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    move_to_browser(monkeypatch)
    cqs.attention(*X, workers=7, kernel="numpy", progress=True)
    assert "7/7 tasks" in capsys.readouterr().err


def test_work_that_no_thread_takes_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    move_to_browser(monkeypatch)
    array = np.empty(1)
    is_there = weakref.ref(array)
    with compute_threads() as threads:
        threads.share(range(8), lambda item, space, used=array: None, 4)
        del array
        gc.collect()
        assert is_there() is None


def test_blis_is_asked_without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    move_to_browser(monkeypatch)
    assert _limits_one_thread(SimpleNamespace(internal_api="blis", num_threads=2, set_num_threads=None))
