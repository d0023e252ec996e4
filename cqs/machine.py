"""Resources of the machine that this process may use."""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

__all__ = ["WAIT", "available_cpus", "has_slow_subnormals", "has_threads", "total_memory"]

WAIT = 0.1  # most seconds to wait for another thread at a time: on Windows, Ctrl-C takes effect only between two waits
_GROUPS = Path("/sys/fs/cgroup")  # Linux's control groups, by which containers, Slurm and systemd limit processes
_OWN = Path("/proc/self/cgroup")


def available_cpus(wanted: int | None = None) -> int:
    """Return the number of CPUs that this process may use.

    Besides the CPUs that it may run on, `OMP_NUM_THREADS` limits it, as it limits NumPy and PyTorch, and so does the
    CPU quota of a container or a service. Both are read once. `wanted` takes the place of `OMP_NUM_THREADS`.
    """
    try:
        n_cpus = len(os.sched_getaffinity(0))
    except AttributeError, PermissionError:  # not Linux, or a sandbox
        n_cpus = os.cpu_count() or 1
    return min([n_cpus, *_quotas(), *(_wanted() if wanted is None else [wanted])])


@cache
def _wanted() -> list[int]:
    wanted = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]  # a list is for nested threads
    return [int(wanted)] if wanted.isdecimal() and int(wanted) > 0 else []


@cache
def _quotas() -> list[int]:
    limits = [*_limits("cpu.max"), *_limits("cpu.cfs_quota_us", "cpu.cfs_period_us")]  # versions 2 and 1 of the groups
    return [-(-quota // period) for quota, period in limits if quota > 0]  # -1 means no quota


def _limits(*names: str) -> Iterator[list[int]]:
    """Yield the numbers in these files, for each control group of this process, and for the groups around it."""
    groups = [_GROUPS, _GROUPS / "cpu", _GROUPS / "memory"]  # all that a container sees
    with suppress(OSError):
        for line in _OWN.read_text("utf-8", "surrogateescape").split("\n"):
            controllers, _, path = line.partition(":")[2].partition(":")
            innermost = Path(path.lstrip("/"))
            for controller in controllers.split(","):  # each is a link to the directory of all, whose order may differ
                groups += [_GROUPS / controller / group for group in (innermost, *innermost.parents)]
    for group in dict.fromkeys(groups):
        with suppress(OSError, ValueError):  # "max" means no limit
            yield [int(x) for name in names for x in (group / name).read_text("ascii").split()]


@cache
def total_memory() -> int | None:
    """Return the memory of the machine, or of the container or job, in bytes. None if the system does not say."""
    limits = [n for name in ("memory.max", "memory.limit_in_bytes") for [n] in _limits(name)]
    with suppress(OSError, ValueError, AttributeError):  # Windows has no `sysconf`
        limits.append(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
    return min((n for n in limits if n > 0), default=None)  # in a sandbox, the C library may return any number


def has_threads() -> bool:
    """Return whether this process can start threads. Python in a browser cannot."""
    build = getattr(sys, "_emscripten_info", None)
    return build is None or bool(build.pthreads)


@cache
def has_slow_subnormals() -> bool:
    """Return whether the processor is Intel's, which multiplies subnormal numbers a hundred times more slowly."""
    if sys.platform == "darwin":
        return os.uname().machine == "x86_64"
    try:
        with open("/proc/cpuinfo", "rb") as file:
            return b"GenuineIntel" in file.read(256)
    except OSError:
        return "GenuineIntel" in os.environ.get("PROCESSOR_IDENTIFIER", "")  # Windows
