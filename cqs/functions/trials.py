"""Ignoring the errors or some warnings of a caller's function while it is only tried, but not what interrupts it."""

import re
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from cqs.signals import is_interrupt

__all__ = ["INVERTED_BOOL", "ignoring_errors", "ignoring_warnings", "pass_on_interrupt"]

INVERTED_BOOL = "Bitwise inversion"  # Python's warning about `~(h == 0)`; such a function is not used with a whole `h`


def pass_on_interrupt(error: Exception) -> None:
    """Raise an error again if it is not that of the function: a time limit, for example, or `quit` in pdb."""
    if isinstance(error, getattr(sys.modules.get("bdb"), "BdbQuit", ())) or is_interrupt(error):
        raise error


@contextmanager
def ignoring_errors() -> Iterator[None]:
    """Suppress errors of any type, except those of `pass_on_interrupt`."""
    try:
        yield
    except Exception as error:
        pass_on_interrupt(error)


class _InThisThread:
    """Stands in for the regular expression of a filter of warnings. Filters are shared by all threads."""

    def __init__(self, pattern: str) -> None:
        self.pattern, self._thread = pattern, threading.get_ident()

    def match(self, message: str) -> bool:
        return threading.get_ident() == self._thread and message.startswith(self.pattern)


@contextmanager
def ignoring_warnings(beginning: str = "") -> Iterator[None]:
    """Ignore the warnings of this thread whose messages have this beginning.

    With `warnings.catch_warnings`, two threads could leave them ignored for ever, unless each context has filters of
    its own, as is the default of free-threaded Python.
    """
    if getattr(sys.flags, "context_aware_warnings", False):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", re.escape(beginning))
            yield
        return
    filters: Any = warnings.filters
    ignoring = "ignore", _InThisThread(beginning), Warning, None, 0
    try:
        filters.insert(0, ignoring)
        yield
    finally:
        try:  # noqa: SIM105, since Ctrl-C may come in `suppress`, and would leave the filter for good
            filters.remove(ignoring)
        except ValueError:  # if the filters were reset
            pass
