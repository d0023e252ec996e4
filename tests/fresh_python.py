"""Running code in a new interpreter, for what depends on the flags of Python or on what has been imported."""

import os
import subprocess
import sys


def printed(*arguments: object, seconds: int = 120) -> str:
    """Return what Python prints with these arguments. It has to succeed."""
    command = [sys.executable, *map(str, arguments)]
    # allow bytecode to be cached, as it is for an installed package
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False, env=environ)
    assert done.returncode == 0, done.stderr
    return done.stdout
