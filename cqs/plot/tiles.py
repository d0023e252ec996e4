"""A plot of the tiles of a plan."""

from typing import Any

import numpy as np

from cqs.errors import OptionError
from cqs.plot.style import EMPTY, MOST_LABELLED, axes, fitting, ink_on, pyplot, worker_colours
from cqs.schedule import Plan
from cqs.units import plural

__all__ = ["tile_map"]

_MOST_NUMBERED = 400  # tiles that are labelled
_DIGIT_WIDTH = 0.0025  # share of the usual width of the plot, for each point of the font
_THIN = 0.005  # share of the width below which a tile has about a pixel
_MOST_OBLONG = 4  # ratio of T and S up to which both axes have the same scale


def tile_map(plan: Plan, worker: int | None = None, ax: Any = None) -> Any:
    """Draw the tiles of a plan in the score matrix, coloured by task. Parts that no task computes are grey.

    Parameters
    ----------
    plan : Plan
        Plan with any mask and strategy. If tasks are also split by heads, the first block of heads is drawn. Tiles are
        labelled with their task if there are at most 31 tasks and 400 tiles, and if they are wide enough.
    worker : int, optional
        Index of the only task to draw.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure. The axes are in tokens, with query 0 at the top.

    Returns
    -------
    matplotlib.axes.Axes
    """
    if not isinstance(plan, Plan):
        raise OptionError.of("plan", "be a `Plan`", type(plan).__name__, "for a quorum set use `ownership_matrix`")
    T, S, W = plan.problem.n_queries, plan.problem.n_keys, plan.workers
    tiles = [(tile, i) for i in (range(W) if worker is None else [worker]) for tile in plan.task(i).tiles]
    placed = {(tile.query.start, tile.query.stop, tile.key.start, tile.key.stop): i for tile, i in tiles}
    ax, shades = axes(ax, 4.2, 4.4), worker_colours(W)
    corners = np.array([[(k0, q0), (k1, q0), (k1, q1), (k0, q1)] for q0, q1, k0, k1 in placed]).reshape(-1, 4, 2)
    colours = shades[[i % W for i in placed.values()]] if placed else np.empty((0, 4))
    is_few = W <= MOST_LABELLED and len(placed) <= _MOST_NUMBERED
    is_thin = corners[:, 1, 0] - corners[:, 0, 0] < _THIN * S  # as of sink keys, which a white edge would cover
    edge = {
        "edgecolors": np.where((is_thin | (not is_few))[:, None], colours, 1.0),
        "linewidths": np.where(is_thin, 1.5, 0.6) if is_few else 1.0,
    }
    ax.add_collection(pyplot().matplotlib.collections.PolyCollection(corners, facecolors=colours, **edge))
    for (q0, q1, k0, k1), i in placed.items() if is_few else ():
        if (k1 - k0) / S >= len(str(i)) * fitting(W) * _DIGIT_WIDTH:  # not on slivers of split tiles
            style = {"size": fitting(W), "color": ink_on(shades[i % W])}
            ax.text((k0 + k1) / 2, (q0 + q1) / 2, i, ha="center", va="center", **style)
    ax.set_facecolor(EMPTY)
    for spine in ax.spines.values():  # which would cover the first keys
        spine.set_position(("outward", 2))
    subject = f"Tiles of {plural(W, 'task')}" if worker is None else f"Tiles of task {worker} of {len(plan)}"
    aspect = "equal" if max(T, S) <= _MOST_OBLONG * min(T, S) else "auto"
    ax.set(xlim=(0, S), ylim=(T, 0), aspect=aspect, xlabel="key", ylabel="query")
    ax.set_title(f"{subject}, {type(plan.problem.mask).__name__}")
    return ax
