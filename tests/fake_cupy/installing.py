"""Install the fake in `sys.modules`, and remove all traces of it afterwards."""

import gc
import sys
from collections.abc import Callable, Iterator
from functools import cache
from types import ModuleType
from typing import Any

import pytest

from fake_cupy.machine import Machine, _machines
from fake_cupy.memory import Allocators
from fake_cupy.modules import build
from fake_cupy.pinned import PinnedMemoryPool

_LIBRARIES = ("cupy", "cupyx", "cupy_backends", "array_api_compat.cupy")
_CACHES = ("array_api_compat.common", "cqs.backend", "cqs.cuda", "cqs.kernels", "cqs.engines", "cqs.machine")
_CACHES += ("cqs.shortcut",)
_unrelated: set[str] = set()  # names of all other modules


def install(monkeypatch: pytest.MonkeyPatch, n_devices: int = 2, memory: int = 1 << 30, eager: bool = False) -> Machine:
    """Make `import cupy` return the fake until the monkeypatch is undone; return the machine that it runs on.

    Parameters
    ----------
    n_devices, memory
        Number of devices, and bytes of memory on each.
    eager
        Whether copies run as early as is legal, instead of as late as is legal.
    """
    machine = Machine(n_devices, memory, eager)
    _machines.append(machine)
    machine.allocators, machine.pinned_pool = Allocators(), PinnedMemoryPool()
    machine.pinned_allocator = machine.pinned_pool.malloc
    machine.cublas_modes = {}
    monkeypatch.setitem(sys.modules, "cudnn", None)  # the real one would take the fake's addresses for a GPU's
    monkeypatch.setitem(_Traces(machine), "traces", None)
    return machine


class _Traces(dict[str, Any]):
    """The changes of an installation; they are undone when monkeypatch deletes the item that it set here."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self._machine = machine
        self._before = _take_out()
        sys.modules.update(build())
        _clear_caches()

    def __delitem__(self, key: str) -> None:
        assert _machines[-1] is self._machine, "of two fakes, the first is removed first: the second would put it back"
        super().__delitem__(key)
        _take_out()
        sys.modules.update(self._before)
        if "array_api_compat.cupy" in self._before:
            sys.modules["array_api_compat"].cupy = self._before["array_api_compat.cupy"]  # type: ignore[attr-defined]
        _clear_caches()
        _machines.remove(self._machine)
        del self._machine.allocators, self._machine.pinned_pool, self._machine.pinned_allocator  # they keep it alive


def _imported() -> dict[str, ModuleType]:
    """Return the modules that the fake concerns. Each name is looked at once: with the peers, there are thousands."""
    names = sorted(set(sys.modules) - _unrelated)
    _unrelated.update(name for name in names if not name.startswith(_LIBRARIES + _CACHES))
    return {name: sys.modules[name] for name in names if name not in _unrelated}


def _take_out() -> dict[str, ModuleType]:
    """Remove CuPy, real or fake, and array_api_compat's wrapper of it from `sys.modules`; return these modules."""
    below = tuple(f"{name}." for name in _LIBRARIES)
    taken = {name: module for name, module in _imported().items() if f"{name}.".startswith(below)}
    for name in taken:
        del sys.modules[name]
    compat = sys.modules.get("array_api_compat")
    if compat is not None and "cupy" in vars(compat):
        del compat.cupy
    return taken


def _clear_caches() -> None:
    """Clear caches that depend on CuPy: its array classes, whether it can be imported, and its kernels."""
    for name, module in _imported().items():
        if name.startswith(_CACHES):
            for clear in _clearing(module):
                clear()


@cache
def _clearing(module: ModuleType) -> list[Callable[[], None]]:
    return [member.cache_clear for member in vars(module).values() if callable(getattr(member, "cache_clear", None))]


@pytest.fixture(params=[False, True], ids=["late", "eager"])
def fake_gpu(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    """A machine with two fake GPUs, once with late and once with eager copies; races fail the test."""
    with monkeypatch.context() as patch:
        machine = install(patch, eager=request.param)
        yield machine
        gc.collect()
        machine.check()


@pytest.fixture
def cupy(fake_gpu: Machine) -> ModuleType:
    """The fake CuPy."""
    return sys.modules["cupy"]
