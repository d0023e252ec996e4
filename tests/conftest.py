import gc
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Generator, Iterator
from concurrent.futures import ProcessPoolExecutor
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from allocations import pytest_sessionstart  # noqa: F401
from command_line import Run
from fake_cupy import Machine, install
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from threadpoolctl import ThreadpoolController
from time_limit import defer_most, pytest_addoption, pytest_configure  # noqa: F401

import cqs
from cqs.cli import main
from cqs.machine import total_memory
from cqs.schedule.plan_cache import forget_plans
from cqs.shortcut import forget_shortcuts

_COMMON = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow, HealthCheck.data_too_large]}
settings.register_profile("default", max_examples=60, derandomize=True, **_COMMON)  # the same inputs each time
settings.register_profile("ci", max_examples=12, derandomize=True, **_COMMON)
settings.register_profile("random", max_examples=60, derandomize=False, **_COMMON)
settings.register_profile("long", max_examples=3000, derandomize=False, **_COMMON)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci" if os.environ.get("CI") else "default"))

os.environ["PYTHONSAFEPATH"] = "1"  # processes import the cqs that is tested, and not that of the current directory
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "12")  # their idle threads must not spin while other tests run
if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ.pop("GLIBC_TUNABLES", None)  # of CI; they would add to the resident memory of a test's processes
for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
    if int(os.environ.get(name) or 0) > 86_400:  # seconds; beyond 2^31 ms, httpcore2 2.19 raises an OverflowError
        os.environ[name] = "86400"

# Output must not depend on the terminal that the tests run in, nor on whether there is one
os.environ["TERM"] = "xterm-256color"
for name in ("COLUMNS", "FORCE_COLOR", "NO_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE"):
    os.environ.pop(name, None)


@pytest.hookimpl(wrapper=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Start no more processes for `-n auto` than fit in memory: with PyTorch and JAX, each needs more than 1 GiB."""
    return min((yield), max((total_memory() or 16 << 30) // (3 << 30), 2))


@pytest.hookimpl(tryfirst=True)
def pytest_assertrepr_compare(op: str, left: object, right: object) -> None:
    """Fail at once if the bytes of large arrays differ. In CI or with `-v`, pytest would take minutes for a diff.

    Returning an explanation is not enough: pytest would still compute its own.
    """
    __tracebackhide__ = True
    if op == "==" and max(_n_bytes(left), _n_bytes(right)) > 1000:
        raise AssertionError(f"{_n_bytes(left)} bytes differ from {_n_bytes(right)} others")


def _n_bytes(x: object) -> int:
    return len(x) if isinstance(x, bytes) else sum(map(_n_bytes, x)) if isinstance(x, list | tuple) else 0


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Do not look for garbage among the millions of objects that imports make."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark most parameter sets of a test as slow if it has the marker `thinned(n)`, and in CI if there are many.

    The values of each parameter are numbered in order, and a set is kept if its numbers add up to a multiple of n. If
    two parameters have at least n values each, every value of all parameters is in a set that is kept.
    """
    tests: dict[object, list[pytest.Function]] = {}
    for item in items:
        if hasattr(item, "callspec"):
            tests.setdefault((item.path, item.originalname, item.cls), []).append(item)
    for own in tests.values():
        mark, numbers = own[0].get_closest_marker("thinned"), _numbers(own)
        n = mark.args[0] if mark is not None else _share(numbers) if "CI" in os.environ else 1
        for item, set_of_numbers in zip(own, numbers, strict=True):
            if sum(set_of_numbers) % n != 0:
                item.add_marker(pytest.mark.slow)
        if own[0].get_closest_marker("lengthy_in_part") is not None:
            defer_most(own)


def _numbers(items: list[pytest.Function]) -> list[list[int]]:
    """Return the number of each parameter's value in the parameter sets of a test."""
    known: dict[str, dict[int, int]] = {}  # parameter -> id of each value -> its number
    of_each = []
    for item in items:
        values = [(known.setdefault(name, {}), id(value)) for name, value in item.callspec.params.items()]
        of_each.append([of.setdefault(value, len(of)) for of, value in values])
    return of_each


def _share(numbers: list[list[int]]) -> int:
    """Return n if every n-th parameter set is enough in CI: 2 or 3 if all values are combined with each other."""
    counts = sorted(1 + max(column) for column in zip(*numbers, strict=True))
    return min(counts[-2], 3) if len(numbers) == prod(counts) > counts[-1] else 1


@pytest.fixture(scope="session", autouse=True)
def hypothesis_knows_its_random_numbers() -> None:
    """Run a property once. Hypothesis then registers its generator, which it could not find after `gc.freeze`."""
    given(st.none())(lambda _: None)()


@pytest.fixture(scope="module", autouse=True)
def what_was_imported_is_spared() -> None:
    """Exempt imported modules from garbage collection: with PyTorch and JAX, a full collection took 0.3 s."""
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def torch_has_one_thread() -> None:
    """Give PyTorch one thread. Its threads wait actively, which takes five times as long where others use the cores."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)


@pytest.fixture(scope="session", autouse=True)
def what_is_compiled_is_ready() -> None:
    """Compile and load Numba code before any test measures time or memory."""
    for dtype in (np.float32, np.float64):
        x = np.zeros((1, 7, 4), dtype)
        cqs.attention(x, x, x, workers=7)  # several workers, so that merging is compiled as well
        cqs.attention_map(x, x)


@pytest.fixture(autouse=True)
def random_numbers_do_not_depend_on_other_tests() -> None:
    """Rewind the generator of the cases that several files share. Workers run tests in an order that varies."""
    if (cases := sys.modules.get("test_numba_entries")) is not None:
        cases.RNG.bit_generator.state = np.random.default_rng(0).bit_generator.state


@pytest.fixture(autouse=True)
def no_plan_is_remembered() -> None:
    """Clear the cached plans, because a test may change what plans depend on."""
    forget_plans()
    forget_shortcuts()


@pytest.fixture(scope="session")
def real_qkv() -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Activations of a trained model that are shipped with the package, (4, 4096, 32) float16."""
    from importlib import resources

    with resources.as_file(resources.files(cqs) / "data" / "text_qkv_4096.npz") as path, np.load(path) as arrays:
        return arrays["q"], arrays["k"], arrays["v"]


@pytest.fixture
def arrays_become_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make tables of boolean arrays, as of functions, instead of letting the compiled loops read them."""
    monkeypatch.setattr("cqs.kernels.numba.heads.without_array", lambda region, n_heads: (region, None))


@pytest.fixture
def ctrl_c_is_heard() -> Iterator[None]:
    """Let SIGINT raise KeyboardInterrupt. It is ignored if a script runs the tests in the background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def h5py() -> Any:
    """The module of that name. Without it, the test is skipped."""
    return pytest.importorskip("h5py")


@pytest.fixture(scope="module")
def loaded_blas() -> ThreadpoolController:
    return ThreadpoolController().select(user_api="blas")


@pytest.fixture
def nothing_is_left_behind(loaded_blas: ThreadpoolController) -> Iterator[None]:
    """Check that no thread outlives the test, except those of Zarr and of our pool, and that BLAS is as before."""
    threads, libraries = set(threading.enumerate()), loaded_blas.info()
    yield
    assert {t for t in threading.enumerate() if not t.name.startswith(("zarr", "asyncio", "cqs-compute"))} <= threads
    assert loaded_blas.info() == libraries


@pytest.fixture(scope="module")
def processes() -> Iterator[ProcessPoolExecutor]:
    with ProcessPoolExecutor(2, mp_context=multiprocessing.get_context("spawn")) as pool:
        list(pool.map(int, range(4)))  # its own threads start here, not in a test
        yield pool


@pytest.fixture(params=["late copies", "early copies"])
def machine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    """A fake CuPy with three devices, whose copies run as late, or as early, as streams and events allow."""
    machine = install(monkeypatch, n_devices=3, memory=1 << 28, eager=request.param == "early copies")
    yield machine
    machine.check()


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """A function that runs a command line in an empty directory, and returns exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)

    def run(line: str) -> tuple[int, str, str]:
        code = main(line.split())
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return run


@pytest.fixture
def job(tmp_path: Path) -> Path:
    """Path for the directory of a job."""
    return tmp_path / "run.job"


@pytest.fixture
def qkv(tmp_path: Path) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Grouped-query arrays, saved as .npy files and as one .npz."""
    rng = np.random.default_rng(5)
    q = rng.standard_normal((4, 300, 16), dtype=np.float32)
    k, v = rng.standard_normal((2, 300, 16), dtype=np.float32), rng.standard_normal((2, 300, 24), dtype=np.float32)
    for name, array in zip("qkv", (q, k, v), strict=True):
        np.save(tmp_path / f"{name}.npy", array)
    np.savez(tmp_path / "inputs.npz", q=q, k=k, v=v)
    return q, k, v


@pytest.fixture
def jit_trace() -> Any:
    """`torch.jit.trace`, in the versions of PyTorch that have it."""
    trace = getattr(getattr(pytest.importorskip("torch"), "jit", None), "trace", None)
    return trace or pytest.skip("this PyTorch has no TorchScript")


@pytest.fixture(params=["make_fx", "jit_trace"])
def record(request: pytest.FixtureRequest) -> Any:
    """A function that takes another and its arguments, and returns the graph of its operators."""
    if request.param == "make_fx":
        make_fx = pytest.importorskip("torch.fx.experimental.proxy_tensor").make_fx
        return lambda function, *arguments: make_fx(function)(*arguments)
    trace = request.getfixturevalue("jit_trace")
    return lambda function, *arguments: trace(function, arguments)
