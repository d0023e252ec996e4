"""Locks are not left held by the exception of a signal handler, and threads work beside gevent."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from systems import needs_unix

import cqs
from cqs.locks import new_lock

SIGNALS = """
import random, signal
from cqs.locks import new_lock

signal.signal(signal.SIGALRM, signal.default_int_handler)
lock = new_lock()
for _ in range(500):
    try:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(2e-5, 2e-4))
        while True:
            with lock:
                pass
    except KeyboardInterrupt:
        assert "unlocked" in repr(lock)
"""

GREEN = """
import numpy as np
from gevent import monkey
{first}
from cqs import attention
from cqs.engines import LocalEngine
{second}
x = np.ones((4, 700, 64), np.float32)
for workers in (1, 7):
    assert np.allclose(attention(x, x, x, workers=workers, kernel="numpy", engine=LocalEngine(2)), 1)
"""

# As reticulate runs a function of R: by the main thread, when that next runs Python code
ON_MAIN_THREAD = """
import ctypes, threading, time
import numpy as np
import cqs

def progress(done, total):
    has_run = threading.Event()
    pending = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(lambda _: has_run.set() or 0)
    kept.append(pending)
    if threading.current_thread() is not threading.main_thread():
        time.sleep(0.2)  # until the main thread waits
        ctypes.pythonapi.Py_AddPendingCall(pending, None)
        has_run.wait()

x, kept = np.ones((2, 2000, 16), np.float32), []
cqs.attention(x, x, x, workers=13, kernel="numpy", engine=cqs.engines.LocalEngine(2), progress=progress)
"""


@needs_unix
def test_no_signal_leaves_a_lock_held() -> None:
    subprocess.run([sys.executable, "-c", SIGNALS], timeout=100, check=True)


def test_a_function_of_the_caller_may_wait_for_the_main_thread() -> None:
    subprocess.run([sys.executable, "-c", ON_MAIN_THREAD], timeout=100, check=True)


def test_an_interrupt_right_after_acquiring_leaves_no_lock_held() -> None:
    lock = new_lock()

    def profile(_: Any, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ == "acquire":  # where Python 3.14 runs handlers
            raise TimeoutError

    sys.setprofile(profile)
    try:
        with pytest.raises(TimeoutError), lock:
            pass
    finally:
        sys.setprofile(None)
    with ThreadPoolExecutor(1) as other:
        assert other.submit(lock.acquire, blocking=False).result()


@pytest.mark.parametrize(
    ("first", "second"), [("monkey.patch_all()", ""), ("monkey.patch_all(queue=False)", ""), ("", "monkey.patch_all()")]
)
def test_gevent_may_replace_threads_before_or_after_the_import(first: str, second: str) -> None:
    pytest.importorskip("gevent")
    subprocess.run([sys.executable, "-c", GREEN.format(first=first, second=second)], timeout=100, check=True)


def test_locks_for_with_blocks_come_from_new_lock() -> None:
    """The others are the one for imports, and signals between threads, which `with` never holds."""
    root, made = Path(cqs.__file__).parent, re.compile(rb"\bR?Lock\(\)")
    counts = {x.relative_to(root).as_posix(): n for x in root.rglob("*.py") if (n := len(made.findall(x.read_bytes())))}
    signals = {"backend/pool.py": 1, "backend/threads.py": 1, "backward/units.py": 2}
    assert counts == {"locks.py": 1, "__init__.py": 2, **signals}
