"""`.ci/backport.py` makes a copy of the project that the older Python of a machine with a GPU runs."""

import ast
import runpy
from pathlib import Path
from typing import Any

import pytest

SCRIPT = Path(__file__).parents[1] / ".ci" / "backport.py"
backported = runpy.run_path(str(SCRIPT))["backported"]


def names_of(source: str) -> dict[str, Any]:
    """Run the backport of a module, which has to keep its lines, and return what it defines."""
    older, names = backported(source), {}
    assert older.count("\n") == source.count("\n")
    exec(compile(ast.parse(older, feature_version=(3, 12)), "older", "exec"), names)
    return names


def test_python_3_12_can_read_the_script() -> None:
    ast.parse(SCRIPT.read_text(encoding="utf-8"), feature_version=(3, 12))


@pytest.mark.parametrize("error", ["KeyError", "os.error"])
def test_each_of_several_exceptions_is_caught(error: str) -> None:
    source = f"import os\ntry:\n    raise {error}\nexcept KeyError, os.error:  # both\n    is_caught = True\n"
    assert names_of(source)["is_caught"]


@pytest.mark.parametrize("start", ['"""Größe."""', '"""Two\nlines."""  # a comment', "# a comment\nimport os"])
def test_annotations_are_not_evaluated(start: str) -> None:
    names = names_of(f"{start}\ndef f(x: Later) -> None: ...\n")
    assert names["f"].__annotations__ == {"x": "Later", "return": "None"}
    assert names.get("__doc__") == ast.get_docstring(ast.parse(start))


@pytest.mark.parametrize(
    "call",
    [
        "map(min, 'äb', 'a', strict=True)",
        "map(\n    min,\n    'äb',\n    'a',\n    strict=True,\n)",
        "map(min, map(max, 'äb', 'a', strict=True), 'ab', strict=True)",
    ],
)
def test_map_loses_its_keyword_and_zip_keeps_it(call: str) -> None:
    names = names_of(f"least = list({call})\npairs = zip('ab', 'a', strict=True)\n")
    assert names["least"] == ["a"]
    with pytest.raises(ValueError, match="shorter"):
        list(names["pairs"])
