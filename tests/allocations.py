"""Tracing of a test's own allocations. `tracemalloc` alone counts all that happens in the process."""

import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

import pytest

_no_messages: AbstractContextManager[Any] = nullcontext()


def pytest_sessionstart(session: pytest.Session) -> None:
    """In a worker of pytest-xdist, find the lock under which another thread handles the controller's messages."""
    global _no_messages
    for plugin in session.config.pluginmanager.get_plugins():
        if type(plugin).__name__ == "WorkerInteractor":
            _no_messages = getattr(plugin.channel.gateway, "_receivelock", _no_messages)


@contextmanager
def traced() -> Iterator[None]:
    """Run `tracemalloc`, and keep out two things that happen at random moments.

    Handing over tests to an idle worker takes 0.3 MB for each thousand that are pending. And pathlib interns its
    strings, so that the interpreter now and then rebuilds its table of them, which takes 2 MB or more.
    """
    with _no_messages, patch.object(sys, "intern", str):
        tracemalloc.start()
        try:
            yield
        finally:
            tracemalloc.stop()
