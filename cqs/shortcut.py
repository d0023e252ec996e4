"""A shortcut for short calls that are one call of a kernel, as in the layers of a model.

Checking arguments and passing one task through worker, engine and tiler take longer than such a call computes. So the
checks and the plan are remembered for arguments of the same kind, and the kernel is called directly. The compiled
one even remembers all but the addresses of the arrays. On a GPU, which would wait for Python, long calls take the
shortcut too. The result is the same, bit for bit.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache, wraps
from math import prod
from typing import Any, cast

import numpy as np

from cqs.backend.amx import MAY_USE_AMX
from cqs.backend.arrays import is_on_gpu, plain_arithmetic, usual_threads
from cqs.backend.cuda import arrays_device
from cqs.backend.dlpack import plain_views, plain_views_on_gpu, stream_of
from cqs.backend.threads import borrowing_from
from cqs.broadcasting import unexpanded
from cqs.call import prepare_call
from cqs.graphs import hidden_from_checkpoints
from cqs.kernels import KERNELS, KeyChunk, Region, attend_per_head, cudnn
from cqs.kernels.band_parts import Shape
from cqs.kernels.contract import gathered
from cqs.kernels.numba import kernel as numba
from cqs.kernels.numba.repeats import Repeat
from cqs.masks import Mask
from cqs.masks.algebra import operands_of
from cqs.masks.padding import padding_of
from cqs.partial import Partial
from cqs.schedule import Plan
from cqs.schedule.plan_cache import is_cacheable
from cqs.scores import ALiBi, Scores, checked_sink_logits
from cqs.sources.arrays import allocate_out
from cqs.tiler import add_sinks
from cqs.types import Array

__all__ = ["forget_shortcuts", "with_shortcut"]


# Options that may be given: those that are remembered with their values, and those of which only the form is
_OPTIONS = frozenset({"mask", "is_causal", "scale", "softcap", "return_lse", "workers", "memory", "strategy"})
_ARRAYS = ("bias", "sink_logits")
_ON_GPU = frozenset({"is_causal", "scale", "return_lse", "workers", "strategy", "backend", "kernel"})
_PLAIN = (type(None), bool, int, float, str)
_MOST_DEPTH = 8  # of a combination of masks; Python could not hash a chain of hundreds
_MOST_FLOPS = 10**10  # about a tenth of a second
_MOST_NUMBERS = 1 << 22  # of the output
_MOST_FLAGS = 1 << 16  # of a padding mask; no plan counts the memory for reading them


def with_shortcut[Function: Callable[..., Any]](attention: Function) -> Function:
    """Decorate `cqs.attention`, so that calls take the shortcut if they can."""
    defaults: dict[str, Any] = cast(Any, attention).__kwdefaults__

    @wraps(attention)
    def call(*arrays: Any, **options: Any) -> Any:
        on_gpu = len(arrays) == 3 and is_on_gpu(arrays[0])
        is_taken, shortcut = (_is_taken_on_gpu, _by_shortcut_on_gpu) if on_gpu else (_is_taken, _by_shortcut)
        if len(arrays) == 3 and all(is_taken(name, x, defaults) for name, x in options.items()):
            with hidden_from_checkpoints(), suppress(MemoryError):  # a worker would divide the task
                result = shortcut(arrays, options, defaults)
                if result is not None:
                    return result
        return attention(*arrays, **options)

    return cast(Function, call)


def _is_taken(name: str, x: object, defaults: dict[str, Any]) -> bool:
    """Whether the shortcut takes an option. A value that is remembered must be small, and unable to change."""
    if name not in _OPTIONS:
        return name in _ARRAYS or (name in defaults and x is defaults[name])
    if isinstance(x, Mask):
        return _is_shallow(x, _MOST_DEPTH) and is_cacheable(x)
    return name == "mask" or type(x) in _PLAIN  # see `_padding`


def _is_taken_on_gpu(name: str, x: object, defaults: dict[str, Any]) -> bool:
    if name == "mask" and isinstance(x, Mask):
        return _is_taken(name, x, defaults)
    return type(x) in _PLAIN if name in _ON_GPU else name in defaults and x is defaults[name]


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
    forms: dict[str, Hashable] = {name: (x.shape, x.strides, x.dtype) for name, x in named.items()}
    if not isinstance(options.get("mask"), Mask | None):
        if (padding := _padding(options["mask"])) is None:
            return None
        forms["mask"], options = padding[0], options | {"mask": padding[1]}
    kind = _kind_of(usual_threads(arrays[0]), MAY_USE_AMX.get(), **options | forms)
    kind.check(arrays, options, defaults)
    if kind.call is None:
        return None
    (q, k, v), plan, logits = views[:3], kind.call.plan, named.get("sink_logits")
    with plain_arithmetic():
        result = kind.call.attend(q, KeyChunk(k, v), options.get("softcap"), named.get("bias", options.get("bias")))
        if logits is not None:
            add_sinks(np, result, checked_sink_logits(logits, plan.problem, q))
        out = hand_out(_rounded(result.out, plan, q))
    return (out, hand_out(result.lse.copy())) if options.get("return_lse") else out  # it is a view of a larger array


def _by_shortcut_on_gpu(
    arrays: tuple[Array, ...], options: dict[str, Any], defaults: dict[str, Any]
) -> Array | tuple[Array, Array] | None:
    """Do what `_by_shortcut` does, for arrays of CuPy and for tensors that it computes."""
    viewed = plain_views_on_gpu(arrays, by_cupy=options.get("backend") == "cupy")
    if viewed is None:
        return None
    (q, k, v), hand_out = viewed
    forms = {name: (x.shape, x.strides, x.dtype, x.device.id) for name, x in (("q", q), ("k", k), ("v", v))}
    kind = _kind_of(1, False, **options, **forms)
    kind.check(arrays, options, defaults)
    if kind.call is None:
        return None
    with arrays_device(q, stream=stream_of(arrays[0])):
        out, lse = kind.call.attend_on_gpu(q, k, v)
        return (hand_out(out), hand_out(lse)) if options.get("return_lse") else hand_out(out)


def _padding(mask: object) -> tuple[Hashable, Array] | None:
    """Describe and copy a small array of booleans that only hides padding, `(*B, 1, 1, S)`; None for anything else.

    The description is its shape, the shape without axes that only repeat, and the rule that the array amounts to. The
    copy is for the plan: if another thread changed the array meanwhile, later calls would get the plan of other rules.
    """
    viewed = plain_views([mask])
    if viewed is None or (array := viewed[0][0]).dtype != bool or array.ndim < 2:
        return None
    own = unexpanded(array)
    if prod(own.shape[-3:-1]) != 1 or not 0 < own.size <= _MOST_FLAGS:
        return None
    own = own.copy()
    if (rule := padding_of(own.reshape(*own.shape[:-3], -1))) is None:
        return None
    return (array.shape, own.shape, rule), own if own.shape == array.shape else np.broadcast_to(own, array.shape)


@dataclass(slots=True)
class _KernelCall:
    """The only call of a kernel that a plan has."""

    plan: Plan
    region: Region  # without scores
    shape: Shape | None  # of the visible pairs, if cuDNN computes them in one part
    n_made: int = 0  # how often it was begun
    repeat: Repeat | None = None
    is_finite: bool = True  # the last result; if not, the next repeat would probably be in vain

    def attend(self, q: Array, keys: KeyChunk, softcap: float | None, bias: Array | ALiBi | None) -> Partial:
        """Make the call. From the second time on, the compiled kernel repeats it if it can."""
        attend = KERNELS[self.plan.setting.kernel].attend
        self.n_made = n = self.n_made + 1
        if attend is numba.attend:
            if n == 2:
                self.repeat = Repeat.of(q, keys, **self._options(q, softcap, bias))
            if self.repeat is not None and self.is_finite:
                result = self.repeat.attend(q, keys.k, keys.v, None if isinstance(bias, ALiBi) else bias)
                if result is not None:
                    return result
        with borrowing_from(None):  # this may run inside a task of another call
            result = attend_per_head(attend, *gathered(q, keys, self.region), **self._options(q, softcap, bias))
        self.is_finite = self.repeat is None or bool(np.isfinite(result.out.sum()))
        return result

    def attend_on_gpu(self, q: Array, k: Array, v: Array) -> tuple[Array, Array]:
        """Return the output in the dtype of q, and the log-sum-exp. What cuDNN writes need not be widened."""
        if self.shape is not None:
            return cudnn.attend_shape(q, k, v, scale=self.plan.problem.scale, shape=self.shape)
        result = self.attend(q, KeyChunk(k, v), None, None)
        return _rounded(result.out, self.plan, q), result.lse

    def _options(self, q: Array, softcap: float | None, bias: Array | ALiBi | None) -> dict[str, Any]:
        """Return the options of the kernel. The region is a new one, since it gathers caches."""
        problem, threads, block_bytes = self.plan.problem, self.plan.setting.threads, self.plan.grain.block_bytes
        region = replace(self.region, scores=Scores.of(problem, q, softcap, bias))
        return {"scale": problem.scale, "region": region, "threads": threads, "block_bytes": block_bytes}


@dataclass(slots=True)
class _Kind:
    """What is known about calls with the same options, whose arrays have the same shapes, strides and dtypes."""

    is_checked: bool = False  # whether such a call has passed all checks
    call: _KernelCall | None = None  # if it is one short call of a kernel

    def check(self, arrays: tuple[Array, ...], options: dict[str, Any], defaults: dict[str, Any]) -> None:
        """Check and plan the first call."""
        if self.is_checked:
            return
        given = {name: x for name, x in (defaults | options).items() if name not in ("progress", "on_event")}
        with prepare_call(*arrays, **given) as call:
            plan, region = call.plan, _only_region(call.plan)
        if region is not None:
            is_by_cudnn = plan.setting.kernel == "cudnn" and region.n_columns == plan.problem.n_keys
            self.call = _KernelCall(plan, region, cudnn.only_shape(region) if is_by_cudnn else None)
        self.is_checked = True


@lru_cache(maxsize=16, typed=True)  # 1 must not pass for True
def _kind_of(n_threads: int, may_use_amx: bool, **arguments: Hashable) -> _Kind:
    return _Kind()


def forget_shortcuts() -> None:
    """Clear the cache, for callers that change what plans depend on."""
    _kind_of.cache_clear()


def _only_region(plan: Plan) -> Region | None:
    """Return what a plan computes that is short or for a GPU, if that is one kernel call with all queries."""
    problem = plan.problem
    is_short = problem.flops_without_mask <= _MOST_FLOPS and prod(problem.out_shape) <= _MOST_NUMBERS
    if not (is_short or plan.setting.is_for_gpu) or 0 in problem.out_shape:
        return None
    if len(plan) > 1 or plan.grain.is_streamed or problem.mask.arrays:
        return None
    regions = [Region.of(bundle, problem, None) for bundle in plan.task(0).bundles]
    return regions[0] if len(regions) == 1 and regions[0].queries == (range(problem.n_queries),) else None


def _rounded(numbers: Array, plan: Plan, q: Array) -> Array:
    """Return an output in the dtype of q."""
    if numbers.dtype == q.dtype:
        return numbers
    out = allocate_out(plan.problem, q)
    if not KERNELS[plan.setting.kernel].round_into(out, numbers):
        out[...] = numbers
    return out
