"""Putting cqs in the place of PyTorch's attention, for all models of a process."""

from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import ExitStack
from importlib import import_module
from typing import Any, Never

from cqs.autograd.sdpa import scaled_dot_product_attention
from cqs.engines import Engine, as_engine
from cqs.errors import BackendError, refuse_unknown
from cqs.schedule import Scheduler

__all__ = ["replace_sdpa"]


def replace_sdpa(
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    **unknown: Never,
) -> ExitStack:
    """Let cqs compute every call of `torch.nn.functional.scaled_dot_product_attention`, from now on and in all threads.

    Parameters
    ----------
    workers, memory, engine, strategy
        As in `cqs.autograd.attention`, for every call.

    Returns
    -------
    ExitStack
        Context manager that restores PyTorch's function at the end of a `with` block, or by its method `close`.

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

    Examples
    --------
    >>> with cqs.autograd.replace_sdpa():  # doctest: +SKIP
    ...     model(x).sum().backward()
    """
    refuse_unknown(replace_sdpa, unknown)
    Scheduler(workers, strategy, memory)
    as_engine(engine)
    try:
        torch: Any = import_module("torch")
    except ImportError:
        raise BackendError.of("torch", "be installed", "none that is", "pip install torch") from None
    options: dict[str, Any] = {"workers": workers, "memory": memory, "engine": engine, "strategy": strategy}

    def replacement(*arguments: Any, **named: Any) -> Any:  # not a `partial`: `torch.compile` asks for its name
        return scaled_dot_product_attention(*arguments, **(options | named))

    with ExitStack() as undo:
        undo.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        torch.backends.mha.set_fastpath_enabled(False)
        settings: Any = getattr(torch.compiler, "config", None)
        if hasattr(settings, "cache_key_tag"):  # not in old versions
            _set(undo, settings, "cache_key_tag", f"{settings.cache_key_tag} cqs {options}")
        _keep_causal_masks(undo, torch.nn.functional.scaled_dot_product_attention, replacement)
        _set(undo, torch.nn.functional, "scaled_dot_product_attention", replacement)
        return undo.pop_all()


def _keep_causal_masks(undo: ExitStack, replaced: Callable[..., Any], replacement: Callable[..., Any]) -> None:
    """Keep `causal_lower_right` working for code that still calls the replaced function, having imported it by name.

    Such a mask only recognises the function that `torch.nn.functional` has. Any other gets uninitialised numbers.
    """
    masks = import_module("torch.nn.attention.bias").CausalBias
    handle = masks.__torch_function__

    def handled(_: type, function: Any, *arguments: Any, **named: Any) -> Any:
        return handle(replacement if function is replaced else function, *arguments, **named)

    undo.callback(setattr, masks, "__torch_function__", vars(masks)["__torch_function__"])
    masks.__torch_function__ = classmethod(handled)


def _set(undo: ExitStack, module: Any, name: str, value: object) -> None:
    undo.callback(setattr, module, name, getattr(module, name))
    setattr(module, name, value)
