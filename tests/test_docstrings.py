"""Docstrings: the outputs of all examples are correct, and everything public has a docstring."""

import doctest
import importlib
import inspect
import pkgutil
import re
from pathlib import Path
from types import FunctionType, ModuleType
from typing import get_overloads

import pytest

import cqs

MODULES = ["cqs", *sorted(m.name for m in pkgutil.walk_packages(cqs.__path__, "cqs.") if "__main__" not in m.name)]
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE


def imported(name: str) -> ModuleType:
    """Import a module, or skip the test if that needs a package that is not installed."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] == "cqs":
            raise
        pytest.skip(f"needs {error.name}")


def examples_of(module: ModuleType) -> list[doctest.DocTest]:
    return [test for test in doctest.DocTestFinder(exclude_empty=True).find(module) if test.examples]


def documented(doc: str | None) -> bool:
    return bool(doc and doc.strip())


@pytest.mark.parametrize("name", MODULES)
def test_the_examples_of_a_module_give_what_they_say(name: str) -> None:
    runner, said = doctest.DocTestRunner(optionflags=FLAGS), []
    for test in examples_of(imported(name)):
        runner.run(test, out=said.append)
    assert runner.summarize(verbose=False).failed == 0, "".join(said)


def test_there_are_examples_where_a_reader_starts() -> None:
    core = [name for name in MODULES if name.startswith(("cqs.masks", "cqs.quorum", "cqs.schedule"))]  # need no extra
    assert sum(len(examples_of(importlib.import_module(name))) for name in core) >= 10
    for value in (cqs.attention, cqs.plan, cqs.difference_cover, cqs.CyclicQuorumSet, cqs.DifferenceCover):
        assert ">>>" in value.__doc__


@pytest.mark.parametrize("name", cqs.__all__)
def test_a_public_name_has_a_docstring_of_its_own(name: str) -> None:
    value = getattr(cqs, name)
    assert documented(value.__doc__)
    # Python gives a dataclass without a docstring its signature
    assert not (inspect.isclass(value) and value.__doc__.startswith(f"{name}("))


@pytest.mark.parametrize("name", cqs.__all__)
def test_public_names_are_importable_and_sorted(name: str) -> None:
    assert hasattr(cqs, name)
    assert list(cqs.__all__) == sorted(cqs.__all__)


@pytest.mark.parametrize("name", MODULES)
def test_a_module_and_all_that_is_public_in_it_have_docstrings(name: str) -> None:
    module = imported(name)
    assert documented(module.__doc__)
    missing = []
    for public in getattr(module, "__all__", ()):
        value = getattr(module, public)
        if not inspect.isclass(value) and not inspect.isroutine(value):
            continue
        if not documented(value.__doc__) or value.__doc__.startswith(f"{public}("):
            missing.append(public)
        if inspect.isclass(value):
            missing += [f"{public}.{member}" for member in undocumented_members(value)]
    assert missing == []


@pytest.mark.parametrize("name", MODULES)
def test_annotations_can_be_evaluated(name: str) -> None:
    """Else `inspect.signature` fails, and so do the tools that call it."""
    own = [x for x in vars(imported(name)).values() if getattr(x, "__module__", None) == name]
    members = [member for x in own if inspect.isclass(x) for member in vars(x).values()]
    overloads = [form for x in (*own, *members) if isinstance(x, FunctionType) for form in get_overloads(x)]
    for x in (*own, *members, *overloads):
        if isinstance(x, FunctionType | type):
            inspect.get_annotations(x)


def undocumented_members(cls: type) -> list[str]:
    """Return the public methods and properties that a class itself defines without a docstring."""
    kinds = (FunctionType, property, classmethod, staticmethod)
    members = {name: value for name, value in vars(cls).items() if isinstance(value, kinds)}
    return [name for name, value in members.items() if not name.startswith("_") and not documented(value.__doc__)]


def test_every_name_that_the_code_or_the_docs_mention_exists() -> None:
    root = Path(__file__).parents[1]
    files = [*root.glob("cqs/**/*.py"), *root.glob("docs/**/*.md"), *root.glob("notebooks/*.py"), *root.glob("*.md")]
    names = {name for path in files for name in re.findall(r"`(cqs(?:\.\w+)+)[`(]", path.read_text("utf-8"))}

    def exists(name: str) -> bool:
        try:
            return name in MODULES or pkgutil.resolve_name(name) is not None
        except AttributeError:
            return False

    assert sorted(name for name in names if not exists(name)) == []
