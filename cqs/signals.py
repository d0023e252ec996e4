"""Telling what a signal handler raises, such as a time limit, from an error of the code that it interrupts."""

import signal
from functools import partial
from traceback import walk_tb
from types import CodeType

__all__ = ["interrupt_behind", "is_interrupt"]

_SIGNALS = tuple(signal.valid_signals())


def is_interrupt(error: BaseException) -> bool:
    """Whether an exception came out of a signal handler that is still installed."""
    of_handlers = {id(_code_of(handler)) for handler in map(signal.getsignal, _SIGNALS) if callable(handler)}
    return any(id(frame.f_code) in of_handlers for frame, _ in walk_tb(error.__traceback__))


def interrupt_behind(error: BaseException, earlier: BaseException | None) -> BaseException | None:
    """Return the interrupt that led to an error, or None. `earlier` is what was being handled before the call began."""
    context = error.__context__
    while context is not None and context is not earlier:
        if is_interrupt(context):
            return context
        context = context.__context__
    return None


def _code_of(handler: object) -> CodeType | None:
    """Return the code of a function, a method or a callable object; None if it is written in C."""
    while isinstance(handler, partial):
        handler = handler.func
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
