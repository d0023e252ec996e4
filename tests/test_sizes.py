"""Files and functions stay short enough to be read at once; see CONTRIBUTING.md."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
FOLDERS = ("benchmarks", "cqs", "docs", "notebooks", "tests")


def sources_in(folder: str) -> dict[str, str]:
    sources = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in (ROOT / folder).rglob("*.py")}
    assert sources
    return sources


def body_lines(function: ast.FunctionDef) -> int:
    """Count the lines of a function without its signature and docstring."""
    body = function.body[ast.get_docstring(function) is not None :]
    return body[-1].end_lineno - body[0].lineno + 1 if body else 0


@pytest.mark.parametrize("folder", FOLDERS)
def test_no_file_has_more_than_400_lines(folder: str) -> None:
    assert [name for name, source in sources_in(folder).items() if source.count("\n") > 400] == []


@pytest.mark.parametrize("folder", FOLDERS)
def test_no_function_has_a_body_of_more_than_60_lines(folder: str) -> None:
    assert [
        f"{name}: {node.name}"
        for name, source in sources_in(folder).items()
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef) and body_lines(node) > 60
    ] == []
