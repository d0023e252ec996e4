"""A worker whose functions, or the globals that these read, are not the caller's gives a warning."""

import pickle
from functools import partial
from multiprocessing.reduction import ForkingPickler
from types import SimpleNamespace
from typing import Any

import pytest

from cqs.engines.engine import _functions_of
from cqs.functions.global_values import difference_in_globals, samples_of
from cqs.masks import Predicate

CELL = """
from functools import cache, partial
import numpy as np
WIDTH = 5
def near(i, j, step=1): return abs(i - j) < 2 * WIDTH * step + sum(n in {7, 8} for n in range(9))
quiet, of_first = np.errstate(all="ignore")(near), partial(near, 0)
def by_decorated(i, j): return quiet(i, j)
def by_partial(i, j): return of_first(j)
def by_default(i, j, inner=near): return inner(i, j)
cached, vectorized = cache(near), np.vectorize(near)
def by_cached(i, j): return cached(i, j)
def by_vectorized(i, j): return vectorized(i, j)
as_argument = partial(lambda inner, i, j: inner(j), of_first)
"""


def defined(name: str, cell: str) -> list[Any]:
    exec(cell, variables := {"__name__": "notebook"})
    return [variables[name]]


@pytest.mark.parametrize(
    "name", ["near", "by_decorated", "by_partial", "by_default", "by_cached", "by_vectorized", "as_argument"]
)
def test_an_edited_cell_is_noticed(name: str) -> None:
    samples = samples_of(defined(name, CELL))
    assert difference_in_globals(samples, defined(name, f"# moved by a line\n{CELL}")) is None
    assert "global `WIDTH`" in difference_in_globals(samples, defined(name, CELL.replace("= 5", "= 50")))
    for edit in (("step=1", "step=3"), ("<", "<="), ("2 *", "3 *"), ("7,", "6,")):
        assert "another definition of `near`" in difference_in_globals(samples, defined(name, CELL.replace(*edit)))


@pytest.mark.parametrize("name", ["band", "inherited", "joined"])
def test_so_is_a_method_of_a_mask(name: str) -> None:
    cell = """
from cqs.masks import Causal
from cqs.masks.evaluated import EvaluatedMask
WIDTH, STARTED = 5, 17
class Band(EvaluatedMask):
    def visible(self, i, j): return self.is_near(i - j)
    def is_near(self, distance): return abs(distance) < WIDTH
    def bind(self, *_): return STARTED
    def report(self): return STARTED
class Inherited(Band): pass
band, inherited, joined = Band(), Inherited(), Causal() & ~Band()
"""

    def code(cell: str) -> list[object]:
        (mask,) = defined(name, cell)
        return _functions_of(SimpleNamespace(problem=SimpleNamespace(mask=mask)))

    samples = samples_of(code(cell))
    assert difference_in_globals(samples, code(cell.replace("17", "18"))) is None  # which no worker reads
    assert "another definition of `Band.visible`" in difference_in_globals(samples, code(cell.replace("-", "+")))
    assert "another definition of `Band.is_near`" in difference_in_globals(samples, code(cell.replace("<", "<=")))
    assert "global `WIDTH`" in difference_in_globals(samples, code(cell.replace("5", "6")))


def test_so_is_either_of_two_lambdas() -> None:
    cell = "low, high = lambda i: i > 1, lambda i: i < 2\ndef both(i): return low(i) & high(i)"
    samples = samples_of(defined("both", cell))
    assert difference_in_globals(samples, defined("both", cell)) is None
    for number in "12":
        assert "`<lambda>`" in difference_in_globals(samples, defined("both", cell.replace(number, "3")))


@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_a_function_may_hold_a_sparse_tensor() -> None:
    edges = pytest.importorskip("torch").eye(3).to_sparse()
    sent = pickle.loads(ForkingPickler.dumps(Predicate(partial(max, edges))))
    assert sent.function.args[0].to_dense().equal(edges.to_dense())


CLOSURE = "(lambda n: lambda j: j < n)(3)"


@pytest.mark.parametrize(
    "helper", ["partial(near, 3)", "partial(near, 0, step=3)", CLOSURE, f"(lambda f: lambda j: f(j))({CLOSURE})"]
)
def test_so_is_a_number_that_is_bound_to_a_helper(helper: str) -> None:
    old, new = (f"{CELL}of_first = {x}" for x in (helper, helper.replace("3", "9")))
    samples = samples_of(defined("by_partial", old))
    assert difference_in_globals(samples, defined("by_partial", old)) is None
    assert "another definition of `of_first`" in difference_in_globals(samples, defined("by_partial", new))


def test_a_counter_that_another_inner_function_advances_is_no_difference() -> None:
    cell = """
def counted(n=0):
    def count():
        nonlocal n
        n += 1
    return lambda: count() or n
helper = counted()
def rule(): return helper()
"""
    samples = samples_of(functions := defined("rule", cell))
    assert functions[0]() == 1
    assert difference_in_globals(samples, functions) is None


@pytest.mark.parametrize(
    ("old", "new"),
    [(":2", ":6"), (":, :2", ":, :6"), ("::2", "2:"), ("..., 0", "..., 1"), ("1j", "2j"), ("b'a'", "b'b'")],
)
def test_an_edited_index_is_noticed(old: str, new: str) -> None:
    old, new = (f"def rule(table): return table[{index}]" for index in (old, new))
    samples = samples_of(defined("rule", old))
    assert difference_in_globals(samples, defined("rule", old)) is None
    assert "another definition of `rule`" in difference_in_globals(samples, defined("rule", new))


def test_a_table_that_a_task_fills_is_no_difference() -> None:
    functions = defined("fill", "import numpy as np\nTABLE = np.zeros(3)\ndef fill(): TABLE[:] = 1")
    samples = samples_of(functions)
    functions[0]()
    assert difference_in_globals(samples, functions, before=samples) is None
