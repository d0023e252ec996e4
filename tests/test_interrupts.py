"""Ctrl-C during a call: it ends soon, even in the middle of a long task, and leaves no threads or files behind."""

import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, product
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from engine_cases import blas_threads
from systems import needs_unix

import cqs
from cqs.backend import threads as pools
from cqs.backend.pool import map_in_threads
from cqs.functions.trials import ignoring_warnings
from cqs.kernels.numba.modules import _uninterrupted
from cqs.sources.lazy_arrays import _requested

SCRIPT = """
import signal, sys, threading
signal.signal(signal.SIGINT, signal.default_int_handler)  # as the tests may have been told to ignore it
import numpy as np
import cqs
from cqs.engines import LocalEngine

workers, threads, path, what = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4]
x, lse = np.zeros((1, 300_000, 64), np.float32), np.zeros((1, 300_000), np.float32)  # minutes of work
how = {"workers": workers, "engine": LocalEngine(threads)}
print("begun", flush=True)
try:
    if what == "map":
        cqs.attention_map(x, x, lse, **how)
    elif what == "gradients":
        cqs.attention_backward(x, x, x, x, x, lse, kernel="blockwise", **how)
    else:
        cqs.attention(x, x, x, kernel=what, out=path, **how)
except KeyboardInterrupt:
    left = [t.name for t in threading.enumerate() if t is not threading.main_thread()]
    print("interrupted", left, flush=True)
"""


@needs_unix
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("what", ["auto", "blockwise", "gradients", "map"])
@pytest.mark.thinned(4)
def test_a_long_task_is_left_soon_and_no_output_is_there(what: str, workers: int, threads: int, tmp_path: Path) -> None:
    command = [sys.executable, "-c", SCRIPT, str(workers), str(threads), str(tmp_path / "out.npy"), what]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    time.sleep(1)  # well into the first blocks
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=10)  # whole tasks take minutes
    assert out == "interrupted []\n", err
    assert not (tmp_path / "out.npy").exists()


def test_array_code_can_stop_between_any_two_blocks_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.blockwise.raise_if_stopped", check := Mock())
    k = np.ones((1, 5 * 1024, 2), np.float32)
    cqs.attention(k[:, :512], k, k, workers=1, kernel="blockwise")
    assert check.call_count >= 5


def is_interrupted(
    call: Callable[[], object], functions: tuple[str, ...], n_chances: int, kind: type[BaseException]
) -> bool:
    """Interrupt a call in some functions, after so many chances, if it has as many. That must leave nothing changed."""
    chances, before = count(), (np.geterr(), blas_threads())

    def profile(frame: Any, event: str, _: object) -> None:
        # Python handles signals when a function begins, and after one that is written in C
        if event in ("call", "c_return") and frame.f_code.co_qualname in functions and next(chances) == n_chances:
            raise kind

    sys.setprofile(profile)
    try:
        call()
    except kind:
        pools.raise_if_stopped()
        assert pools._active is None  # which would keep its buffers
        assert (np.geterr(), blas_threads()) == before
        return True
    finally:
        sys.setprofile(None)
    return False


X = np.ones((1, 4, 2), np.float32)
PLAN = cqs.plan(X, X, X, kernel="blockwise")
WORKER = cqs.Worker.of(PLAN, cqs.ArraySource(X, X, X))
CALLS = {
    "attention": lambda: cqs.attention(X, X, X, kernel="numpy"),
    "gradients": lambda: cqs.attention_backward(X, X, X, X, X, X[..., 0] + 2, kernel="blockwise"),
    "map": lambda: cqs.attention_map(X, X, kernel="blockwise"),
    "worker": lambda: WORKER.run(PLAN.task(0)),
    "check of rows": lambda: cqs.verify.verify_rows(X, X, X, X),
}
PLACES = [
    ("Threads._loop", "_taken", "_leave"),
    ("errstate.__enter__", "errstate.__exit__"),
    ("single_threaded_blas.__enter__", "single_threaded_blas.__exit__", "_enter", "_leave", "_change"),
]


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])  # the second as by a handler of SIGALRM
@pytest.mark.parametrize(("name", "functions"), [("attention", PLACES[0]), *product(CALLS, PLACES[1:])], ids=str)
def test_an_interrupt_at_any_moment_leaves_nothing_changed(name: str, functions: tuple[str, ...], kind: Any) -> None:
    with ThreadPoolExecutor(1) as pool:  # so that a failure leaves the state of this thread alone
        attempt = partial(pool.submit, is_interrupted, CALLS[name], functions)
        assert next(n for n in count() if not attempt(n, kind).result()) > 2


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
@pytest.mark.parametrize("what", ["code", "metadata"])
def test_an_interrupt_at_any_moment_leaves_no_thread_that_loads(what: str, kind: type[BaseException]) -> None:
    places = "map_in_threads", "_started", "Pool.submit", "Pool.shutdown", "Pool.dismiss", "Thread.start", "Thread.join"
    before, load = set(threading.enumerate()), Mock(side_effect=lambda *_: time.sleep(0.002))
    call = partial(_uninterrupted, load) if what == "code" else partial(_requested, load, range(2))

    def attempt(n_chances: int) -> bool:
        was_interrupted = is_interrupted(call, places, n_chances, kind)
        left, n_loads = set(threading.enumerate()) - before, load.call_count
        time.sleep(0.002)  # for a thread that is about to start
        assert (left, load.call_count) == (set(), n_loads), n_chances
        return was_interrupted

    assert next(n for n in count() if not attempt(n)) > 2


@pytest.mark.parametrize("can_start", [True, False])
def test_a_map_keeps_the_order_and_ends_at_an_error(can_start: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.backend.pool._is_exiting", not can_start)
    assert map_in_threads(str, range(50), 4) == [str(n) for n in range(50)]
    assert (map_in_threads(lambda _: threading.get_ident(), [0]) != [threading.get_ident()]) == can_start
    function = Mock(side_effect=[0, IndexError("of the function"), 2])
    with pytest.raises(IndexError, match="of the function"):
        map_in_threads(function, range(3))
    assert function.call_count == 2


def test_a_map_raises_the_error_of_the_first_item_even_if_it_comes_last() -> None:
    second_fails = threading.Event()

    def fail(n: int) -> None:
        if n == 0:
            assert second_fails.wait(10)
            time.sleep(0.01)
        second_fails.set()
        raise ValueError(f"item {n}")

    with pytest.raises(ValueError, match="item 0"):
        map_in_threads(fail, range(2), 2)


def test_an_interrupted_check_of_gradients_leaves_nothing_changed() -> None:
    check = partial(cqs.verify.verify_gradients, (X, X, X), X, X, X, X, X, X[..., 0])
    with ThreadPoolExecutor(1) as pool:  # only its first moments: it has hundreds
        assert all(pool.submit(is_interrupted, check, PLACES[1], n, KeyboardInterrupt).result() for n in range(12))


@pytest.mark.parametrize("kind", ["TorchFunctionMode", "set_grad_enabled", "saved_tensors_hooks"])
def test_an_interrupted_score_mod_leaves_autograd_as_it_was(kind: str) -> None:
    torch = pytest.importorskip("torch")
    x, factor = torch.ones(1, 4, 2), torch.ones((), requires_grad=True)

    def attempt(n_chances: int) -> bool:
        call = partial(cqs.autograd.attention, x, x, x, score_mod=lambda s, b, h, i, j: s * factor)
        was_interrupted = is_interrupted(call, (f"{kind}.__enter__", f"{kind}.__exit__"), n_chances, KeyboardInterrupt)
        assert torch.is_grad_enabled()
        assert not torch.overrides.has_torch_function((x,))  # as it has in a mode
        with torch.autograd.graph.disable_saved_tensors_hooks("hooks were left"):
            return was_interrupted

    with ThreadPoolExecutor(1) as pool:
        assert next(n for n in count() if not pool.submit(attempt, n).result()) > 2


def test_an_interrupt_leaves_no_warnings_ignored() -> None:
    def ignore() -> None:
        with ignoring_warnings():
            pass

    before, places = list(warnings.filters), ("ignoring_warnings", "suppress.__enter__")
    assert next(n for n in count() if not is_interrupted(ignore, places, n, KeyboardInterrupt)) > 2
    assert warnings.filters == before


def test_warnings_of_other_threads_are_not_ignored() -> None:
    with warnings.catch_warnings(record=True) as caught, ThreadPoolExecutor(1) as pool:
        warnings.simplefilter("always")
        with ignoring_warnings("of a trial"):
            warnings.warn("of a trial", stacklevel=1)
            warnings.warn("of another kind", stacklevel=1)
            pool.submit(warnings.warn, "of a trial in another thread").result()
    assert [str(x.message) for x in caught] == ["of another kind", "of a trial in another thread"]


_IMPORTS = """
import sys, threading
import numpy as np
import cqs
from cqs.engines import LocalEngine

def note(event, arguments):
    if event == "import" and threading.current_thread() is threading.main_thread():
        print(arguments[0])

x = np.ones((2, 200, 8), np.float32)
cqs.attention(x, x, x, engine=LocalEngine(1), on_event=lambda e: e.kind == "TaskStarted" and sys.addaudithook(note))
"""


def test_the_main_thread_imports_nothing_while_it_computes() -> None:
    # Ctrl-C in an import can leave Python's import lock held, and then a thread that the call waits for never ends
    assert subprocess.run([sys.executable, "-c", _IMPORTS], capture_output=True, text=True, check=True).stdout == ""
