"""The identity of a job: the options of its call, and hashes of the numbers in its inputs."""

import hashlib
import json
import os
import sys
from collections.abc import Iterable, Iterator
from dataclasses import fields
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

import cqs.masks
from cqs.broadcasting import unexpanded
from cqs.errors import OptionError
from cqs.masks import Mask
from cqs.masks.chosen_queries import ChosenQueries
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, Scores
from cqs.sources import Input, NpyInput, ZarrInput, byte_parts, steps
from cqs.sources.pieces import grown

__all__ = ["contents_of", "differences", "file_of", "identity_of", "words_of"]

_MOST_NUMBERS = 64  # longest list that is stored in full; longer ones are stored as a hash
_NUMBERS_AT_ONCE, _LEAST_OF_A_HEAD = 1 << 14, 64  # of short heads, each of which also takes memory for its hash
_A_HEAD = 1000  # bytes for the hash of a head, while it is made or waits for those before it
_ROWS = 100  # rows that show whether a file was written through a memory map
_HASH = "sha256"


def identity_of(problem: AttentionProblem, scores: Scores | None, reads: bool = True) -> dict[str, Any]:
    """Return everything that determines the results of tasks, except the numbers in q, k and v, as JSON values.

    Sink logits and the output dtype are not included, because they are applied only to complete rows. If `reads` is
    False, arrays in masks and biases are not read and get no hash. They then match any array of the same shape and
    dtype.

    Raises
    ------
    OptionError
        If an option contains a function, since there is no way to tell whether two runs use the same function.
    """
    shapes = {name: f"{shape} of {problem.dtype}" for name, shape in problem.input_shapes.items()}
    options: dict[str, Any] = {"scale": problem.scale, "mask": problem.mask}
    if scores is not None:
        softcap = None if scores.softcap is None else float(scores.softcap)
        options |= {"softcap": softcap, "bias": scores.bias, "score_mod": scores.score_mod}
    return shapes | {name: _value(name, x, reads) for name, x in options.items() if x is not None}


def differences(ours: dict[str, Any], theirs: dict[str, Any]) -> list[tuple[str, str, str]]:
    """Return the name and both values of each entry that differs. The values are formatted by `words_of`."""
    names = (name for name in dict.fromkeys((*theirs, *ours)) if not _agree(ours.get(name), theirs.get(name)))
    return [(name, words_of(ours.get(name)), words_of(theirs.get(name))) for name in names]


def _agree(ours: Any, theirs: Any) -> bool:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        if ours.keys() != theirs.keys():
            return False
        return all(_agree(x, theirs[name]) or (name == _HASH and None in (x, theirs[name])) for name, x in ours.items())
    return bool(ours == theirs)


def words_of(value: Any) -> str:
    """Format a value of an identity like a Python expression.

    >>> words_of({"kind": "Causal", "offset": 0}), words_of(None)
    ('Causal(offset=0)', 'none')
    """
    if isinstance(value, dict):
        arguments = ", ".join(f"{name}={words_of(part)}" for name, part in value.items() if name != "kind")
        return f"{value.get('kind', 'array')}({arguments})"
    return "none" if value is None else str(value)


def contents_of(x: Input, room: int = sys.maxsize) -> str:
    """Return a SHA-256 hash of an input's numbers, which are read once, in small parts. O(N D), about 1 GB/s.

    Each head is hashed separately, and the result is a hash of these hashes. So heads can be read in the order in which
    the file stores them. Parts and hashes take about `room` bytes at most, even if chunks are then read again.
    """
    total, n_hashed, waiting = hashlib.sha256(), 0, dict[int, bytes]()
    for box, tokens in _walk(x, room):
        hashers = {place: hashlib.sha256() for place in np.ndindex(*(i.stop - i.start for i in box))}
        for start, stop in tokens:
            block = x.read(box, start, stop)
            for place, hasher in hashers.items():
                _add(hasher, block[place])
            del block  # free it before the next one is read
        numbers = np.ravel_multi_index(tuple(np.mgrid[box]), x.shape[:-2]).ravel().tolist()
        waiting.update(zip(numbers, (hasher.digest() for hasher in hashers.values()), strict=True))
        while n_hashed in waiting:
            total.update(waiting.pop(n_hashed))
            n_hashed += 1
    return total.hexdigest()


def file_of(x: Input) -> dict[str, Any] | None:
    """Return a fingerprint of the files of a `.npy` or Zarr input, without reading all data. None for other inputs."""
    if type(x) is NpyInput:  # not a subclass, which may read the file differently
        x.settle()
        return {"path": os.path.realpath(x.path), "rows": _hash_of_some_rows(x)} | x.stamp._asdict()
    return x.files() if type(x) is ZarrInput else None


def _hash_of_some_rows(x: Input) -> str:
    """Return a hash of a few rows: writing through a memory map may not change the time of a file."""
    *heads, n_tokens, _ = x.shape
    hasher, n_rows = hashlib.sha256(), prod(heads) * n_tokens
    for i in range(0, n_rows, max(n_rows // _ROWS, 1)):
        *head, token = map(int, np.unravel_index(i, (*heads, n_tokens)))
        hasher.update(x.read(tuple(slice(h, h + 1) for h in head), token, token + 1).tobytes())
    return hasher.hexdigest()


def _walk(x: Input, room: int) -> Iterator[tuple[tuple[slice, ...], Iterable[tuple[int, int]]]]:
    """Yield boxes of heads of an input, each with the parts in which its tokens are read.

    Parts are whole chunks if the input is chunked, otherwise parts of single heads, or some short heads. They are
    smaller if they would take more than half of `room`; the other half is for hashes.
    """
    *heads, n_tokens, width = x.shape
    chunks = getattr(x, "chunk", None)
    if isinstance(x, ZarrInput):
        chunks = grown(x.chunk, x.shape, x.layout.n_read * prod(x.chunk))
    n_short = _NUMBERS_AT_ONCE // max(n_tokens * width, _LEAST_OF_A_HEAD)
    sizes = grown([1] * len(heads), heads, n_short) if chunks is None else chunks[: len(heads)]
    a_token = max(width * np.dtype(x.dtype).itemsize, 1)
    most_heads = room // 2 // max(a_token, _A_HEAD)
    if prod(heads) > most_heads:  # cut chunks to heads that follow each other, so that no more hashes than that wait
        sizes = tuple(map(min, sizes, grown([1] * len(heads), heads, most_heads), strict=True))
    step = next(steps(0, max(n_tokens, 1), width))[1] if chunks is None else chunks[-2]
    step = max(min(step, room // 2 // (max(prod(map(min, sizes, heads, strict=True)), 1) * a_token)), 1)
    for place in np.ndindex(*(-(-n // size) for n, size in zip(heads, sizes, strict=True))):
        box = tuple(slice(i * n, min((i + 1) * n, length)) for i, n, length in zip(place, sizes, heads, strict=True))
        yield box, ((i, min(i + step, n_tokens)) for i in range(0, n_tokens, step))


def _value(name: str, value: Any, reads: bool) -> Any:
    """Convert a value to JSON types. Arrays and long lists are replaced by hashes."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, np.ndarray):
        # broadcast axes are hashed only once, so the length of each axis is stored both with and without broadcasting
        once = unexpanded(value)
        shapes = {"shape": list(value.shape), "numbers": list(once.shape), "dtype": str(value.dtype)}
        return shapes | {_HASH: _array_hash(once) if reads else None}
    kind = type(value)
    is_public_mask = isinstance(value, Mask) and getattr(cqs.masks, kind.__name__, None) is kind
    if is_public_mask or kind in (ALiBi, Relative, ChosenQueries):
        arguments = {
            field.name: _value(name, getattr(value, field.name), reads) for field in fields(value) if field.init
        }
        return {"kind": kind.__name__} | arguments
    if isinstance(value, tuple | list):
        listed = [_value(name, part, reads) for part in value]
        if len(listed) <= _MOST_NUMBERS:
            return listed
        return {"length": len(listed), _HASH: hashlib.sha256(json.dumps(listed).encode()).hexdigest()}
    rule = "not contain a function where `job` keeps results: whether a function has changed cannot be checked"
    raise OptionError.of(name, rule, repr(value), "take masks of `cqs.masks`, or a bias, or leave `job` out")


def _array_hash(array: npt.NDArray[Any]) -> str:
    """Return a SHA-256 hash of an array's numbers in C order."""
    hasher = hashlib.sha256()
    for place in np.ndindex(*array.shape[:-2]):
        _add(hasher, np.atleast_2d(array[place]))
    return hasher.hexdigest()


def _add(hasher: Any, rows: npt.NDArray[Any]) -> None:
    for part in byte_parts(rows):
        hasher.update(part)
