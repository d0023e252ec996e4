"""Rewrite a copy of the project in place, so that Python 3.12 and 3.13 run it: python .ci/backport.py FOLDER.

Images for GPUs have such a Python, and a CuPy and a PyTorch that are built for it. Each line keeps its number, so a
traceback of the copy points to the right line of the project. This file itself has to run on Python 3.12.
"""

import ast
import re
import sys
from pathlib import Path

_FUTURE = b"from __future__ import annotations"
_EXCEPTIONS = re.compile(r"^( *except\*? )([\w.]+(?:, [\w.]+)+):", re.MULTILINE)
_REPLACEMENTS = {  # what is new in the standard library, and what does the same without it
    "from annotationlib import Format": "pass",
    ", annotation_format=Format.STRING": "",
    ".format(quote_annotation_strings=False)": "",
    "functools.Placeholder": "object()",
    "mmap.MAP_NORESERVE": "0x4000",  # on Linux
}


def backported(source: str) -> str:
    """Return the source of a module without what Python 3.12 lacks."""
    source = _EXCEPTIONS.sub(r"\1(\2):", source)
    for new, old in _REPLACEMENTS.items():
        source = source.replace(new, old)
    module, lines = ast.parse(source), source.encode().splitlines(keepends=True)  # columns of nodes count bytes
    _drop_strictness_of_maps(module, lines)
    _defer_annotations(module, lines)
    return b"".join(lines).decode()


def _drop_strictness_of_maps(module: ast.Module, lines: list[bytes]) -> None:
    """Overwrite the keyword in calls of `map` with spaces, so that no other node moves."""
    for node in ast.walk(module):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "map":
            for keyword in node.keywords:
                line, start, stop = lines[keyword.lineno - 1], keyword.col_offset, keyword.end_col_offset
                stop += line[stop:].startswith(b",")
                lines[keyword.lineno - 1] = line[:start] + b" " * (stop - start) + line[stop:]


def _defer_annotations(module: ast.Module, lines: list[bytes]) -> None:
    """Put the import that defers annotations behind the docstring, or else before the first import."""
    first = module.body[0] if module.body else None
    if ast.get_docstring(module) is not None:
        row, column, text = first.end_lineno - 1, first.end_col_offset, b"; " + _FUTURE
    elif isinstance(first, ast.Import | ast.ImportFrom):
        row, column, text = first.lineno - 1, 0, _FUTURE + b"; "
    else:
        return
    lines[row] = lines[row][:column] + text + lines[row][column:]


if __name__ == "__main__":
    for path in Path(sys.argv[1]).rglob("*.py"):
        path.write_text(backported(path.read_text(encoding="utf-8")), encoding="utf-8")
