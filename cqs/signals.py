"""Telling what a signal handler raises, such as a time limit, from an error of the code that it interrupts."""

from inspect import getargvalues
from itertools import pairwise
from traceback import walk_tb
from types import FrameType

__all__ = ["interrupt_behind", "is_interrupt"]


def is_interrupt(error: BaseException) -> bool:
    """Whether an exception came out of a signal handler: a function that was given the frame that it interrupted."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return any(x is caller for caller, frame in pairwise(frames) for x in _arguments_of(frame))


def interrupt_behind(error: BaseException, earlier: BaseException | None) -> BaseException | None:
    """Return the interrupt that led to an error, or None. `earlier` is what was being handled before the call began."""
    context = error.__context__
    while context is not None and context is not earlier:
        if is_interrupt(context):
            return context
        context = context.__context__
    return None


def _arguments_of(frame: FrameType) -> list[object]:
    """Return the arguments that a function still has."""
    names, of_others, _, values = getargvalues(frame)
    others = values.get(of_others) if of_others else None
    return [*map(values.get, names), *(others if type(others) is tuple else ())]
