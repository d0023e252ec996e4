"""Blocks of code that Ctrl-C must not interrupt."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

__all__ = ["delayed_interrupts"]


@contextmanager
def delayed_interrupts() -> Iterator[None]:
    """Let Ctrl-C take effect after the block, and a second one at once.

    In the middle of starting a thread, for example, it can leave that thread locked.
    """
    received: list[tuple[int, Any]] = []
    handler: Any = signal.getsignal(signal.SIGINT)

    def receive(number: int, frame: Any) -> None:
        received.append((number, frame))
        if len(received) > 1:
            received.clear()
            handler(number, frame)

    try:
        if callable(handler):
            signal.signal(signal.SIGINT, receive)
    except ValueError:  # in other threads than the main one, which Ctrl-C does not reach
        handler = None
    if not callable(handler):
        yield
        return
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if received:
            handler(*received[0])
