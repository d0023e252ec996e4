"""Build the site with MkDocs, and convert formulas to MathML, which browsers show without scripts or web fonts."""

import re
import subprocess
import sys
from html import unescape
from pathlib import Path

__all__ = ["mathml_of", "run_mkdocs", "write_mathml"]

_FORMULA = re.compile(
    r'<(?P<tag>span|div) class="arithmatex">\\(?P<kind>[(\[])(?P<latex>.*?)\\[)\]]</(?P=tag)>', flags=re.S
)
_FUNCTION = re.compile(r"<m[io]>(?P<name>[a-z]{2,})</m[io]>(?=(?P<bracket>(<mrow>)?<mo [^>]*>&#x00028;)?)")
_THIN = "0.167em"


def run_mkdocs(folder: Path) -> int:
    """Build the site that `mkdocs.yml` in a folder describes; return the exit code, and print the output if it fails.

    `--quiet` is not used, because MkDocs then does not count warnings, and `--strict` has no effect.
    """
    command = [sys.executable, "-m", "mkdocs", "build", "--strict"]
    process = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if process.returncode != 0:
        print(process.stdout)
    return process.returncode


def mathml_of(latex: str, display: str = "inline") -> str:
    """Convert a formula, with the spaces that LaTeX would set: else "log 2" would be shown as "log2"."""
    from latex2mathml.converter import convert

    def spaced(match: re.Match[str]) -> str:
        return f'<mo lspace="{_THIN}" rspace="{"0em" if match["bracket"] else _THIN}">{match["name"]}</mo>'

    mathml = _FUNCTION.sub(spaced, convert(latex, display=display))
    mathml = mathml.replace("<mi>:</mi>", '<mo lspace="0.278em" rspace="0.278em">:</mo>')
    return mathml.replace("<mo><mrow><mo>&#x0002B;</mo></mrow></mo><mo>&#x0003D;</mo>", "<mo>+=</mo>")


def write_mathml(site: Path) -> int:
    """Replace LaTeX by MathML in every page of a site; return the number of formulas."""

    def formula(match: re.Match[str]) -> str:
        display = "block" if match["kind"] == "[" else "inline"
        return mathml_of(" ".join(unescape(match["latex"]).split()), display)

    n_formulas = 0
    for page in site.rglob("*.html"):
        text, n = _FORMULA.subn(formula, page.read_text(encoding="utf-8"))
        if n:
            page.write_text(text, encoding="utf-8")
        n_formulas += n
    return n_formulas
