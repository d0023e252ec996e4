"""torch tensors that claim to be on a CUDA device, over memory of the fake CuPy; to torch they are CPU tensors.

Import this module only if torch is installed.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from fake_cupy.machine import now
from fake_cupy.ordering import Lane

# In a process that has never used device 0, torch takes it for the current one, whatever other libraries select.
_DEVICE_OF_TORCH = ContextVar("device", default=0)


class FakeCudaTensor(torch.Tensor):
    """A tensor over memory of a fake device. Its views keep the device, and the array that owns the memory."""

    owner: Any

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found = super().__torch_function__(func, types, args, kwargs)
        if isinstance(found, FakeCudaTensor) and not hasattr(found, "owner"):
            found.owner = next(x.owner for x in args if isinstance(x, FakeCudaTensor))
        return found

    @property
    def is_cuda(self) -> bool:
        return True

    @property
    def device(self) -> torch.device:
        return torch.device("cuda", self.owner.device.id)

    def __dlpack_device__(self) -> tuple[int, int]:
        return 2, self.owner.device.id

    def __dlpack__(self, *, stream: Any = None, **_: Any) -> Any:
        assert self.device.index == now().device, "the consumer makes the device current"
        assert isinstance(stream, int), "the consumer says which of its streams is to wait"
        if self.requires_grad:
            raise BufferError("Can't export tensors that require gradient, use tensor.detach()")
        if self.device.index != _DEVICE_OF_TORCH.get():
            raise BufferError("Can't export tensors on a different CUDA device index.")
        now().wait(now().lane(now().device, 0 if stream == 1 else stream), now().record(_lane_of_torch()))
        return self.as_subclass(torch.Tensor).__dlpack__()


@contextmanager
def _on_device(device: torch.device) -> Iterator[None]:
    token = _DEVICE_OF_TORCH.set(device.index)
    try:
        yield
    finally:
        _DEVICE_OF_TORCH.reset(token)


def _lane_of_torch() -> Lane:
    return now().lane(now().device, torch.cuda.current_stream(now().device).cuda_stream)


def tensor_over(array: Any) -> FakeCudaTensor:
    """View an array of the fake CuPy as a tensor."""
    view = array._view
    is_bfloat16 = view.dtype.name == "bfloat16"
    tensor = torch.from_numpy(view.view(np.int16) if is_bfloat16 else view)
    fake = (tensor.view(torch.bfloat16) if is_bfloat16 else tensor).as_subclass(FakeCudaTensor)
    fake.owner = array
    return fake


def install(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Make torch accept arrays of the fake CuPy by DLPack; return a list to which each accepted array is added."""
    taken: list[Any] = []

    def from_dlpack(array: Any) -> FakeCudaTensor:
        assert isinstance(array, sys.modules["cupy"].ndarray)
        assert array.__dlpack_device__()[0] == 2
        assert array.device.id == now().device, "CuPy exports in the order of the current device's stream"
        assert array.dtype.name != "bfloat16", "which CuPy without ml_dtypes of its own cannot export"
        now().wait(_lane_of_torch(), now().record(now().current_lane()))
        taken.append(array)
        return tensor_over(array)

    monkeypatch.setattr(torch.utils.dlpack, "from_dlpack", from_dlpack)
    monkeypatch.setattr(torch.cuda, "device", _on_device)
    use_stream(monkeypatch, 0)
    return taken


def use_stream(monkeypatch: pytest.MonkeyPatch, address: int) -> None:
    """Make a stream of the fake machine torch's current stream."""
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: SimpleNamespace(cuda_stream=address))
