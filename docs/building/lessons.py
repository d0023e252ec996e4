"""Convert notebooks to pages: every cell is run in this process and followed by its output."""

import ast
import contextlib
import io
import re
import sys
from pathlib import Path
from typing import Any

from building.needs import is_there

__all__ = ["lesson_names", "missing", "page_of", "runs_in_browser"]

NOTEBOOKS = Path(__file__).parents[2] / "notebooks"
_DPI = 120
_NEEDS = {"11_language_model": ("torch", "transformers", "HuggingFaceTB/SmolLM2-135M-Instruct")}


def lesson_names() -> list[str]:
    """Return the names of the notebooks in order."""
    return sorted(path.stem for path in NOTEBOOKS.glob("[0-9][0-9]_*.py"))


def missing(name: str) -> list[str]:
    """Return the packages and models that a notebook needs and this machine lacks."""
    return [needed for needed in _NEEDS.get(name, ()) if not is_there(needed)]


def runs_in_browser(name: str) -> bool:
    """Return whether a notebook runs in JupyterLite, where packages such as PyTorch do not exist."""
    return name not in _NEEDS


def page_of(name: str, folder: Path, is_run: bool = True) -> str:
    """Return a notebook as Markdown, and write its pictures to a folder.

    A notebook that needs something that is missing is not run.
    """
    is_run = is_run and not missing(name)
    if str(NOTEBOOKS) not in sys.path:
        sys.path.insert(0, str(NOTEBOOKS))  # notebooks import `checks` from there
    import pair

    namespace: dict[str, Any] = {"__name__": name}
    parts = []
    for number, cell in enumerate(pair.cells_of((NOTEBOOKS / f"{name}.py").read_text(encoding="utf-8"))):
        if not cell.is_code:
            parts.append(cell.source)
            continue
        parts.append(f"```python\n{cell.source}\n```")
        if is_run:
            parts += _shown(cell.source, f"{name}, cell {number}", namespace)
            parts += _pictures(f"{name}-{number:02}", folder)
    outputs = "What follows a cell is what it gave." if is_run else "Its cells were not run for this page."
    if missing(name):
        outputs += " Its results and figures are shown if the site is built where it can run."
    parts.insert(1, f"*To work through this page, {_ways_to_open(name)}. {outputs}*")
    return "\n\n".join(parts) + "\n"


def _ways_to_open(name: str) -> str:
    """Return how to open a notebook. The link is HTML, since MkDocs checks others, and its target is built later."""
    in_jupyter = f"open `notebooks/{name}.ipynb` in Jupyter"
    if not runs_in_browser(name):
        return f"{in_jupyter}. It needs {_NEEDS[name][0]}, and does not run in a browser"
    link = f'<a href="../lab/lab/index.html?path={name}.ipynb">open it in the browser</a>'
    return f"{link} ([needs a web server](README.md#in-the-browser)), or {in_jupyter}"


def _shown(source: str, cell_name: str, namespace: dict[str, Any]) -> list[str]:
    """Run a cell; return its printed output and the value of its last expression, as Jupyter shows them."""
    tree = ast.parse(source)
    last = tree.body.pop() if isinstance(tree.body[-1], ast.Expr) else None
    value = None
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(compile(tree, cell_name, "exec"), namespace)
        if last is not None:
            value = eval(compile(ast.Expression(last.value), cell_name, "eval"), namespace)
    shown = [_text(printed.getvalue())] if printed.getvalue().strip() else []
    if value is not None:
        shown.append(_value(value))
    return shown


def _value(value: Any) -> str:
    """Return a value as HTML, as a formula or as text, whichever it supports first."""
    for method, block in (("_repr_html_", _html), ("_repr_latex_", _formula)):
        rich = getattr(value, method, None)
        shown = rich() if rich is not None else None
        if shown is not None:
            return block(shown)
    return _text(repr(value))


def _text(text: str) -> str:
    return f"```text\n{text.rstrip()}\n```"


def _html(html: str) -> str:
    """Wrap HTML in a block of Markdown, without the empty lines that would end the block."""
    return "<div>\n" + re.sub(r"\n\s*\n", "\n", html) + "\n</div>"


def _formula(latex: str) -> str:
    """Return LaTeX that is enclosed in dollar signs as a displayed formula."""
    inner = latex.strip().strip("$").strip().removeprefix(r"\displaystyle").strip()
    return f"$$\n{' '.join(inner.split())}\n$$"


def _pictures(name: str, folder: Path) -> list[str]:
    """Save all open figures and close them; return links to them."""
    from matplotlib import pyplot as plt

    links = []
    for number in plt.get_fignums():
        figure = plt.figure(number)
        path = folder / f"{name}-{number}.png"
        figure.savefig(path, dpi=_DPI, bbox_inches="tight", metadata={"Software": None})
        plots = "; ".join(filter(None, map(_described, figure.axes)))
        links.append(f"![{plots or 'What the cell draws'}]({path.name})")
    plt.close("all")
    return links


def _described(ax: Any) -> str:
    """Return the title of a plot, or else what its axes show, and the names in its legend."""
    title = ax.get_title() or ax.get_title("left") or " against ".join(filter(None, (ax.get_ylabel(), ax.get_xlabel())))
    names = [text.get_text() for text in ax.get_legend().get_texts()] if ax.get_legend() else []
    return " ".join(f"{title}{': ' if names else ''}{', '.join(names)}".split())
