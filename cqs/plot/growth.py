"""Plots of memory and time against the number of tokens, from given values."""

from collections.abc import Callable, Mapping
from itertools import cycle
from typing import Any

import numpy.typing as npt

from cqs.plot.style import KINDS, axes, pyplot
from cqs.units import format_bytes, format_count, format_seconds, parse_bytes

__all__ = ["memory_against_tokens", "time_against_tokens"]

# name -> (numbers of tokens, values), of equal length
Series = Mapping[str, tuple[npt.ArrayLike, npt.ArrayLike]]


def memory_against_tokens(series: Series, limit: float | str | None = None, ax: Any = None) -> Any:
    """Plot bytes against tokens on logarithmic axes.

    Parameters
    ----------
    series : dict of str to (tokens, bytes)
        One line for each name.
    limit : float or str, optional
        Available memory in bytes, or as in "1 GiB", drawn as a dashed line.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes

    Examples
    --------
    >>> import matplotlib; matplotlib.use("agg")
    >>> ax = memory_against_tokens({"scores": ([1e3, 1e4], [4e6, 4e8])}, limit=2**30)
    >>> ax.get_xscale(), ax.get_ylabel()
    ('log', 'memory')
    """
    limit = parse_bytes("limit", limit) if isinstance(limit, str) else limit
    ax = _draw(series, "memory", format_bytes, ax, base=2)
    if limit is not None:
        ax.axhline(limit, color="black", lw=1.0, ls="--", label=f"limit {format_bytes(limit)}")
        ax.legend()
    return ax


def time_against_tokens(series: Series, ax: Any = None) -> Any:
    """Plot seconds against tokens on logarithmic axes; see `memory_against_tokens`.

    Parameters
    ----------
    series : dict of str to (tokens, seconds)
        One line for each name.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes
    """
    return _draw(series, "time", format_seconds, ax, base=10)


def _draw(series: Series, label: str, write: Callable[[float], str], ax: Any, base: int) -> Any:
    ax = axes(ax, 5.6, 3.4)
    for (name, (n_tokens, values)), colour, marker in zip(series.items(), cycle(KINDS), cycle("osD^vPX"), strict=False):
        ax.plot(n_tokens, values, color=colour, marker=marker, ms=5, lw=1.5, label=name)
    ax.set_xscale("log", base=2)
    ax.set_yscale("log", base=base)
    _label(ax.xaxis, lambda n: f"{n:,.0f}" if n < 1e6 else format_count(n))
    _label(ax.yaxis, write)
    ax.set(xlabel="tokens", ylabel=label)
    ax.grid(color="0.9", lw=0.6)
    ax.legend()
    return ax


def _label(axis: Any, write: Callable[[float], str]) -> None:
    """Label the powers of the base on a logarithmic axis, or round numbers if it spans fewer than two of them."""
    ticker, (low, high) = pyplot().matplotlib.ticker, axis.get_view_interval()
    if sum(low <= tick <= high for tick in axis.get_majorticklocs()) < 2:
        axis.set_major_locator(ticker.MaxNLocator(5))
    axis.set_major_formatter(lambda value, _: write(value))
    axis.set_minor_formatter(ticker.NullFormatter())
