"""Putting cqs in the place of PyTorch's attention, for all models of a process."""

from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import ExitStack
from importlib import import_module
from typing import Any, Literal, Never, Self

from cqs.autograd.call import check_backend
from cqs.autograd.sdpa import scaled_dot_product_attention
from cqs.engines import Engine, as_engine
from cqs.errors import BackendError, OptionError, refuse_unknown
from cqs.locks import new_lock
from cqs.schedule import Scheduler

__all__ = ["replace_sdpa"]

_replacements: list[Callable[..., Any]] = []  # those that are not closed yet; the last one is in place
_originals = ExitStack()  # restores PyTorch when none is left
_lock = new_lock()


def replace_sdpa(
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    backend: Literal["cupy"] | None = None,
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    **unknown: Never,
) -> ExitStack:
    """Let cqs compute every call of `torch.nn.functional.scaled_dot_product_attention`, from now on and in all threads.

    Parameters
    ----------
    workers, memory, backend, engine, strategy
        As in `cqs.autograd.attention`, for every call.

    Returns
    -------
    ExitStack
        Context manager that restores PyTorch's function at the end of a `with` block, or by its method `close`.
        While several are open, the newest applies. They may be closed in any order, and not be used again.

    Raises
    ------
    BackendError
        If PyTorch is not installed.
    OptionError
        If an option does not exist or has an invalid value. Nothing is replaced then.

    Notes
    -----
    The function is replaced by `cqs.autograd.scaled_dot_product_attention`. The fast path of PyTorch's Transformer
    layers, which would not call it, is switched off. `torch.compile` gets a `cache_key_tag`, for this thread: its
    cache on disk would otherwise hand graphs with cqs to programs without it, and the other way round.
    A `TorchFunctionMode` may override the replacement, if it looks for the function that is in place.

    Examples
    --------
    >>> with cqs.autograd.replace_sdpa():  # doctest: +SKIP
    ...     model(x).sum().backward()
    """
    refuse_unknown(replace_sdpa, unknown)
    Scheduler(workers, strategy, memory)
    as_engine(engine)
    check_backend(backend)
    try:
        torch: Any = import_module("torch")
    except ImportError:
        raise BackendError.of("torch", "be installed", "none that is", "pip install torch") from None
    options: dict[str, Any] = {
        "workers": workers,
        "memory": memory,
        "engine": engine,
        "strategy": strategy,
        "backend": backend,
    }

    def replacement(*arguments: Any, **named: Any) -> Any:  # not a `partial`: `torch.compile` asks for its name
        if _is_under_mode(torch, *arguments, *named.values()):
            return torch.overrides.handle_torch_function(replacement, (), *arguments, **named)
        return scaled_dot_product_attention(*arguments, **(options | named))

    replacement.__name__ = scaled_dot_product_attention.__name__  # by which modes may know it
    undo = _Once()
    _add(torch, replacement)
    undo.callback(_remove, torch, replacement)
    settings: Any = torch.compiler.config
    tag = f" cqs {options}"
    settings.cache_key_tag += tag
    undo.callback(lambda: setattr(settings, "cache_key_tag", "".join(settings.cache_key_tag.rsplit(tag, 1))))
    return undo


def _is_under_mode(torch: Any, *arguments: Any) -> bool:
    """Whether a call is for a caller's `TorchFunctionMode`. PyTorch's own, as for tracing, should see inside of it."""
    if not torch._C._is_torch_function_mode_enabled():
        return False
    if not (torch.compiler.is_dynamo_compiling() or torch.overrides.has_torch_function(arguments)):
        return False  # a mode has asked to skip this call, by `redispatch_function`
    modes = torch.overrides._get_current_function_mode_stack()
    return any(not type(mode).__module__.startswith("torch.") for mode in modes)


class _Once(ExitStack):
    """A context that refuses a second `with`, in which PyTorch would compute attention unnoticed."""

    _is_closed = False

    def __enter__(self) -> Self:
        if self._is_closed:
            remedy = "call it again, as in `with cqs.autograd.replace_sdpa():`"
            raise OptionError.of("replace_sdpa()", "serve a single `with`", "one that is closed", remedy)
        return self

    def __exit__(self, *error: Any) -> bool | None:
        self._is_closed = True
        return super().__exit__(*error)


def _add(torch: Any, replacement: Callable[..., Any]) -> None:
    functional, layers = torch.nn.functional, torch.backends.mha
    with _lock:
        if not _replacements:
            torch.overrides.get_overridable_functions()  # a table that is made once, and must hold PyTorch's function
            _keep_causal_masks(functional)
            _originals.callback(layers.set_fastpath_enabled, layers.get_fastpath_enabled())
            _originals.callback(
                setattr, functional, "scaled_dot_product_attention", functional.scaled_dot_product_attention
            )
        _replacements.append(replacement)
        layers.set_fastpath_enabled(False)
        functional.scaled_dot_product_attention = replacement


def _remove(torch: Any, replacement: Callable[..., Any]) -> None:
    """End a replacement. It need not be the last one: the `with` blocks of two threads end in any order."""
    with _lock:
        _replacements.remove(replacement)
        if _replacements:
            torch.nn.functional.scaled_dot_product_attention = _replacements[-1]
        else:
            _originals.close()


def _keep_causal_masks(functional: Any) -> None:
    """Keep `causal_lower_right` working for code that still calls the replaced function, having imported it by name.

    Such a mask only recognises the function that `torch.nn.functional` has. Any other gets uninitialised numbers.
    """
    masks = import_module("torch.nn.attention.bias").CausalBias
    handle, replaced = masks.__torch_function__, functional.scaled_dot_product_attention

    def handled(_: type, function: Any, *arguments: Any, **named: Any) -> Any:
        function = functional.scaled_dot_product_attention if function is replaced else function
        return handle(function, *arguments, **named)

    _originals.callback(setattr, masks, "__torch_function__", vars(masks)["__torch_function__"])
    masks.__torch_function__ = classmethod(handled)
