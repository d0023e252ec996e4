"""Shared settings of the plots: Axes, colours, and limits for labels."""

from typing import Any

import numpy as np

from cqs.errors import BackendError, OptionError
from cqs.quorum import CyclicQuorumSet, DifferenceCover

__all__ = ["EMPTY", "KINDS", "MOST_LABELLED", "axes", "fitting", "ink_on", "pyplot", "quorums_of", "worker_colours"]

MOST_LABELLED = 31  # workers; with more, numbers in the tiles would be illegible
EMPTY = (0.93, 0.93, 0.93, 1.0)  # tiles without an owner, or that another worker owns
# M. Okabe and K. Ito, Color Universal Design (2008), without black
KINDS = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#56B4E9", "#D55E00", "#F0E442")


def pyplot() -> Any:
    """Return `matplotlib.pyplot`.

    Raises
    ------
    BackendError
        If matplotlib is not installed.
    """
    try:
        import matplotlib.pyplot as plt
    except ImportError:
        remedy = 'pip install "cqs-attention[plot]"'
        raise BackendError.of("cqs.plot", "find matplotlib", "none installed", remedy) from None
    return plt


def axes(ax: Any, width: float, height: float) -> Any:
    """Return `ax`, or the Axes of a new figure of the given size in inches if `ax` is None."""
    plt = pyplot()
    return plt.figure(figsize=(width, height), layout="constrained").add_subplot() if ax is None else ax


def fitting(n: int, most: float = 8) -> float:
    """Return a font size in points for numbers in a square of n x n cells, or along its edge."""
    return max(min(most, 150 / max(n, 1)), 5)


def worker_colours(W: int) -> Any:
    """Return one colour for each worker, `(W, 4)`: viridis without its palest end, which is hard to see on white."""
    return pyplot().colormaps["viridis"](np.linspace(0.0, 0.95, W))


def ink_on(colour: Any) -> str:
    """Return "black" or "white", whichever has more contrast with a colour."""
    red, green, blue = (c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in colour[:3])
    return "white" if 0.2126 * red + 0.7152 * green + 0.0722 * blue < 0.179 else "black"


def quorums_of(value: CyclicQuorumSet | DifferenceCover, name: str = "quorums") -> CyclicQuorumSet:
    """Return a quorum set as it is, and that of a cover. Raise an `OptionError` for anything else."""
    if not isinstance(value, CyclicQuorumSet | DifferenceCover):
        remedy = "as in `CyclicQuorumSet(7)`; for a plan, `CyclicQuorumSet(plan.workers, plan.base)`"
        raise OptionError.of(name, "be a quorum set or a difference cover", type(value).__name__, remedy)
    return CyclicQuorumSet(value.modulus, value.base) if isinstance(value, DifferenceCover) else value
