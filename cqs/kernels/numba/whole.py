"""Tables of blocks whose rows see whole runs of keys, as in most tiles. They need no data about single rows."""

from collections.abc import Sequence

import numpy as np

from cqs.kernels.numba.flags import NO_WORDS
from cqs.kernels.numba.tables import ALL_SEEN, Tables
from cqs.kernels.region import Region

__all__ = ["Runs", "table_of_whole_runs", "whole_runs"]

Runs = tuple[int, ...]  # indices of runs of keys


def whole_runs(region: Region, blocks: Sequence[range], most_keys: int) -> list[Runs | None]:
    """Return the runs of keys that each block sees; None unless its rows see all of them, at most `most_keys` keys."""
    places = [range(1)] * len(blocks) if len(region.queries) == 1 else list(map(region.runs_met, blocks))
    answers: dict[range, Runs | None] = {}
    for place, rows in dict(zip(places, blocks, strict=True)).items():  # one block answers for all of its runs
        runs = tuple([j for j, keys in enumerate(region.keys) if keys and (place.start, j) not in region.foreign])
        is_whole = region.is_all_seen(rows) and sum([len(region.keys[j]) for j in runs]) <= most_keys
        answers[place] = runs if is_whole else None
    return [answers[place] for place in places]


def table_of_whole_runs(region: Region, blocks: Sequence[tuple[range, Runs]]) -> Tables:
    """Return the table of blocks, each given with its `whole_runs`. The runs of keys must be the chunks of the call."""
    keys, has_scores = region.keys, region.scores is not None
    pieces: list[tuple[int, ...]] = []
    places: dict[Runs, tuple[int, int]] = {}  # blocks that see the same keys share their pieces
    for runs in dict.fromkeys(runs for _, runs in blocks):
        places[runs] = len(pieces), len(pieces) + len(runs)
        pieces += ((j, 0, len(keys[j]), ALL_SEEN, 0, keys[j].start * has_scores) for j in runs)
    of_blocks = np.array([(rows.start, rows.stop, *places[runs]) for rows, runs in blocks], np.int64)
    of_pieces = np.array(pieces, np.int64).reshape(-1, 6)
    return Tables(of_blocks, of_pieces, np.empty(0, np.int32), NO_WORDS, begins=True, ends=True)
