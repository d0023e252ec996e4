"""Handling of Ctrl-C while tasks are computed."""

import os
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType

__all__ = ["ending_at_once"]

_STDERR = 2
_END = "it cannot be resumed, and may be deleted"
_END_BAR = "\r\x1b[2K\x1b[?25h"  # clear the line of a progress bar, and show the cursor again


@contextmanager
def ending_at_once(outputs: Sequence[Path] = (), job: str | None = None) -> Iterator[None]:
    """Exit the process at the first Ctrl-C or SIGTERM in this context, and print which outputs are unfinished.

    An exception would have to wait for threads in the middle of a kernel call, which can take a minute. No cleanup is
    needed, since an output has another name until it is complete. Does nothing outside the main thread.

    Parameters
    ----------
    outputs : sequence of Path
        Outputs that are being written.
    job : str, optional
        Directory that keeps the results of tasks.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def end(number: int, frame: FrameType | None) -> None:
        names = [f"{path.name}.unfinished" for path in outputs]
        unfinished = [name for path, name in zip(outputs, names, strict=True) if path.with_name(name).exists()]
        remark = f"; the incomplete output is kept as {' and '.join(unfinished)}: {_END}" if unfinished else ""
        if job is not None:
            remark = f"; results in {job} are safe: run the same command again to resume"
        message = f"{_END_BAR if os.isatty(_STDERR) else ''}cqs: interrupted{remark}\n"
        with suppress(OSError):  # Ctrl-C also ends the reader of a pipe
            os.write(_STDERR, message.encode(errors="surrogateescape"))
        os._exit(128 + number)

    numbers = [n for n in (signal.SIGINT, signal.SIGTERM) if signal.getsignal(n) is not signal.SIG_IGN]
    handlers = {number: signal.signal(number, end) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
