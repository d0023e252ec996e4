"""Plots of what each worker computes and holds."""

from collections.abc import Iterable
from math import sqrt
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.checks import whole_number
from cqs.errors import OptionError
from cqs.plot.style import KINDS, MOST_LABELLED, axes, pyplot, quorums_of
from cqs.quorum import CyclicQuorumSet, DifferenceCover
from cqs.schedule import Plan
from cqs.units import format_count

__all__ = ["load_bars", "subsequence_lengths", "tokens_held"]

_MOST_NUMBERED = 20  # bars with numbered ticks
_MOST_EDGED = 200  # bars with white edges, which would cover thinner ones
_MOST_WRITTEN = 12  # points that are labelled with their values
_LABEL_WIDTH = 0.05  # share of an axis that a short number takes


def load_bars(loads: Plan | npt.ArrayLike, ax: Any = None) -> Any:
    """Draw the load of each worker as a bar, with a line at the mean.

    Parameters
    ----------
    loads : Plan or sequence of numbers
        Load of each of the W workers. For a plan, the load is its number of visible (query, key) pairs.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes
    """
    values = np.array(loads.loads() if isinstance(loads, Plan) else loads, dtype=float)
    if values.ndim != 1 or not values.size:
        raise OptionError.of("loads", "be a plan, or one number for each worker", repr(loads), "as in `plan.loads()`")
    ax = axes(ax, 6.0, 2.8)
    mean = values.mean()
    _bars(ax, values)
    ax.axhline(mean, color=KINDS[5], lw=1.2, ls="--", label=f"mean {_rounded(mean)}")
    ax.legend(loc="upper right", frameon=False)
    ax.yaxis.set_major_formatter(lambda n, _: format_count(n) if n >= 1000 else f"{n:g}")
    over = f": largest {values.max() / mean:.3f} times the mean" if mean else ""
    has_blocks = isinstance(loads, Plan) and len(loads) > loads.workers
    ax.set(xlabel="task" if has_blocks else "worker", ylabel="visible pairs", title=f"{len(values)} loads{over}")
    return ax


def tokens_held(quorums: CyclicQuorumSet | DifferenceCover, n_tokens: int, ax: Any = None) -> Any:
    """Draw the number of tokens that each worker holds as a bar, with a line at N / sqrt(W).

    Parameters
    ----------
    quorums : CyclicQuorumSet or DifferenceCover
        Quorum set, or its cover; worker i holds the tokens of the groups `quorums.quorum(i)`.
    n_tokens : int
        Number of tokens N, split into W groups whose sizes differ by at most one.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes
    """
    quorums = quorums_of(quorums)
    W = quorums.modulus
    counts = _held(quorums, n_tokens)
    ax = axes(ax, 6.0, 2.8)
    _bars(ax, counts)
    _lower_line(ax, n_tokens / sqrt(W))
    ax.set(xlabel="worker", ylabel="tokens held", title=f"Tokens held by each of {W} workers, N = {n_tokens:,}")
    return ax


def subsequence_lengths(n_tokens: int, moduli: Iterable[int | CyclicQuorumSet], ax: Any = None) -> Any:
    """Plot the most tokens that a worker holds against the number of workers, with the curve N / sqrt(W).

    Parameters
    ----------
    n_tokens : int
        Number of tokens N.
    moduli : iterable of int or CyclicQuorumSet
        Numbers of workers W, for which the smallest known cover is used, or quorum sets.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure. Both axes are logarithmic.

    Returns
    -------
    matplotlib.axes.Axes
    """
    if not isinstance(moduli, Iterable) or not (moduli := list(moduli)):
        raise OptionError.of("moduli", "be numbers of workers", repr(moduli), "as in `[7, 13, 31]`")
    sets = sorted(
        (x if isinstance(x, CyclicQuorumSet) else CyclicQuorumSet(x) for x in moduli), key=lambda s: s.modulus
    )
    W = np.array([quorums.modulus for quorums in sets])
    longest = np.array([max(_held(quorums, n_tokens)) for quorums in sets])
    is_perfect = np.array([quorums.cover.is_perfect for quorums in sets])
    ax = axes(ax, 6.0, 3.2)
    curve = np.geomspace(W.min(), max(W.max(), W.min() + 1), 100)
    ax.plot(curve, n_tokens / np.sqrt(curve), color=KINDS[5], lw=1.2, ls="--", label="N / sqrt(W)")
    for chosen, marker, colour, label in (
        (is_perfect, "D", KINDS[0], "perfect cover"),
        (~is_perfect, "o", KINDS[4], ""),
    ):
        if chosen.any():
            style = {"ls": "none", "marker": marker, "ms": 6 if len(W) <= 40 else 3, "color": colour}
            ax.plot(W[chosen], longest[chosen], label=label or "other cover", **style)
    ax.set(xscale="log", yscale="log", xlabel="workers W", ylabel="tokens held")
    ax.yaxis.set_minor_locator(pyplot().matplotlib.ticker.LogLocator(subs=(2, 5)))
    for formatter in (ax.yaxis.set_major_formatter, ax.yaxis.set_minor_formatter):
        formatter(lambda n, _: f"{n:,.0f}" if n >= 1000 else f"{n:g}")
    if len(W) <= _MOST_WRITTEN:
        named = _apart(W)
        ax.set_xticks(W[named], W[named].tolist())
        ax.tick_params(axis="x", which="minor", bottom=False, labelbottom=False)
        for x, y in zip(W[named].tolist(), longest[named].tolist(), strict=True):
            ax.annotate(f"{y:,}", (x, y), xytext=(0, 7), textcoords="offset points", ha="center", size=9)
        ax.margins(0.08, 0.15)
    ax.set_title(f"Most tokens that a worker holds, N = {n_tokens:,}")
    ax.legend()
    return ax


def _apart(numbers: npt.NDArray[Any]) -> list[int]:
    """Return the indices of increasing numbers whose labels have room on a logarithmic axis."""
    places, chosen = np.log(numbers), [0]
    for i in range(1, len(places)):
        if places[i] - places[chosen[-1]] > _LABEL_WIDTH * (places[-1] - places[0]):
            chosen.append(i)
    return chosen


def _held(quorums: CyclicQuorumSet, n_tokens: int) -> list[int]:
    W, n_tokens = quorums.modulus, whole_number("n_tokens", n_tokens, 0, "it is the length of the sequence")
    sizes = [(g + 1) * n_tokens // W - g * n_tokens // W for g in range(W)]
    return [sum(sizes[g] for g in quorums.quorum(i)) for i in range(W)]


def _bars(ax: Any, values: Any) -> None:
    W = len(values)
    if W <= _MOST_EDGED:
        ax.bar(range(W), values, width=0.8 if W <= MOST_LABELLED else 1.0, color=KINDS[4], edgecolor="white", lw=0.3)
    else:  # one shape, as thousands take seconds to draw; its edge shows bars that are thinner than a pixel
        ax.stairs(values, np.arange(W + 1) - 0.5, fill=True, facecolor=KINDS[4], edgecolor=KINDS[4], lw=0.7)
    ax.set(xlim=(-0.7, W - 0.3), ylim=(0, 1.3 * (max(values, default=0) or 1)))
    if W <= _MOST_NUMBERED:
        ax.set_xticks(range(W))


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _lower_line(ax: Any, value: float) -> None:
    ax.axhline(value, color=KINDS[5], lw=1.2, ls="--", label=f"N / sqrt(W) = {_rounded(value)}")
    ax.legend(loc="upper right", frameon=False)
