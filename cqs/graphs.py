"""Noticing that PyTorch traces a call, and keeping `torch.compile` and selective checkpoints out of it."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any, cast

__all__ = [
    "constant_in_graphs",
    "hidden_from_checkpoints",
    "is_in_graph",
    "is_symbolic",
    "is_traced_by_jit",
    "is_traced_by_torch",
    "is_transformed_by_torch",
    "untraced",
]

_torch: Any = None  # PyTorch, if a call has found it


def untraced[Function: Callable[..., Any]](
    function: Function, instead: Callable[..., Any] | None = None, declined: str = ""
) -> Function:
    """Decorate a function so that compiled PyTorch functions call it as it is.

    `torch.compile` would otherwise trace all the Python and NumPy code inside, part by part, and fail in some of it.
    `instead` is a function of the same arguments that may be traced, by `torch.compile` or by a mode that records what
    PyTorch does. If it returns anything but None, the function itself is not called. Otherwise the graph ends, and
    PyTorch shows the text `declined` in its error for `fullgraph=True`.
    """
    disabled: list[Function] = []  # made once, since that takes longer than making a mask

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        torch = _loaded()
        compiler: Any = getattr(torch, "compiler", None)
        is_compiling = hasattr(compiler, "is_compiling") and compiler.is_compiling()  # missing during its import
        if instead is not None and (is_compiling or _is_recorded(torch)):
            result = instead(*args, **kwargs)
            if result is not None:
                return result
        if is_compiling:
            if declined:  # else the error tells the caller to move the `disable` below
                torch._dynamo.graph_break(msg=declined)
            return compiler.disable(function)(*args, **kwargs)
        if not (hasattr(compiler, "disable") and _is_compiler_imported()):
            return function(*args, **kwargs)
        # `torch.compile` may have given up on this function, and still trace those that it calls
        if not disabled:
            disabled.append(compiler.disable(function))
        return disabled[0](*args, **kwargs)

    return cast(Function, call)


def constant_in_graphs[Function: Callable[..., Any]](function: Function) -> Function:
    """Do what `torch.compiler.assume_constant_result` does, without importing PyTorch."""
    cast(Any, function)._dynamo_marked_constant = True
    return function


def is_traced_by_torch() -> bool:
    """Whether PyTorch is making a graph of its operators, which would hold the results of other code as constants.

    `torch.jit.trace`, `make_fx` and `torch.export` do that. `FakeTensorMode` counts too: there are no numbers to read.
    """
    torch, tracing = _loaded(), sys.modules.get("torch.fx.experimental.proxy_tensor")
    get_mode = getattr(tracing, "get_proxy_mode", lambda: None)
    return torch is not None and (is_traced_by_jit() or get_mode() is not None or _is_faked(torch))


def is_traced_by_jit() -> bool:
    """Whether this runs inside `torch.jit.trace`. PyTorch is removing that, so none of its names is relied on."""
    is_tracing: bool = getattr(getattr(_loaded(), "jit", None), "is_tracing", bool)()
    return is_tracing


def is_in_graph(x: object) -> bool:
    """Whether this is a tensor or a symbolic size while PyTorch compiles or traces, so that its numbers may change."""
    torch = _loaded()
    if _modes_of(torch) is None or not isinstance(x, (torch.Tensor, torch.SymInt)):
        return False
    return getattr(getattr(torch, "compiler", None), "is_compiling", bool)() or is_traced_by_torch()


def is_symbolic(x: object) -> bool:
    """Whether this is a size that `torch.export` or `make_fx` leaves open. For `torch.compile`, that is an int."""
    return isinstance(x, getattr(_loaded(), "SymInt", ()))


def _is_faked(torch: Any) -> bool:
    keys = getattr(torch._C, "_TorchDispatchModeKey", None)
    return keys is not None and torch._C._get_dispatch_mode(keys.FAKE) is not None


def is_transformed_by_torch() -> bool:
    """Whether this runs inside `torch.vmap`, `torch.func.grad` or the like. PyTorch must have been imported."""
    return bool(getattr(_loaded()._C, "_are_functorch_transforms_active", bool)())


def hidden_from_checkpoints() -> AbstractContextManager[object]:
    """Hide this thread's operators from a selective checkpoint, if there is one.

    It keeps results of operators, and hands them out in the same order when it computes again. But a caller's function
    is checked only the first time, and which blocks a thread gets differs from call to call.
    """
    modes = _modes_of(_loaded())
    stack: list[object] = getattr(modes, "_get_current_dispatch_mode_stack", list)()  # private; NumPy must not need it
    is_selective = any(type(x).__module__ == "torch.utils.checkpoint" for x in stack)
    return modes._disable_current_modes() if is_selective and not is_traced_by_torch() else nullcontext()


def _loaded() -> Any:
    """Return PyTorch if it is imported, else None."""
    return _torch if _find() else None


@constant_in_graphs  # else the compiler would trace `sys.modules` for a second, and compile again when `_torch` changes
def _find() -> bool:
    """Look for PyTorch, and remember it."""
    global _torch
    _torch = _torch or sys.modules.get("torch")
    return _torch is not None


def _is_compiler_imported() -> bool:
    """Whether PyTorch has imported its compiler. `hasattr` would import it."""
    return "_dynamo" in getattr(sys.modules.get("torch"), "__dict__", ())


def _is_recorded(torch: Any) -> bool:
    """Whether PyTorch records or replaces its operators, as in `make_fx`, `FakeTensorMode` and `torch.jit.trace`."""
    modes = _modes_of(torch)
    return modes is not None and (modes._get_current_dispatch_mode() is not None or is_traced_by_jit())


def _modes_of(torch: Any) -> Any:
    """Return PyTorch's module of dispatch modes; None without PyTorch, or while another thread is importing it."""
    return getattr(getattr(torch, "utils", None), "_python_dispatch", None)
