"""What tests need to know about the system they run on."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Never

import numpy as np
import pytest

IS_WINDOWS = os.name == "nt"
NO_FILE = "" if IS_WINDOWS else "No such file"  # how the system says that there is none; Windows translates it
KILL_SELF = "import os; os.kill(os.getpid(), 9)"  # nothing can catch this signal, and Windows has no name for it
KILLED = 9 if IS_WINDOWS else -9  # what a process returns after it

needs_long_double = pytest.mark.skipif(np.finfo(np.longdouble).nmant < 60, reason="there is no type wider than float64")
needs_unix = pytest.mark.skipif(IS_WINDOWS, reason="uses signals, users, limits or calls that only Unix has")
needs_proc = pytest.mark.skipif(
    IS_WINDOWS or not Path("/proc/self/fd").is_dir(), reason="asks Linux which files are open"
)


def link(path: Path, target: str | Path) -> None:
    """Create a symbolic link, or skip the test: Windows lets few users do it, and some emulators ignore it."""
    try:
        path.symlink_to(target)
    except OSError:
        pytest.skip("needs a user who may create links")
    if not path.is_symlink():
        pytest.skip("needs a system with links")


def failing(code: int) -> Callable[..., Never]:
    """Return a function that raises the `OSError` with this number."""

    def fail(*_: Any, **__: Any) -> Never:
        raise OSError(code, os.strerror(code))

    return fail
