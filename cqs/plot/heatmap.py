"""A heatmap of attention weights: one head of the result of `cqs.attention_map`."""

from math import ceil
from typing import Any

import numpy as np
from array_api_compat import is_cupy_array

from cqs.backend.arrays import is_tensor, on_host
from cqs.errors import OptionError, ShapeError
from cqs.plot.style import EMPTY, axes, pyplot
from cqs.types import Array

__all__ = ["attention_heatmap"]

_DECADES = 4  # powers of ten below the largest weight that the colour scale covers
_OF_PIXELS = 0.7  # share of the pixels of the Axes that is left beside the colour bar and labels


def attention_heatmap(weights: Array, n_queries: int, n_keys: int, ax: Any = None) -> Any:
    """Draw an attention map as an image on a logarithmic scale; zeros, such as masked weights, and NaN are grey.

    If there are more bins than pixels, neighbours are shown by their largest weight, so that a single important
    key stays visible. For a finer picture, raise the figure's `dpi`, or `rcParams["savefig.dpi"]`, beforehand.

    Parameters
    ----------
    weights : array, `(rows, columns)`
        Attention map of one head, with bins of equal sizes.
    n_queries, n_keys : int
        Numbers of queries and keys, T and S, for the axes.
    ax : matplotlib Axes, optional
        Where to draw; by default a new figure. Query 0 is at the top.

    Returns
    -------
    matplotlib.axes.Axes

    Raises
    ------
    ShapeError
        If `weights` is not a map of one head.
    OptionError
        If a weight is negative.
    """
    weights = on_host(weights) if is_cupy_array(weights) else weights
    weights = np.asarray(weights.detach().cpu().double() if is_tensor(weights) else weights, np.float64)
    if weights.ndim != 2 or 0 in weights.shape:
        remedy = "take one head, as in `weights[0]`"
        raise ShapeError.of("weights", "have two axes, queries and keys", f"shape {weights.shape}", remedy)
    if (weights < 0).any():
        remedy = "give the weights themselves, since the scale is logarithmic; draw differences by `imshow`"
        raise OptionError.of("weights", "not be negative", f"{np.nanmin(weights):.3g}", remedy)
    ax = axes(ax, 4.6, 4.2)
    plt = pyplot()
    saved = plt.rcParams["savefig.dpi"]
    finer = 1 if saved == "figure" else max(saved / ax.figure.dpi, 1)
    for axis, n_pixels in enumerate(ax.get_window_extent().size[::-1] * finer * _OF_PIXELS):
        step = ceil(weights.shape[axis] / max(n_pixels, 1))
        weights = np.fmax.reduceat(weights, np.arange(0, weights.shape[axis], step), axis)
    most = weights.max(initial=0, where=np.isfinite(weights)) or 1.0
    colours = plt.colormaps["viridis"].with_extremes(bad=EMPTY)
    image = ax.imshow(
        np.ma.masked_less_equal(weights, 0), norm=plt.matplotlib.colors.LogNorm(most / 10**_DECADES, most, clip=True),
        cmap=colours, extent=(0, n_keys, n_queries, 0), aspect="auto", interpolation="nearest",
    )  # fmt: skip
    for spine in ax.spines.values():  # which would cover the first key, often the most important one
        spine.set_position(("outward", 2))
    ax.figure.colorbar(image, ax=ax, label="weight of a bin of keys")
    ax.set(xlabel="key", ylabel="query", title="Attention")
    return ax
