"""Ctrl-C: blocks of code that it must not interrupt, and settings that it must not leave changed."""

import ctypes
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from typing import Any, cast

import numpy as np

from cqs.backend import blas
from cqs.backend.amx import MAY_USE_AMX
from cqs.backend.modes import hooks_of_saved_tensors
from cqs.signals import interrupt_behind

__all__ = ["delayed_interrupts", "restoring_settings"]


_ACTION_BYTES = 512  # more than any system's `struct sigaction`, which is only handed back


def restoring_settings[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a function, so that after an exception, the settings of NumPy, AMX, BLAS and autograd are as before.

    `with` is not enough: an interrupt in `__enter__` or `__exit__` skips the rest of it. If an interrupt was taken for
    the failure of a file or a function, it is raised in place of that error.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        errors, may_use_amx, is_nested = np.geterr(), MAY_USE_AMX.get(), blas.is_inside()
        of_autograd, earlier = _of_autograd(), sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:  # the handler of a time limit may raise anything
            np.seterr(**errors)
            MAY_USE_AMX.set(may_use_amx)
            if not is_nested:
                blas.leave_all()
            if of_autograd is not None:
                _restore_autograd(*of_autograd)
            if isinstance(error, Exception) and interrupt_behind(error, earlier) is not None:
                raise cast(BaseException, interrupt_behind(error, earlier)) from None  # a variable would make a cycle
            raise

    return cast(Function, call)


def _of_autograd() -> tuple[bool, int, object] | None:
    """Return what cqs changes around a `score_mod`: gradient mode, number of function modes, hooks of saved tensors.

    The result is None without PyTorch. The last two have no public interface.
    """
    torch: Any = sys.modules.get("torch")
    try:
        return torch._C.is_grad_enabled(), torch._C._len_torch_function_stack(), hooks_of_saved_tensors(torch)
    except AttributeError:  # also while another thread is importing it
        return None


def _restore_autograd(has_gradients: bool, n_modes: int, hooks: object) -> None:
    torch: Any = sys.modules["torch"]
    while torch._C._len_torch_function_stack() > n_modes:
        torch._C._pop_torch_function_stack()
    while hooks_of_saved_tensors(torch) not in (hooks, None):
        torch._C._autograd._pop_saved_tensors_default_hooks()
    torch._C._set_grad_enabled(has_gradients)


@contextmanager
def delayed_interrupts() -> Iterator[None]:
    """Let Ctrl-C take effect after the block, and a second one at once.

    In the middle of saving a result, for example, it could leave the file locked.
    """
    received: list[tuple[int, Any]] = []
    handler: Any = signal.getsignal(signal.SIGINT)

    def receive(number: int, frame: Any) -> None:
        received.append((number, frame))
        if len(received) > 1:
            received.clear()
            handler(number, frame)

    try:
        if callable(handler):
            _set_handler(receive)
    except ValueError:  # in other threads than the main one, which Ctrl-C does not reach
        handler = None
    if not callable(handler):
        yield
        return
    try:
        yield
    finally:
        _set_handler(handler)
        if received:
            handler(*received[0])


def _set_handler(handler: Callable[[int, Any], object]) -> None:
    """Set Python's handler of Ctrl-C, and keep that of the system.

    Polars and R put their own in front of Python's, which `signal.signal` alone would remove for good.
    """
    sigaction, action = _sigaction(), ctypes.create_string_buffer(_ACTION_BYTES)
    is_saved = sigaction is not None and sigaction(signal.SIGINT, None, action) == 0
    try:
        signal.signal(signal.SIGINT, handler)
    except ValueError:  # nothing has changed, and the main thread may be setting a handler right now
        is_saved = False
        raise
    finally:
        if is_saved:
            sigaction(signal.SIGINT, action, None)


@cache
def _sigaction() -> Any:
    """Return that function of the C library, or None. Browsers and Windows have no such signals."""
    return getattr(ctypes.CDLL(None), "sigaction", None) if sys.platform in ("linux", "darwin") else None
