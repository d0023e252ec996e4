"""Arrays of xarray are matched by position, like all others. Their names and labels can show that this is a mistake."""

import re
from typing import Any

import numpy as np

from cqs.errors import ShapeError

__all__ = ["check_labelled_axes"]

_TOKENS, _WIDTH = -2, -1


def check_labelled_axes(q: object, k: object, mask: object, **others: object) -> None:
    """Refuse arrays whose axes, or whose labels along an axis, are in different orders. `others` are v and outputs."""
    if not (_names(q) or _names(k)):
        return
    arrays = {"q": q, "k": k, "mask": mask, **others}
    _check_names(arrays)
    for name, x in list(arrays.items())[1:]:
        for axis in range(-len(_names(x)), 0):
            for other, other_axis in _counterparts(name, axis):
                if _are_reordered(_labels(x, axis), _labels(arrays[other], other_axis)):
                    rule = f"have its labels in the order of `{other}`, as they are matched by position"
                    remedy = "select them in that order by `sel`, or give its `data` if the order is right"
                    raise ShapeError.of(name, rule, f"another order along axis {axis}", remedy)


def _check_names(arrays: dict[str, object]) -> None:
    """Refuse arrays that have an axis of q in another place, and values that have an axis of k in another place."""
    of_q, of_k = _names(arrays["q"]), _names(arrays["k"])
    of_pairs = (*of_q[:-1], *(of_k[-2:-1] or _names(arrays["mask"])[-1:])) if of_q else ()
    for name, due in [*((name, of_pairs if name == "mask" else of_q) for name in arrays), ("v", of_k)]:
        got = _names(arrays.get(name))
        if any(a != b and a in due and a is not None for a, b in zip(got[::-1], due[::-1], strict=False)):
            rule = f"have its axes in the order {due}, as they are matched by position"
            raise ShapeError.of(name, rule, got, "use `transpose` and `expand_dims`, or `rename` if the order is right")


def _counterparts(name: str, axis: int) -> list[tuple[str, int]]:
    """Return the axes of q and k that an axis of an argument goes with."""
    if axis == _TOKENS:
        return [("k" if name in ("k", "v") else "q", axis)]
    if axis == _WIDTH:
        return {"k": [("q", axis)], "mask": [("k", _TOKENS)]}.get(name, [])
    return [("q", axis), ("k", axis)]


def _are_reordered(a: Any, b: Any) -> bool:
    """Whether two indexes of pandas differ only in order. Other labels may be meant, as for values of a later time."""
    if a is None or b is None or len(a) != len(b) or a.nlevels != b.nlevels or a.equals(b):
        return False
    try:
        if a.is_monotonic_increasing and b.is_monotonic_increasing:  # the usual case needs no table of labels
            return False
        of_a, of_b = a.append(b).factorize()[0].reshape(2, -1)
    except TypeError:  # labels that cannot be hashed or compared
        return False
    return not np.array_equal(of_a, of_b) and np.array_equal(np.sort(of_a), np.sort(of_b))


def _names(x: object) -> tuple[object, ...]:
    """Return the `dims` of an array of xarray, with None for made-up names such as "dim_0"; else ()."""
    names = dims if isinstance(dims := getattr(x, "dims", None), tuple) else ()
    return tuple(None if re.fullmatch(r"(phony_)?dim_\d+", str(name)) else name for name in names)


def _labels(x: Any, axis: int) -> Any:
    """Return the index of an axis, which is counted from the end, or None if it has none of pandas."""
    index = x.xindexes.get(x.dims[axis]) if len(_names(x)) >= -axis and hasattr(x, "xindexes") else None
    try:
        return None if index is None else index.to_pandas_index()
    except TypeError:
        return None
