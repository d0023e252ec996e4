"""Modes of PyTorch, JAX and AMX that apply to one thread, and that the threads which help it have to share."""

import sys
from contextlib import AbstractContextManager, ExitStack
from importlib import import_module
from typing import Any, NamedTuple

from cqs.backend.amx import MAY_USE_AMX, without_amx

__all__ = ["Modes", "hooks_of_saved_tensors"]


class Modes(NamedTuple):
    """Modes of a thread.

    Parameters
    ----------
    is_inference : bool
        Whether it is in `torch.inference_mode`. Tensors that are made there cannot be changed outside.
    has_x64 : bool or None
        Whether JAX has float64, as in `jax.enable_x64`; else it would round a caller's scores. None without JAX.
    may_use_amx : bool
        Whether it is outside `without_amx`.
    """

    is_inference: bool
    has_x64: bool | None
    may_use_amx: bool

    @classmethod
    def of_this_thread(cls) -> Modes:
        """Return the current modes. A library that another thread is still importing has none."""
        is_inference = getattr(sys.modules.get("torch"), "is_inference_mode_enabled", bool)()
        has_x64 = getattr(getattr(sys.modules.get("jax"), "config", None), "jax_enable_x64", None)
        return cls(is_inference, has_x64, MAY_USE_AMX.get())

    def entered(self) -> AbstractContextManager[object]:
        """Give this thread the modes inside a `with` block, for the libraries that are imported."""
        own, stack = self.of_this_thread(), ExitStack()
        if self.is_inference and not own.is_inference and "torch" in sys.modules:
            stack.enter_context(import_module("torch").inference_mode())
        if {self.has_x64, own.has_x64} == {False, True}:
            # calls with NumPy arrays must work beside any version of JAX
            home = import_module("jax" if hasattr(sys.modules["jax"], "enable_x64") else "jax.experimental")
            stack.enter_context(home.enable_x64(self.has_x64))
        if own.may_use_amx and not self.may_use_amx:
            stack.enter_context(without_amx())
        return stack


def hooks_of_saved_tensors(torch: Any) -> tuple[object, object] | None:
    """Return the hooks that pack and unpack this thread's saved tensors, if any. Older versions do not tell."""
    return getattr(torch._C._autograd, "_top_saved_tensors_default_hooks", lambda _: None)(True)
