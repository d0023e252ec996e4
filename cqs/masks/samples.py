"""Samples of what the functions in a mask answer, to notice if these change or contradict each other."""

from collections.abc import Iterator
from hashlib import sha256
from itertools import count
from math import gcd, prod
from types import FunctionType

import numpy as np

from cqs.errors import OptionError
from cqs.functions.probing import some_tokens
from cqs.masks.algebra import operands_of, outline_of
from cqs.masks.arbitrary import Predicate
from cqs.masks.mask import Mask
from cqs.masks.runs import merged
from cqs.types import Integers

__all__ = [
    "check_overrides",
    "check_subclasses",
    "code_of_caller",
    "parts_of_caller",
    "sample_of",
    "some_heads",
    "some_pairs",
]

_MOST_HEADS = 8
_MOST_EDGES, _NEAR = 4, 16  # edges of a query that are tried, and keys on each side of them
_WHOLE_ROWS, _QUERIES_OF_A_ROW = 8, 64  # at most one row in 64 is evaluated, so that this takes little time
_PAIRS_AT_ONCE = 2048  # so few that PyTorch uses one thread: their number may change last bits


def parts_of_caller(mask: object) -> list[Mask]:
    """Return the parts of a mask that run the caller's code, which may change: each `Predicate`, and other classes."""
    found, pending = [], [mask]
    while pending:
        part = pending.pop()
        if isinstance(part, Mask) and (isinstance(part, Predicate) or _is_of_caller(type(part))):
            found.append(part)
        else:
            pending += operands_of(part)[::-1]
    return found


def code_of_caller(mask: object) -> list[object]:
    """Return the `parts_of_caller`, and the caller's methods that a worker may run, also by other methods."""
    parts = parts_of_caller(mask)
    methods = []
    for kind in dict.fromkeys(map(type, parts)):
        names = [name for name in dir(Mask) if not name.startswith("_") and name != "bind"]
        for name in names:  # which grows
            if isinstance(method := getattr(kind, name, None), FunctionType) and _is_of_caller(method):
                methods.append(method)
                names += [other for other in method.__code__.co_names if other not in names]
    return [*parts, *methods]


def _is_of_caller(code: object) -> bool:
    return not str(getattr(code, "__module__", "")).startswith("cqs.")


def check_overrides(mask: Mask, heads: tuple[int, ...], n_queries: int, n_keys: int) -> None:
    """Raise an `OptionError` if an inherited `bind` or `at` would drop the `visible` of a class of the caller."""
    for part in parts_of_caller(mask) if prod((*heads, n_queries, n_keys)) else ():
        overridden = [name for name in ("visible", "bind", "at") if _is_of_caller(getattr(type(part), name))]
        if overridden == ["visible"]:
            bound = part.bind(heads[:-1], heads[-1], n_queries, n_keys)
            if not parts_of_caller(bound.at((0,) * len(heads))):
                got = f"{type(part).__name__}, whose base class does not call it"
                raise OptionError.of("mask", "not override only `visible`", got, "write `mask & Predicate(f)`")


def check_subclasses(mask: Mask, heads: tuple[int, ...], n_queries: int, n_keys: int) -> None:
    """Raise an `OptionError` if a class of the caller in a bound mask contradicts its `visible` in one of 3 rows."""
    for part in parts_of_caller(mask) if prod((*heads, n_queries, n_keys)) else ():
        if not isinstance(part, Predicate):
            for query in {0, n_queries // 2, n_queries - 1}:
                _check_row(part.at((0,) * len(heads)), query, n_keys)


def _check_row(mask: Mask, query: int, n_keys: int) -> None:
    name, queries = type(mask).__name__, np.array([query])
    edges = mask.edges(queries)[0, :_MOST_EDGES] if mask.has_edges else ()
    for key in set(np.clip([query, *edges], 0, n_keys).astype(int).tolist()):
        keys = range(max(key - _NEAR, 0), min(key + _NEAR, n_keys))
        seen = np.broadcast_to(mask.visible(queries[:, None], np.array(keys)), (1, len(keys)))
        if seen.dtype != bool:
            raise OptionError.of("mask", "return booleans", f"{seen.dtype} from `{name}.visible`", "compare with 0")
        if (n := mask.count(range(query, query + 1), keys)) != seen.sum():
            got = f"{name}, whose query {query} sees {seen.sum()} of keys {keys[0]}..{keys[-1]}, but {n} by the others"
            remedy = "an edge is the first key after a change; to alter a built-in mask, write `mask & Predicate(f)`"
            raise OptionError.of("mask", "have a `visible` that agrees with its other methods", got, remedy)


def some_heads(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Return up to 8 indices into `(*B, H)`, spread over the batch entries and also over the heads.

    >>> some_heads((8, 4))
    [(0, 0), (1, 1), (2, 2), (3, 3), (4, 0), (5, 1), (6, 2), (7, 3)]
    >>> [h for _, h in some_heads((8, 32))]
    [0, 5, 10, 15, 20, 25, 30, 3]
    """
    n_entries, H, n_samples = prod(shape[:-1]), prod(shape[-1:]), min(prod(shape), _MOST_HEADS)
    step = next(n for n in count(-(-H // _MOST_HEADS)) if gcd(n, H) == 1)
    numbers = [n * n_entries // n_samples * H + n * step % H for n in range(n_samples)]
    return [tuple(map(int, np.unravel_index(n, shape))) for n in numbers]


def some_pairs(
    mask: Mask, heads: tuple[int, ...], n_queries: int, n_keys: int
) -> Iterator[tuple[tuple[int, ...], Integers, Integers]]:
    """Yield blocks of pairs, each as an index into `heads`, which is `(*B, H)`, queries `(n, 1)` and keys `(m,)`.

    They are scattered pairs of up to 8 heads, and for up to 8 rows of the first, all keys that a bound mask may show.
    Those have edges of a sparse graph.
    """
    if 0 in (*heads, n_queries, n_keys):
        return
    for head in some_heads(heads):
        yield head, some_tokens(n_queries)[:, None], some_tokens(n_keys)
    first, n_rows = (0,) * len(heads), min(n_queries // _QUERIES_OF_A_ROW, _WHOLE_ROWS)
    rows, outline = [(n + 1) * n_queries // n_rows - 1 for n in range(n_rows)], outline_of(mask).at(first)
    for keys in merged([part for i in rows for part in outline.reach(range(i, i + 1), range(n_keys))]):
        for start in keys[:: _PAIRS_AT_ONCE // n_rows]:
            yield first, np.array(rows)[:, None], np.arange(start, min(start + _PAIRS_AT_ONCE // n_rows, keys.stop))


def sample_of(mask: Mask, heads: tuple[int, ...], n_queries: int, n_keys: int) -> str:
    """Return a hash of what a bound mask answers for `some_pairs`."""
    hasher = sha256()
    with np.errstate(all="ignore"):
        for head, queries, keys in some_pairs(mask, heads, n_queries, n_keys):
            hasher.update(mask.at(head).visible(queries, keys).tobytes())
    return hasher.hexdigest()
