"""A timeline of a run."""

from collections.abc import Iterable
from typing import Any, Protocol

from cqs.plot.style import KINDS, axes, ink_on, pyplot
from cqs.units import format_seconds

__all__ = ["Span", "timeline"]

_HATCHES = ("", "//", "..", "xx", "\\\\", "oo", "--")  # so that kinds can be told apart without colours
_NARROWER = 0.7  # height of a bar relative to the bar that contains it
_LEAST_NAMED = 0.05  # fraction of the width; shorter spans have no room for their name
_LEAST_EDGED = 0.01  # the same for white edges, which would look like idle time


class Span(Protocol):
    """An interval of time, such as a task, a copy or a merge."""

    @property
    def lane(self) -> str:
        """The thread, stream or device that it ran on."""

    @property
    def name(self) -> str:
        """The label of its bar."""

    @property
    def kind(self) -> str:
        """The category that determines its colour, such as "compute" or "copy in"."""

    @property
    def start(self) -> float:
        """Start time in seconds."""

    @property
    def stop(self) -> float:
        """End time in seconds, on the same clock."""


def timeline(spans: Iterable[Span], ax: Any = None) -> Any:
    """Draw time spans as bars, coloured by kind, with one row for each lane.

    Parameters
    ----------
    spans : iterable of Span
        Objects with `lane`, `name`, `kind`, `start` and `stop`, in any order, such as the events that `cqs.attention`
        passes to `on_event`. Times are relative to the earliest start. Lanes and kinds are ordered by their first span.
        There are seven colours and hatches for kinds, which then repeat. A span within another span of its lane is
        drawn on top of it as a narrower bar. Names are written where there is room, except on spans that contain
        others.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure, whose height depends on the number of lanes.

    Returns
    -------
    matplotlib.axes.Axes
    """
    placed = _placed(spans)
    lanes = list(dict.fromkeys(str(span.lane) for span, _, _ in placed))
    kinds = list(dict.fromkeys(str(span.kind) for span, _, _ in placed))
    zero = min((span.start for span, _, _ in placed), default=0.0)
    end = max((span.stop for span, _, _ in placed), default=zero) - zero
    ax = axes(ax, 8.0, 1.3 + 0.4 * max(len(lanes), 1))
    for number, kind in enumerate(kinds):
        of_kind = [bar for bar in placed if str(bar[0].kind) == kind]
        colour, hatch = KINDS[number % len(KINDS)], _HATCHES[number % len(KINDS)]
        bars = ax.barh(
            [lanes.index(str(span.lane)) for span, _, _ in of_kind],
            [span.stop - span.start for span, _, _ in of_kind],
            left=[span.start - zero for span, _, _ in of_kind],
            height=[0.85 * _NARROWER**depth for _, depth, _ in of_kind],
            linewidth=[0.5 * (span.stop - span.start >= _LEAST_EDGED * end) for span, _, _ in of_kind],
            **{"label": kind, "facecolor": colour, "hatch": hatch, "edgecolor": "white", "snap": False},
        )
        for bar, (span, depth, is_leaf) in zip(bars, of_kind, strict=True):
            bar.set_zorder(1 + depth / len(placed))  # above the bars that contain it, and below all text
            if is_leaf and span.stop - span.start >= _LEAST_NAMED * end:
                _write_name(
                    ax, str(span.name), (span.start + span.stop) / 2 - zero, lanes.index(str(span.lane)), colour
                )
    if kinds:
        ax.legend(loc="lower right", bbox_to_anchor=(1.0, 1.0), ncols=min(len(kinds), 4), frameon=False, fontsize=8)
    ax.set_yticks(range(len(lanes)), lanes)
    ax.set(xlim=(0, end or 1.0), ylim=(max(len(lanes), 1) - 0.5, -0.5), xlabel="time since the first start")
    ax.xaxis.set_major_formatter(lambda seconds, _: format_seconds(seconds) if seconds else "0")
    return ax


def _placed(spans: Iterable[Span]) -> list[tuple[Span, int, bool]]:
    """Return spans by start time, each with its nesting depth in its lane, and whether it contains no other span."""
    ordered = sorted(spans, key=lambda span: (span.start, -span.stop))
    depths, leaves = [0] * len(ordered), [True] * len(ordered)
    open_spans: dict[str, list[int]] = {}
    for number, span in enumerate(ordered):
        enclosing = open_spans.setdefault(str(span.lane), [])
        while enclosing and ordered[enclosing[-1]].stop < span.stop:  # ended before, or overlaps only in part
            enclosing.pop()
        depths[number] = len(enclosing)
        if enclosing:
            leaves[enclosing[-1]] = False
        enclosing.append(number)
    return list(zip(ordered, depths, leaves, strict=True))


def _write_name(ax: Any, name: str, x: float, row: int, colour: str) -> None:
    ink = ink_on(pyplot().matplotlib.colors.to_rgb(colour))
    back = {"boxstyle": "square,pad=0.1", "facecolor": colour, "edgecolor": "none"}
    ax.text(x, row, name, ha="center", va="center", size=7, color=ink, bbox=back)
