"""Parsing and formatting of sizes in bytes, counts and durations."""

import math
import re

from cqs.checks import as_index
from cqs.errors import OptionError

__all__ = ["format_bytes", "format_bytes_up", "format_count", "format_seconds", "parse_bytes", "plural", "shortened"]

_UNITS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_DURATIONS = {  # seconds, and the number from which on the next unit is used
    "us": (1e-6, 1000), "ms": (1e-3, 1000), "s": (1.0, 1000), "min": (60.0, 60), "h": (3600.0, 48),
    "days": (86400.0, 730), "years": (365.25 * 86400, math.inf),
}  # fmt: skip


def parse_bytes(name: str, value: object) -> int:
    """Return a number of bytes, given as a whole number or as text with a binary (KiB) or decimal unit (kB).

    >>> parse_bytes("memory", "64 MiB"), parse_bytes("memory", "1.5GB"), parse_bytes("memory", 64e6)
    (67108864, 1500000000, 64000000)
    """
    if isinstance(value, str):
        if match := re.fullmatch(r"\s*(\d+(?:\.\d*)?|\.\d+)\s*([kmgt]?)(i?)b?\s*", value.lower()):
            number, unit, binary = match.groups()
            n_bytes = float(number) * (1024 if binary else 1000) ** _UNITS[unit]
            if (unit or not binary) and n_bytes < math.inf:
                return int(n_bytes)
    elif isinstance(value, float):
        if value >= 0 and value.is_integer():
            return int(value)
    elif (number_of_bytes := as_index(value)) is not None and number_of_bytes >= 0:
        return number_of_bytes
    raise OptionError.of(name, "be a number of bytes", repr(value), "write it like '64 MiB', '2 GB' or 67108864")


def format_bytes(n_bytes: float) -> str:
    """Format a number of bytes with a binary unit.

    >>> format_bytes(1536), format_bytes(16 * 2**20)
    ('1.5 KiB', '16.0 MiB')
    """
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        number = f"{n_bytes:.0f}" if unit == "B" else f"{n_bytes:.1f}"
        if abs(float(number)) < 1024 or unit == "TiB":
            return f"{number} {unit}"
        n_bytes /= 1024
    raise AssertionError("unreachable")


def format_bytes_up(n_bytes: int) -> str:
    """Format a byte count, rounded up, so that parsing the text gives at least `n_bytes`."""
    for unit, scale in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if n_bytes >= scale:
            return f"{-(-n_bytes * 10 // scale) / 10:.1f} {unit}"
    return f"{n_bytes} B"


def format_count(n: float) -> str:
    """Format a large count with a decimal prefix.

    >>> format_count(12), format_count(4.2e9)
    ('12', '4.20 G')
    """
    for unit in ("", "k", "M", "G", "T", "P", "E", "Z"):
        number = f"{n:.0f}" if unit == "" else f"{n:.2f}"
        if abs(float(number)) < 1000 or unit == "Z":
            return f"{number} {unit}".rstrip()
        n /= 1000
    raise AssertionError("unreachable")


def plural(n: int, noun: str) -> str:
    """Format a count with its noun in the singular or plural.

    >>> plural(1, "task"), plural(1407, "task")
    ('1 task', '1,407 tasks')
    """
    return f"{n:,} {noun}{'' if n == 1 else 's'}"


def format_seconds(seconds: float) -> str:
    """Format a duration with three digits, in units from us to years.

    >>> format_seconds(0.00123), format_seconds(75), format_seconds(3000), format_seconds(1e6), format_seconds(2e10)
    ('1.23 ms', '75 s', '50 min', '11.6 days', '634 years')
    """
    for unit, (scale, most) in _DURATIONS.items():
        number = f"{seconds / scale:.3g}"
        if float(number) < most or unit == "years":
            return f"{number} {unit}"
    raise AssertionError("unreachable")


def shortened(text: str, most: int = 300) -> str:
    """Shorten a long text to at most `most` characters by leaving out its middle.

    >>> shortened("(0, 1, 3)"), shortened("abcdefghijklmnop", most=9)
    ('(0, 1, 3)', 'ab ... op')
    """
    half = (most - 5) // 2
    return text if len(text) <= most else f"{text[:half]} ... {text[-half:]}"
