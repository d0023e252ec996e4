"""Importing cqs is cheap: it loads no optional library, and takes little longer than importing NumPy alone."""

import ast
import json
import os
from importlib import import_module
from pathlib import Path

import pytest
from fresh_python import printed

import cqs

HEAVY = ("cupy", "torch", "dask", "zarr", "matplotlib", "sympy", "rich", "ml_dtypes", "numba", "scipy")
MOST_SECONDS = 0.1  # on top of importing NumPy


def run(code: str) -> str:
    """Return what a fresh interpreter prints."""
    return printed("-c", code)


def seconds_to_import(module: str) -> float:
    """Return the CPU time of the importing thread. It excludes other processes, and BLAS threads that spin."""
    code = "from time import thread_time; start = thread_time(); import {}; print(thread_time() - start)"
    return float(run(code.format(module)))


def test_import_loads_no_heavy_library() -> None:
    everything = "[getattr(cqs, name) for name in cqs.__all__]"
    loaded = json.loads(run(f"import cqs, json, sys; {everything}; print(json.dumps(sorted(sys.modules)))"))
    assert "cqs.api" in loaded
    assert [name for name in HEAVY if name in loaded] == []


def test_attention_and_a_plan_load_no_heavy_library() -> None:
    code = "import cqs, json, numpy, sys; x = numpy.ones((1, 50, 4)); "
    code += "cqs.attention(x, x, x, workers=7, kernel='numpy'); "  # the compiled kernel needs Numba
    loaded = json.loads(run(code + "str(cqs.plan(x, x, x)); print(json.dumps(sorted(sys.modules)))"))
    assert [name for name in HEAVY if name in loaded] == []


@pytest.mark.parametrize("heavy", HEAVY)
def test_import_works_where_a_heavy_library_is_missing(heavy: str) -> None:
    assert run(f"import sys; sys.modules[{heavy!r}] = None; import cqs; print(cqs.__version__)").strip()


def test_names_are_imported_when_they_are_asked_for() -> None:
    """`import cqs` loads no submodule, and its lazy names are those declared for type checkers."""
    assert run("import cqs, sys; print([name for name in sys.modules if name.startswith('cqs')])") == "['cqs']\n"
    told = {}
    for block in ast.parse(Path(cqs.__file__).read_text()).body:
        for line in block.body if isinstance(block, ast.If) else ():
            if isinstance(line, ast.ImportFrom):
                told |= {alias.name: line.module for alias in line.names}
    assert sorted(told) == sorted(cqs.__all__)
    for name, module in told.items():
        there = f"cqs.{name}" if module == "cqs" else module
        home = import_module(there)
        assert getattr(cqs, name) is (home if module == "cqs" else getattr(home, name))


def test_import_takes_at_most_a_tenth_of_a_second_longer_than_numpy() -> None:
    for module in ("numpy", "cqs"):  # writes the bytecode, and warms the disk cache
        seconds_to_import(module)
    numpy, ours = [], []
    for n in range(15):  # alternate, and compare the minima: other load only adds time
        numpy.append(seconds_to_import("numpy"))
        ours.append(seconds_to_import("cqs"))
        if n >= 4 and min(ours) - min(numpy) <= MOST_SECONDS:
            break
    assert min(ours) - min(numpy) <= MOST_SECONDS


def test_modules_that_the_docs_name_are_there_when_they_are_asked_for() -> None:
    code = "import cqs; print([getattr(cqs, name).__name__ for name in ('plot', 'testing', 'trace', 'verify')])"
    assert run(code).strip() == "['cqs.plot', 'cqs.testing', 'cqs.trace', 'cqs.verify']"
    with pytest.raises(AttributeError, match="module 'cqs' has no attribute 'attenton'"):
        cqs.attenton  # noqa: B018


def test_completion_shows_what_is_public_alone() -> None:
    shown = set(dir(cqs))
    assert {*cqs.__all__, "testing", "verify", "plot", "__version__"} <= shown
    assert not shown & {"api", "call", "checks", "placing", "import_module", "TYPE_CHECKING"}


def test_every_public_module_is_found_in_a_fresh_interpreter() -> None:
    assert run("import cqs; print(callable(cqs.backward.sink_logits_backward))") == "True\n"


def test_threads_may_ask_for_different_names_at_the_same_time() -> None:
    code = "import cqs, numpy, concurrent.futures as f; pool = f.ThreadPoolExecutor(4); "
    code += "names = 'attention', 'attention_backward', 'Worker', 'masks'; "
    assert run(code + "print(len(list(pool.map(lambda name: getattr(cqs, name), names))))") == "4\n"


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_child_that_is_forked_while_a_thread_imports_can_import() -> None:
    code = """
import cqs, os, signal, threading
thread = threading.Thread(target=cqs._importing.acquire)
thread.start(), thread.join()
if os.fork() == 0:
    signal.alarm(60)
    other = threading.Thread(target=lambda: cqs.errors)
    other.start(), other.join()
    os._exit(0 if cqs.masks else 1)
print(os.wait()[1])
"""
    assert run(code) == "0\n"
