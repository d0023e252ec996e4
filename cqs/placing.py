"""Choice of where a call is computed, on the CPU or on devices that inputs are copied to, and by which kernel."""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import prod

import numpy as np

from cqs.backend import Device
from cqs.backend.arrays import is_on_gpu, namespace_of
from cqs.backend.choosing import chosen_devices, numbered
from cqs.backend.cuda import SHARE_OF_FREE, free_bytes_beside
from cqs.engines import DeviceEngine, Engine, as_engine, concurrency
from cqs.errors import BudgetError, OptionError
from cqs.gpu_blocks import for_forward_pass, has_large_stacks
from cqs.kernels import Request, choose_kernel
from cqs.kernels.contiguous import is_blasable
from cqs.kernels.gemm_products import is_ready
from cqs.kernels.tensor_cores import is_readable
from cqs.problem import AttentionProblem
from cqs.schedule import Plan, Setting
from cqs.sources import ArrayInput, InputSource, Target, cached_bytes, like_of
from cqs.sources.remote import with_more_requests

__all__ = ["Place", "choose_place", "planned"]

_LARGE_OUTPUT = 64 << 20  # bytes, from which a call on a GPU is worth the time to ask for free memory
_MOST_FOR_REQUESTS = 1 << 30  # bytes of chunks that are on their way from or to remote stores


@dataclass(frozen=True, slots=True, eq=False)
class Place:
    """The engine and the memory limit of a call, and the setting for its plan, which names the kernel.

    Parameters
    ----------
    engine : Engine
        Engine that runs the tasks.
    setting : Setting
        Setting for the plan.
    memory : int or None
        Memory limit in bytes: the one that was given, or for devices most of the free memory.
    source : InputSource
        Inputs, which are read as the setting expects.
    target : Target
        Destination of the output, likewise.
    """

    engine: Engine
    setting: Setting
    memory: int | None
    source: InputSource
    target: Target


def choose_place(
    problem: AttentionProblem,
    source: InputSource,
    target: Target,
    options: Setting,
    *,
    backend: str | None,
    devices: Sequence[int | Device] | None,
    kernel: str,
    engine: Engine | Executor | None,
    default_engine: Engine,
    memory: int | None,
) -> Place:
    """Choose the kernel, engine and memory limit of a call; see `cqs.attention` for the arguments.

    `options` has what the call keeps and changes, to which resources are added. `default_engine` is used if neither an
    engine nor devices are given.

    Raises
    ------
    BackendError, OptionError
        If a device, library or kernel is missing, or they do not fit together.
    """
    like = like_of(source.q)
    xp = namespace_of(q=like)
    chosen = chosen_devices(backend, devices, xp)
    if chosen and engine is not None:
        raise OptionError.of("engine", "be left out with devices, which run the tasks", repr(engine), "drop one")
    if chosen:
        xp = chosen[0].xp
    chosen_kernel, passed_over = choose_kernel(kernel, Request(xp, problem, options.changes_scores, tuple(chosen)))
    setting = partial(
        replace, options, kernel=chosen_kernel.name, passed_over=passed_over,
        query_chunk=source.query_chunk, key_chunk=source.key_chunk, out_chunk=target.chunk,
    )  # fmt: skip
    if chosen:
        names = numbered(device.name for device in chosen)
        if memory is None:
            memory = int(min(device.free_bytes() for device in chosen) * SHARE_OF_FREE)
        on_devices = setting(threads=1, in_flight=1, is_staged=True, devices=names, read_bytes=target.write_bytes)
        return Place(DeviceEngine(chosen, reads_ahead=source.is_staged), on_devices, memory, source, target)
    runner, is_staged = default_engine if engine is None else as_engine(engine), source.is_staged
    at_once = concurrency(runner, like, needs_little=memory is not None or is_staged)
    read_bytes = source.read_bytes + target.write_bytes
    stored = cached_bytes((source.q, source.k, source.v)) + target.cached_bytes
    in_place = setting(**at_once, is_staged=is_staged, read_bytes=read_bytes, cached_bytes=stored)
    if _is_strided(source, in_place):
        in_place = replace(in_place, has_strided_keys=True)
    return Place(runner, in_place, memory, source, target)


def planned(place: Place, plan_for: Callable[[Place], Plan]) -> tuple[Place, Plan]:
    """Return the plan for a place, and the place with several requests at a time to remote stores, if there is room.

    Requests get a third of what the budget leaves beside the output, unless the plan would lose threads by that.
    Without a budget, a plan for arrays on a GPU is fitted to its free memory.

    Raises
    ------
    BudgetError
        If the budget is too small even for one request at a time.
    """
    plan = plan_for(place)
    if is_on_gpu(like := like_of(place.source.q)):
        plan = for_forward_pass(plan, like)
        return _within_free_memory(place, plan, plan_for) if place.memory is None else (place, plan)
    if not (place.source.is_staged or place.target.stored):
        return place, plan
    setting, room = plan.setting, _MOST_FOR_REQUESTS
    if place.memory is not None and not setting.devices:
        room = min(room, (place.memory - plan.footprint.output) // 3)
    more = with_more_requests(place.source, place.target, room // max(setting.in_flight, len(setting.devices)))
    if more is not None:
        source, target = more
        needs = replace(place.setting, read_bytes=source.read_bytes + target.write_bytes)
        eager = replace(place, setting=needs, source=source, target=target)
        with suppress(BudgetError):
            other = plan_for(eager)
            if other.setting.n_cpus >= setting.n_cpus:
                return eager, other
    return place, plan


def _within_free_memory(place: Place, plan: Plan, plan_for: Callable[[Place], Plan]) -> tuple[Place, Plan]:
    """Plan for the free memory of the GPU that has the inputs, if the usual plan needs more.

    To divide its task would not help, since the results take most of the memory. If no plan fits, the usual one is
    tried: projections are upper bounds, and another allocator may have memory that CUDA does not report as free.
    """
    if prod(plan.problem.out_shape) * plan.problem.itemsize >= _LARGE_OUTPUT or has_large_stacks(plan):
        memory = int(free_bytes_beside(like_of(place.source.q)) * SHARE_OF_FREE)
        if plan.projected_bytes > memory > 0:
            with suppress(BudgetError, OptionError):  # some strategies take no budget
                limited = replace(place, memory=memory)
                return limited, plan_for(limited)
    return place, plan


def _is_strided(source: InputSource, setting: Setting) -> bool:
    """Whether a kernel has to copy arrays that it cannot multiply in place. That of NumPy always copies queries."""
    if setting.is_for_gpu:
        inputs = [like_of(x) for x in (source.q, source.k, source.v)]
        if setting.kernel == "fused":
            return not all(is_readable(x, may_repeat=True) for x in inputs)
        return not all(map(is_ready, inputs))  # for gemm; plans for cuDNN always count copies
    arrays = (x.array for x in (source.k, source.v) if isinstance(x, ArrayInput))
    return any(isinstance(x, np.ndarray) and not is_blasable(x) for x in arrays)
