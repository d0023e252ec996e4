"""The completion mark: an attribute of an array on disk that says whether all of its rows have been written.

While it is written, a Zarr array has `attrs["cqs"] = '{"complete": false, "run": ID}'`. An h5py dataset has no run,
since no other process can write it. The mark is JSON text, since HDF5 and netCDF, to which xarray may copy an array,
have no nested attributes. Arrays without the mark count as complete.
"""

import json
from collections.abc import Mapping, MutableMapping
from typing import Any

from cqs.errors import SourceError

__all__ = ["NAME", "mark", "refuse_unfinished", "run_of"]

NAME = "cqs"


def mark(attributes: object, is_complete: bool, **more: str) -> None:
    """Set the completion mark, or do nothing if the array has no attributes that can be set."""
    if isinstance(attributes, MutableMapping):
        attributes[NAME] = json.dumps({"complete": is_complete, **more})


def run_of(attributes: Mapping[str, Any]) -> str | None:
    """Return the ID of the run that has marked a Zarr array with these attributes as incomplete, if there is one."""
    return _mark_in(attributes).get("run")


def refuse_unfinished(array: Any, name: str) -> None:
    """Refuse an input that is the incomplete output of another run.

    Raises
    ------
    SourceError
        If the array is marked as incomplete.
    """
    value = _mark_in(getattr(array, "attrs", None))
    if value.get("complete") is False:
        rule = "be complete"
        got = f'attrs["{NAME}"] = {json.dumps(dict(value))}: a run that writes it has not ended, or was broken off'
        raise SourceError.of(name, rule, got, "run it again, or remove the attribute if the array is complete")


def _mark_in(attributes: object) -> Mapping[str, Any]:
    """Return the entries of the mark; none if there is no mark, or the attribute is something else."""
    value = attributes.get(NAME) if isinstance(attributes, Mapping) else None
    try:
        value = json.loads(value) if isinstance(value, (str, bytes)) else value
    except ValueError, RecursionError:
        return {}
    return value if isinstance(value, Mapping) else {}
