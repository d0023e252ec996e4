"""The sizes of blocks and of streamed parts that plans under a budget choose from."""

from typing import NamedTuple

from cqs.problem import AttentionProblem
from cqs.schedule.gathering import reads_scattered_keys
from cqs.schedule.settings import Setting

__all__ = ["LARGEST", "Level", "levels_for"]


class Level(NamedTuple):
    """Sizes of a `Grain`, and the speed of a kernel with them relative to its best."""

    block_bytes: int
    rows: int
    keys: int
    speed: float


_LEVELS = (
    Level(2 << 20, 16384, 16384, 1.0),
    Level(2 << 20, 8192, 8192, 0.97),
    Level(1 << 20, 4096, 4096, 0.93),
    Level(1 << 20, 4096, 2048, 0.88),
    Level(512 << 10, 2048, 2048, 0.8),
    Level(256 << 10, 1024, 1024, 0.6),
    Level(64 << 10, 128, 128, 0.2),
)
_COMPILED_LEVELS = (  # the compiled kernel is almost as fast with small blocks, which leave memory for more queries
    Level(2 << 20, 16384, 16384, 1.0),
    Level(1 << 20, 8192, 8192, 0.99),
    Level(512 << 10, 4096, 4096, 0.95),
    Level(256 << 10, 4096, 4096, 0.92),
    Level(256 << 10, 2048, 2048, 0.86),
    Level(256 << 10, 1024, 1024, 0.78),
    Level(64 << 10, 128, 128, 0.3),
)
_DEVICE_LEVELS = (
    Level(256 << 20, 1 << 20, 1 << 16, 1.0),
    Level(128 << 20, 1 << 18, 1 << 15, 0.98),
    Level(64 << 20, 1 << 16, 1 << 14, 0.95),
    Level(32 << 20, 1 << 14, 1 << 13, 0.85),
    Level(8 << 20, 4096, 4096, 0.5),
    Level(1 << 20, 512, 512, 0.1),
    Level(64 << 10, 128, 128, 0.01),
)
LARGEST = _LEVELS[0]
_MANY_ROWS, _MOST_TIMES = 4096, 16  # from which longer steps are tried, and how much longer


def levels_for(problem: AttentionProblem, strategy: str, setting: Setting) -> list[Level]:
    """Return the levels to try, the fastest first. If streamed keys are scattered, longer steps are among them."""
    on_host = _COMPILED_LEVELS if setting.computing_kernel == "numba" else _LEVELS
    levels = _DEVICE_LEVELS if setting.devices or setting.is_for_gpu else on_host
    if strategy != "tiles" or not reads_scattered_keys(problem.mask, setting):
        return list(levels)
    return [longer for level in levels for longer in _with_longer_steps(level, problem)]


def _with_longer_steps(level: Level, problem: AttentionProblem) -> list[Level]:
    """Return a level after those with more keys. Each step takes some time for each query, even if that sees none."""
    levels, has_many_rows = [level], min(level.rows, problem.n_queries) >= _MANY_ROWS
    while has_many_rows and levels[0].keys < min(problem.n_keys, _MOST_TIMES * level.keys):
        levels.insert(0, level._replace(keys=4 * levels[0].keys))
    return levels
