"""Requesting several chunks at a time from remote stores, such as S3.

A request waits for tens of milliseconds, and gets only a small part of what the network can carry. But each chunk that
is on its way takes memory, so the number of requests depends on the budget.
"""

from dataclasses import replace
from typing import Any

from cqs.sources.opening import Target
from cqs.sources.source import InputSource
from cqs.sources.zarr_output import ZarrOutput
from cqs.sources.zarr_stores import import_zarr, is_remote
from cqs.sources.zarrs import ZarrInput, layout_of

__all__ = ["with_more_requests"]

_USUAL_REQUESTS = 10  # if Zarr's configuration sets no limit


def with_more_requests(source: InputSource, target: Target, room: int) -> tuple[InputSource, Target] | None:
    """Return the inputs and the output with as many requests at a time as `room` bytes and Zarr's configuration allow.

    None if nothing is remote, or if there is no room for two requests.
    """
    inputs = source.q, source.k, source.v
    if not any(map(_is_remote, (*inputs, target.stored))):
        return None
    for n in range(import_zarr().config.get("async.concurrency") or _USUAL_REQUESTS, 1, -1):
        q, k, v = (_with_requests(x, n) for x in inputs)
        more, written = replace(source, q=q, k=k, v=v), target
        if target.stored is not None:
            stored = _with_requests(target.stored, n)
            written = replace(target, open=stored.begin, write_bytes=stored.write_bytes, stored=stored)
        if more.read_bytes + written.write_bytes <= room:
            return more, written
    return None


def _is_remote(x: Any) -> bool:
    return type(x) in (ZarrInput, ZarrOutput) and is_remote(x.array)


def _with_requests(x: Any, n: int) -> Any:
    return replace(x, layout=layout_of(x.array, "", n)) if _is_remote(x) else x
