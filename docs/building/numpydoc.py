"""Convert numpydoc docstrings to Markdown."""

import inspect
import re
import textwrap

__all__ = ["markdown_of", "summary_of"]

_FIELDS = ("Parameters", "Returns", "Yields", "Raises", "Attributes", "Warns")
_HEADING = re.compile(r"^(?P<title>[A-Z][A-Za-z ]+)\n-{3,}\n", flags=re.M)


def summary_of(doc: str | None) -> str:
    """Return the first paragraph of a docstring on one line."""
    return _inline(" ".join(inspect.cleandoc(doc or "").split("\n\n")[0].split()))


def markdown_of(doc: str | None) -> str:
    """Return a docstring as Markdown, with its sections in bold."""
    pieces = _HEADING.split(inspect.cleandoc(doc or ""))
    parts = [_prose(pieces[0])]
    for title, body in zip(pieces[1::2], pieces[2::2], strict=True):
        content = _fields(body) if title in _FIELDS else _prose(body)
        parts.append(f"**{title}**\n\n{content}")
    return "\n\n".join(part for part in parts if part.strip())


def _inline(text: str) -> str:
    """Convert roles of reStructuredText to Markdown, and escape asterisks that mean multiplication."""
    parts = re.split(r"(`[^`]*`|(?<!\w)\*[A-Z][^*]*\*)", text)
    parts[::2] = [re.sub(r"(?<=[\w)])\*(?=[\w(])", r"\*", part) for part in parts[::2]]
    text = "".join(parts)
    text = re.sub(r":math:`([^`]*)`", r"$\1$", text)
    return re.sub(r":(?:func|class|meth|mod):`~?([^`]*)`", r"`\1`", text)


def _prose(text: str) -> str:
    """Convert paragraphs, formulas, tables and examples to Markdown."""
    parts = []
    for paragraph in re.split(r"\n\n+(?! {4})", text.strip("\n")):
        if paragraph.startswith(".. math::"):
            latex = paragraph.removeprefix(".. math::").strip()
            parts.append("$$\n" + " ".join(latex.split()) + "\n$$")
        elif paragraph.startswith("===="):  # a table of reStructuredText
            parts.append(_table(paragraph))
        elif paragraph.startswith(">>>"):
            parts.append(f"```pycon\n{paragraph.rstrip()}\n```")
        elif paragraph.strip():
            head, separator, examples = paragraph.partition("\n>>>")
            parts.append(_inline(head))
            if separator:
                parts.append(f"```pycon\n>>>{examples.rstrip()}\n```")
    return "\n\n".join(parts)


def _table(text: str) -> str:
    """Convert a table of reStructuredText without a heading, whose columns begin where the signs of its ruler do."""
    ruler, *lines = text.splitlines()
    starts = [column.start() for column in re.finditer("=+", ruler)]
    rows = [
        [line[a:b].strip() for a, b in zip(starts, [*starts[1:], None], strict=True)]
        for line in lines
        if line[0] != "="
    ]
    return "\n".join(f"| {' | '.join(row)} |" for row in ([""] * len(starts), ["---"] * len(starts), *rows))


def _fields(body: str) -> str:
    """Convert a section such as Parameters to a list of names, types and descriptions."""
    items: list[tuple[str, list[str]]] = []
    after = ""
    for line in body.strip("\n").splitlines():
        if line and not line[0].isspace():
            items.append((line, []))
        elif items:
            items[-1][1].append(line)
    lines = []
    for head, description in items:
        text, *listed = re.split(r"\n+- ", textwrap.dedent("\n".join(description)))
        text = _inline(" ".join(text.split()))
        if not text and " " in head and ":" not in head:
            after += f"\n{head}"  # a closing remark
            continue
        name, _, kind = (part.strip() for part in head.partition(" : "))
        name = name.replace("*", r"\*")  # as in **options
        kind = f" ({_inline(kind)})" if kind else ""
        lines.append(f"- **{name}**{kind}: {text}" if text else f"- **{name}**{kind}")
        lines += [f"    - {_inline(' '.join(part.split()))}" for part in listed]
    return "\n".join(lines) + (f"\n\n{_inline(after.strip())}" if after else "")
