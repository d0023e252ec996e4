"""Translation of the library's error messages into the terms of the command line."""

import difflib
import re
from collections.abc import Iterable

__all__ = ["in_options", "near"]

# parameter of `cqs.attention` and related functions -> option
_OPTIONS = {
    "is_causal": "--causal", "lengths": "--documents", "n_rows": "--rows", "out": "-o",
    "sink_logits": "--sink-logits",
} | {
    name: f"--{name}"
    for name in (
        "backend", "bias", "devices", "dtype", "job", "kernel", "mask", "memory", "scale", "seed", "softcap",
        "strategy", "tasks", "threads", "workers",
    )
}  # fmt: skip
_NAMED = re.compile(r"`(\w+)=?`")
# an option in a remedy, as in kernel='auto', but not a part of a path
_GIVEN = re.compile(rf"(?<![\w/\\])({'|'.join(_OPTIONS)})=(?:'([^']*)'|(\w*)(?![\w/\\]|\.\w))")


def in_options(message: str, command: str = "") -> str:
    """Replace the names of Python arguments in a message by those of options.

    >>> in_options("`n_rows` must be at least 1, got 0")
    '`--rows` must be at least 1, got 0'
    >>> in_options("give `out=` a file, or use kernel='auto'")
    'give `-o` a file, or use --kernel auto'
    >>> in_options("write `memory='2 GiB'`")
    'write `--memory 2GiB`'
    """
    options = _OPTIONS | ({} if command == "quorum" else {"W": "--workers"})  # `cqs quorum` has an argument W
    if command == "verify":
        options["out"] = "OUT"
    named = _NAMED.sub(lambda match: f"`{options[match[1]]}`" if match[1] in options else match[0], message)
    return _GIVEN.sub(lambda m: f"{options[m[1]]} {(m[2] or m[3] or '').replace(' ', '')}".rstrip(), named)


def near(wrong: str, known: Iterable[str]) -> str:
    """Return a suggestion for a misspelt word as the end of a message, or "" if no known word is similar.

    >>> near("--workerz", ["--workers", "--memory"])
    '; did you mean --workers?'
    """
    similar = difflib.get_close_matches(wrong, list(known), n=1)
    return f"; did you mean {similar[0]}?" if similar else ""
