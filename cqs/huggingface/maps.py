"""Maps of what the layers of a model attend to, recorded while it runs."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from cqs.backend.arrays import is_tensor
from cqs.errors import BackendError
from cqs.maps import attention_map
from cqs.types import Array

__all__ = ["attention_maps", "implementations", "record_map"]

_recorders: list[Callable[..., None]] = []  # of the blocks that are open, in any thread
implementations: set[str] = set()  # names by which models select cqs


@contextmanager
def attention_maps(
    model: Any, *, rows: int | Iterable[int] = 256, columns: int | Iterable[int] = 256, memory: int | str | None = None
) -> Iterator[list[tuple[str, Array]]]:
    """Record a map of attention for each layer of a model that runs inside the `with` block.

    This replaces `output_attentions=True` for texts of any length: no T x S array is allocated, unless a map has that
    size.

    Parameters
    ----------
    model : torch.nn.Module
        Model that uses cqs as its attention implementation, see `register`. With a part of it, such as one layer, only
        the maps of this part are recorded.
    rows, columns : int or sequence of int
        Bins of queries and of keys, as for `cqs.attention_map`. A sequence of first tokens must fit every call: for
        texts that the model continues token by token, give numbers.
    memory : int or str, optional
        Limit for computing one map, as for `cqs.attention_map`.

    Yields
    ------
    list of (str, tensor)
        Name of each layer in `model.named_modules()` and its map, `(B, H, rows, columns)`, in the order in which the
        layers run. `dict(maps)` keeps the last map of each layer.

    Raises
    ------
    OptionError, BudgetError
        If `rows`, `columns` or `memory` is invalid, when the first layer runs.
    BackendError
        If `model` is not a PyTorch module, is set to another implementation of attention, or if none of its layers has
        used cqs inside the block.

    Notes
    -----
    A map takes about as long as the attention of its layer, and longer if it has every single weight. The `memory`
    of `register` does not limit it. Maps show weights before dropout, and have no gradients. The weights of padding
    that sees nothing are 0. Layers of a copy of the model are not recorded. Those that gradient checkpointing runs
    again are recorded again.

    Examples
    --------
    >>> with cqs.huggingface.attention_maps(model, rows=1, columns=100) as maps:  # doctest: +SKIP
    ...     model(**inputs)
    >>> name, weights = maps[0]  # doctest: +SKIP
    """
    if not hasattr(model, "named_modules"):
        raise BackendError.of("model", "be a PyTorch module", type(model).__name__, "give the model itself")
    names = {module: name for name, module in model.named_modules()}
    if others := _other_implementations(names):
        raise _unused(others)
    maps: list[tuple[str, Array]] = []
    rows, columns = (list(x) if isinstance(x, Iterator) else x for x in (rows, columns))  # every layer reads them

    def record(module: Any, q: Array, k: Array, lse: Array, **options: Any) -> None:
        if module in names:
            found = attention_map(q, k, lse, rows=rows, columns=columns, memory=memory, **options)
            maps.append((names[module], found))

    _recorders.append(record)
    try:
        yield maps
    finally:
        _recorders.remove(record)
    if maps:
        return
    if others := _other_implementations(names):
        remedy = "Whisper switches itself for word timestamps; leave those out, and set the implementation again"
        raise BackendError.of("model", "keep using cqs for its attention", f"a switch to {others}", remedy)
    raise _unused("no layer that did")


def _other_implementations(modules: Iterable[Any]) -> str:
    """Return the implementations of attention that the modules are set to, in words; nothing if one of them is cqs."""
    selected = {str(getattr(x.config, "_attn_implementation", None)) for x in modules if hasattr(x, "config")}
    return " and ".join(map(repr, sorted(selected))) if selected.isdisjoint(implementations) else ""


def _unused(got: str) -> BackendError:
    remedy = 'call `cqs.huggingface.register()` and `model.set_attn_implementation("cqs")` first, and run no copy of it'
    remedy += "; a model with attention code of its own, such as MPNet, has no maps"
    return BackendError.of("model", "use cqs for its attention", got, remedy)


def record_map(module: Any, q: Array, k: Array, lse: Array, **options: Any) -> None:
    """Record the map of a layer if it runs inside `attention_maps`, given the arguments of its attention."""
    for record in tuple(_recorders):
        q, k, lse = (x.detach() for x in (q, k, lse))
        record(module, q, k, lse, **{name: x.detach() if is_tensor(x) else x for name, x in options.items()})
