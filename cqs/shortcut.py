"""A shortcut for short calls that are one call of a kernel, as in the layers of a model.

Checking arguments and passing one task through worker, engine and tiler take longer than such a call computes. So the
checks and the plan are remembered for arguments of the same kind, and the kernel is called directly. The result is the
same, bit for bit.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, wraps
from math import prod
from typing import Any, TypeVar, cast

import numpy as np

from cqs.backend.arrays import plain_arithmetic, usual_threads
from cqs.backend.dlpack import plain_views
from cqs.backend.threads import borrowing_from
from cqs.call import prepare_call
from cqs.graphs import hidden_from_checkpoints
from cqs.kernels import KERNELS, KeyChunk, Region, attend_per_head
from cqs.masks import Mask
from cqs.masks.algebra import operands_of
from cqs.problem import AttentionProblem
from cqs.schedule import Plan
from cqs.schedule.plan_cache import is_cacheable
from cqs.scores import ALiBi, Scores, checked_sink_logits
from cqs.sources.arrays import allocate_out
from cqs.tiler import add_sinks
from cqs.types import Array

__all__ = ["forget_shortcuts", "with_shortcut"]

Function = TypeVar("Function", bound=Callable[..., Any])

# Options that may be given: those that are remembered with their values, and those of which only the form is
_OPTIONS = frozenset({"mask", "is_causal", "scale", "softcap", "return_lse", "workers", "memory", "strategy"})
_ARRAYS = ("bias", "sink_logits")
_PLAIN = (type(None), bool, int, float, str)
_MOST_DEPTH = 8  # of a combination of masks; Python could not hash a chain of hundreds
_MOST_FLOPS = 10**10  # about a tenth of a second
_MOST_NUMBERS = 1 << 22  # of the output


def with_shortcut(attention: Function) -> Function:
    """Decorate `cqs.attention`, so that calls take the shortcut if they can."""
    defaults: dict[str, Any] = cast(Any, attention).__kwdefaults__

    @wraps(attention)
    def call(*arrays: Any, **options: Any) -> Any:
        if len(arrays) == 3 and all(_is_taken(name, x, defaults) for name, x in options.items()):
            with hidden_from_checkpoints(), suppress(MemoryError):  # a worker would divide the task
                result = _by_shortcut(arrays, options, defaults)
                if result is not None:
                    return result
        return attention(*arrays, **options)

    return cast(Function, call)


def _is_taken(name: str, x: object, defaults: dict[str, Any]) -> bool:
    """Whether the shortcut takes an option. A value that is remembered must be small, and unable to change."""
    if name not in _OPTIONS:
        return name in _ARRAYS or (name in defaults and x is defaults[name])
    return type(x) in _PLAIN or (isinstance(x, Mask) and _is_shallow(x, _MOST_DEPTH) and is_cacheable(x))


def _is_shallow(mask: Mask, depth: int) -> bool:
    return depth > 0 and all(_is_shallow(part, depth - 1) for part in operands_of(mask))


def _by_shortcut(
    arrays: tuple[Array, ...], options: dict[str, Any], defaults: dict[str, Any]
) -> Array | tuple[Array, Array] | None:
    """Return the result of `cqs.attention`; None if the arrays are not plain, or the plan is not one short call."""
    names = [name for name in _ARRAYS if type(options.get(name)) not in (type(None), ALiBi)]
    viewed = plain_views([*arrays, *[options[name] for name in names]])
    if viewed is None:
        return None
    views, hand_out = viewed
    named = dict(zip(["q", "k", "v", *names], views, strict=True))
    forms = {name: (x.shape, x.strides, x.dtype) for name, x in named.items()}
    known = _plan_of_kind(usual_threads(arrays[0]), **options | forms)
    if not known:
        given = {name: x for name, x in (defaults | options).items() if name not in ("progress", "on_event")}
        with prepare_call(*arrays, **given) as call:
            known.append(call.plan if _is_one_short_call(call.plan) else None)
    if known[0] is None:
        return None
    (q, k, v), bias = views[:3], named.get("bias", options.get("bias"))
    scores = Scores.of(known[0].problem, q, options.get("softcap"), bias)
    out, lse = _computed(known[0], q, k, v, scores, named.get("sink_logits"))
    return (hand_out(out), hand_out(lse.copy())) if options.get("return_lse") else hand_out(out)


@lru_cache(maxsize=16, typed=True)  # 1 must not pass for True
def _plan_of_kind(n_threads: int, **arguments: Hashable) -> list[Plan | None]:
    """Return the list that holds the plan for a kind of call. It is empty until such a call has passed all checks."""
    return []


def forget_shortcuts() -> None:
    """Clear the cache, for callers that change what plans depend on."""
    _plan_of_kind.cache_clear()


def _is_one_short_call(plan: Plan) -> bool:
    """Whether a plan is short, and gives all queries and keys to a single call of its kernel."""
    problem = plan.problem
    is_short = problem.flops_without_mask <= _MOST_FLOPS and 0 < prod(problem.out_shape) <= _MOST_NUMBERS
    if not is_short or len(plan) > 1 or plan.grain.is_streamed:
        return False
    regions = [replace(Region.of(bundle, problem, None), extent=None) for bundle in plan.task(0).bundles]
    return regions == [_whole(problem)]


def _whole(problem: AttentionProblem, scores: Scores | None = None) -> Region:
    return Region((range(problem.n_queries),), (range(problem.n_keys),), problem.mask, scores=scores)


def _computed(
    plan: Plan, q: Array, k: Array, v: Array, scores: Scores | None, sink_logits: Array | None
) -> tuple[Array, Array]:
    """Return the output, in the dtype of q, and the log-sum-exp, which may be a view of a larger array."""
    kernel, problem = KERNELS[plan.setting.kernel], plan.problem
    with plain_arithmetic(), borrowing_from(None):  # this may run inside a task of another call
        partial = attend_per_head(
            kernel.attend, q, [KeyChunk(k, v)], scale=problem.scale, region=_whole(problem, scores),
            threads=plan.setting.threads, block_bytes=plan.grain.block_bytes,
        )  # fmt: skip
        if sink_logits is not None:
            add_sinks(np, partial, checked_sink_logits(sink_logits, problem, q))
        if partial.out.dtype == q.dtype:
            return partial.out, partial.lse
        out = allocate_out(problem, q)
        if not kernel.round_into(out, partial.out):
            out[...] = partial.out
        return out, partial.lse
