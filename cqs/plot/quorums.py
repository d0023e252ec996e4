"""Plots of difference covers, and of the quorums and tile owners derived from them."""

from itertools import combinations
from math import cos, dist, pi, sin
from typing import Any

import numpy as np

from cqs.plot.style import EMPTY, KINDS, MOST_LABELLED, axes, fitting, ink_on, pyplot, quorums_of, worker_colours
from cqs.quorum import CyclicQuorumSet, DifferenceCover

__all__ = ["difference_table", "ownership_matrix", "quorum_circle"]

_MOST_CHORDS = 7  # groups in a quorum; with more, chords are thin and have no labels
_ALONG = np.array([0.5, 0.42, 0.58, 0.34, 0.66, 0.26, 0.74])  # places for a label on its chord, the best first
_APART = 0.2  # distance at which labels do not touch, in radii
_LEAST_AREA = 9.0  # area of a worker's tile, in points squared
_MOST_DIFFERENCES = 24  # elements of a cover up to which differences are written into the table


def ownership_matrix(quorums: CyclicQuorumSet | DifferenceCover, worker: int | None = None, ax: Any = None) -> Any:
    """Draw the owner of each tile. Rows are query groups, columns are key groups, and colours are workers.

    Parameters
    ----------
    quorums : CyclicQuorumSet or DifferenceCover
        Quorum set of W workers, or its cover. Tiles are labelled with their owner for W <= 31.
    worker : int, optional
        Worker whose tiles are highlighted. Tiles of which it holds both groups, but that others own, have a paler
        colour. For W > 31, its tiles are enlarged to stay visible, and the groups that it holds are drawn as bands.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes

    Raises
    ------
    BackendError
        If matplotlib is not installed.
    """
    quorums = quorums_of(quorums)
    W, matrix = quorums.modulus, quorums.ownership()
    ax = axes(ax, 4.2, 4.4)
    picture = worker_colours(W)[matrix]
    if worker is not None:
        quorum, colour = np.array(quorums.quorum(worker)), worker_colours(W)[worker]
        picture[matrix != worker] = EMPTY
        if W <= MOST_LABELLED:
            is_others = (matrix != worker)[np.ix_(quorum, quorum)]
            picture[np.ix_(quorum, quorum)] = np.where(is_others[..., None], 0.7 + 0.3 * colour, colour)
        else:  # tiles are smaller than a dot
            for group in quorum:
                for span in (ax.axhspan, ax.axvspan):
                    span(group - 0.5, group + 0.5, zorder=1, color="0.82", lw=0)
            rows, columns = np.nonzero(matrix == worker)
            ax.scatter(columns, rows, s=_LEAST_AREA, marker="s", lw=0.3, color=colour, edgecolor="0.2", zorder=2)
    ax.imshow(picture, interpolation="nearest", zorder=0)
    if W <= MOST_LABELLED:
        for g, h in np.ndindex(W, W):
            if worker is None or matrix[g, h] == worker:
                style = {"size": fitting(W), "color": ink_on(picture[g, h])}
                ax.text(h, g, int(matrix[g, h]), ha="center", va="center", **style)
        step = 1 if W <= 20 else 5
        ax.set_xticks(range(0, W, step))
        ax.set_yticks(range(0, W, step))
        ax.tick_params(labelsize=fitting(W // step, most=10))
    subject = "Owner of each tile" if worker is None else f"Tiles of worker {worker}"
    ax.set(xlabel="key group", ylabel="query group", title=f"{subject}, W = {W}{_of_base(quorums.base)}")
    return ax


def quorum_circle(
    quorums: CyclicQuorumSet | DifferenceCover, worker: int = 0, other: int | None = None, ax: Any = None
) -> Any:
    """Draw the W groups on a circle, and the quorum of a worker with all its chords, which are its differences.

    Rotating the chords by one group gives the quorum of the next worker. Each distance around the circle is the length
    of some chord, so any two groups are joined by a chord of some worker.

    Parameters
    ----------
    quorums : CyclicQuorumSet or DifferenceCover
        Quorum set of W workers, or its cover. All groups are labelled for W <= 31, and chords are labelled with their
        length for quorums of at most 7 groups.
    worker : int
        Worker whose quorum is drawn.
    other : int, optional
        Second worker, whose quorum is drawn as well. Groups in both quorums are marked with a ring.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes
    """
    quorums = quorums_of(quorums)
    W, quorum = quorums.modulus, set(quorums.quorum(worker))
    ax = axes(ax, 4.2, 4.4)
    x, y = np.array([_place(g, W) for g in range(W)]).T
    ax.plot(*np.array([_place(g, W) for g in np.linspace(0, W, 200)]).T, color="0.85", lw=1, zorder=0)
    ax.scatter(x, y, s=60 if W <= MOST_LABELLED else 6, color="0.85")
    for i, colour in [(worker, KINDS[0])] + ([] if other is None else [(other, KINDS[1])]):
        groups = quorums.quorum(i)
        _draw_chords(ax, groups, W, colour, is_named=other is None)
        points = np.array([_place(g, W) for g in groups]).T
        ax.scatter(*points, s=90 if W <= MOST_LABELLED else 24, color=colour, zorder=3, label=f"worker {i}")
    if other is not None:
        met = sorted(quorum & set(quorums.quorum(other)))
        rings = np.array([_place(g, W) for g in met]).T
        label = f"met at {', '.join(map(str, met))}"
        ax.scatter(*rings, s=220, facecolor="none", edgecolor="black", lw=1.5, zorder=4, label=label)
        style = {"ncols": 3, "frameon": False, "handletextpad": 0.1, "columnspacing": 1.0}
        ax.legend(loc="upper center", bbox_to_anchor=(0.5, 0.02), fontsize=9, **style)
    for g in range(W) if W <= MOST_LABELLED else sorted({*quorum, *quorums.quorum(worker if other is None else other)}):
        turn = 0 if W <= MOST_LABELLED else (180 - 360 * g / W) % 180 - 90  # along the radius, but not upside down
        ax.text(*_place(g, W, radius=1.17), g, ha="center", va="center", size=9 if W <= 15 else 7, rotation=turn)
    subject = f"Quorum of worker {worker}" if other is None else f"Quorums of workers {worker} and {other}"
    ax.set(aspect="equal", xlim=(-1.3, 1.3), ylim=(-1.3, 1.3), title=f"{subject}, W = {W}")
    ax.axis("off")
    return ax


def difference_table(cover: DifferenceCover | CyclicQuorumSet, ax: Any = None) -> Any:
    """Draw the table of differences a - b of a cover, with rows a and columns b.

    Colours show how many pairs have the same difference. In a perfect cover, each non-zero difference occurs once, so
    the table has a single colour.

    Parameters
    ----------
    cover : DifferenceCover or CyclicQuorumSet
        Cover with m elements. Differences are written into the table for m <= 24.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure.

    Returns
    -------
    matplotlib.axes.Axes
    """
    cover = quorums_of(cover, "cover")
    W, base = cover.modulus, np.array(cover.base)
    m = len(base)
    ax = axes(ax, 4.2, 4.4)
    table = (base[:, None] - base[None, :]) % W
    counts = np.bincount(table.ravel(), minlength=W)[table]
    shades = pyplot().matplotlib.colors.to_rgba_array(["#FFFFFF", KINDS[4], KINDS[1], KINDS[5]])
    picture = shades[np.where(table == 0, 0, np.minimum(counts, 3))]
    ax.imshow(picture, interpolation="nearest")
    step = 1 if m <= _MOST_DIFFERENCES else -(-m // 6)
    size = fitting(len(base[::step]) * 3 // 2, most=10)  # up to three digits
    if step == 1:
        for row, column in np.ndindex(m, m):
            ax.text(column, row, int(table[row, column]), ha="center", va="center", size=size)
    ax.set_xticks(range(0, m, step), base[::step].tolist(), size=size)
    ax.set_yticks(range(0, m, step), base[::step].tolist(), size=size)
    patch = pyplot().matplotlib.patches.Patch
    seen = sorted(set(np.minimum(counts, 3)[table != 0].tolist()))
    names = {1: "reached once", 2: "twice", 3: "more often"}
    handles = [patch(color=shades[n], label=names[n]) for n in seen]
    ax.legend(handles=handles, loc="upper center", bbox_to_anchor=(0.5, -0.14), ncols=3, frameon=False)
    ax.set(xlabel="b", ylabel="a", title=f"Differences a - b modulo {W}")
    return ax


def _draw_chords(ax: Any, groups: tuple[int, ...], W: int, colour: str, is_named: bool) -> None:
    is_few, labels = len(groups) <= _MOST_CHORDS, list[Any]()
    for g, h in sorted(
        combinations(groups, 2), key=lambda pair: _length(pair[0], pair[1], W)
    ):  # short ones have little room
        ends = np.array([_place(g, W), _place(h, W)])
        ax.plot(*ends.T, color=colour, lw=1.4 if is_few else 0.5, alpha=1.0 if is_few else 0.5)
        if is_few and is_named:
            places = ends[0] + _ALONG[:, None] * (ends[1] - ends[0])
            labels.append(max(places, key=lambda x: min([_APART, *(dist(x, other) for other in labels)])))
            back = {"boxstyle": "round,pad=0.15", "facecolor": "white", "edgecolor": "none"}
            ax.text(*labels[-1], _length(g, h, W), ha="center", va="center", size=9, color=colour, bbox=back)


def _length(g: int, h: int, W: int) -> int:
    """Return the distance of two groups around the circle."""
    return min((h - g) % W, (g - h) % W)


def _place(g: float, W: int, radius: float = 1.0) -> tuple[float, float]:
    """Return the position of group g on the circle: 0 is at the top, and groups go clockwise."""
    return radius * sin(2 * pi * g / W), radius * cos(2 * pi * g / W)


def _of_base(base: tuple[int, ...]) -> str:
    apart = ", " if len(base) <= 3 else "\n"
    return f"{apart}base {{{', '.join(map(str, base))}}}" if len(base) <= 5 else ""
