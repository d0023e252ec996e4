"""Warnings that point to the line of the caller."""

import sys
import warnings

__all__ = ["warn_caller"]

_BETWEEN = "cqs.", "torch._dynamo."  # the second wraps our functions, but only once `torch.compile` was imported


def warn_caller(message: str) -> None:
    """Give a RuntimeWarning at the line that called cqs, however many frames lie between."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(_BETWEEN):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
