"""Compiled code is loaded ahead of time by `cqs compile`, and safely beside forks and a lack of descriptors."""

import errno
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from command_line import Run

import cqs
from cqs.kernels.numba import modules

_FORK = """
import os, signal, threading, time
from cqs.kernels.numba import modules

has_begun, loaded = threading.Event(), []
modules._loaded = lambda name: (has_begun.set(), time.sleep(0.3), loaded.append(name), os)[-1]
threading.Thread(target=modules.compiled, args=("loops", "float32")).start()
has_begun.wait()
signal.alarm(60)
is_child, n_loaded = os.fork() == 0, len(loaded)
signal.alarm(60)
modules.compiled("maps", "float32")  # in another thread, which needs the lock
os._exit(n_loaded) if is_child else print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_all_modules_that_calls_ask_for_are_listed() -> None:
    sources = "".join(path.read_text(encoding="utf-8") for path in Path(cqs.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'\bcompiled\("(\w+)"', sources)) == set(modules.MODULES["float32"])


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_the_command_loads_them(dtype: str, cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modules, "missing", lambda: None)
    monkeypatch.setattr(modules, "_loaded", loaded := Mock(return_value=os))
    assert cli(f"compile --dtype {dtype}")[:2] == (0, f"The kernel for {dtype} is compiled.\n")
    package = "cqs.kernels.compiled" + "_float64" * (dtype == "float64")
    assert [call.args[0] for call in loaded.call_args_list] == [f"{package}.{x}" for x in modules.MODULES[dtype]]


@pytest.mark.parametrize(("lacking", "remedy"), [("no Numba", "no Numba"), (None, "set NUMBA_CACHE_DIR")])
def test_the_command_fails_with_a_remedy(lacking: str, remedy: str, cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modules, "missing", lambda: lacking)
    monkeypatch.setattr(modules, "_loaded", Mock(side_effect=RuntimeError("no locator available")))
    code, out, _ = cli("compile")
    assert code == 1
    assert remedy in " ".join(out.split())


def test_numba_is_tried_again_after_too_many_open_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modules, "_loaded", Mock(side_effect=[OSError(errno.EMFILE, "Too many open files"), os]))
    with pytest.raises(OSError, match="Too many open files"):
        modules.compiled("none of the real ones", "float32")
    assert modules.compiled("none of the real ones", "float32") is os


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_fork_waits_for_what_another_thread_loads() -> None:
    assert subprocess.run([sys.executable, "-c", _FORK], capture_output=True, text=True, check=True).stdout == "1\n"
