"""The attention function that layers of `transformers` models call, and its registration."""

from collections.abc import Callable, Collection
from functools import partial
from importlib import import_module
from typing import Any, Literal

import cqs.api
from cqs.autograd.call import attention_by_tokens, check_backend, is_differentiated
from cqs.autograd.layout import is_better_by_tokens, write_by_tokens
from cqs.autograd.sdpa import mask_or_bias
from cqs.backend.arrays import is_tensor
from cqs.backend.dlpack import in_autocast
from cqs.engines import as_engine
from cqs.errors import BackendError, OptionError
from cqs.graphs import is_traced_by_torch
from cqs.huggingface.extras import check_extras, checked_names, mixes_texts, selection_of, texts_of, with_sinks
from cqs.huggingface.given_masks import check_given
from cqs.huggingface.maps import implementations, record_map
from cqs.huggingface.masks import carried, check_fit, mask_of, without_blind_rows
from cqs.masks import And, Causal, Mask, SlidingWindow
from cqs.schedule import Scheduler
from cqs.types import Array

__all__ = ["register"]

_OLDEST, _INSTALL = (5, 4), 'pip install "transformers>=5.4" torch'
_OPTIONS = ("workers", "memory", "strategy", "engine")
_NO_WEIGHTS = "cqs returns nothing for `output_attentions=True`; use `cqs.huggingface.attention_maps`, or 'eager'"
_MIXED_TEXTS = (
    "`position_ids` begin again within a row, but the mask lets these texts see each other. To keep them apart, give "
    "`cu_seq_lens_q` and `cu_seq_lens_k`, or `use_cache=False` and no `attention_mask`; if the model ignores both, an "
    "`attention_mask` of shape (B, 1, T, S). If it is meant: `cqs.huggingface.register(ignore=['position_ids'])`"
)
# Layers that count as causal by mistake, in some versions. Their own attention hides nothing if they get no mask.
_NOT_CAUSAL = ("BridgeTowerSelfAttention", "ChineseCLIPVisionAttention", "MllamaTextCrossAttention")


def register(
    name: str = "cqs", *, ignore: Collection[str] = (), backend: Literal["cupy"] | None = None, **options: Any
) -> None:
    """Register cqs as an attention implementation of `transformers`, version 5.4 or newer.

    Parameters
    ----------
    name : str
        Name of the implementation, by which models select it.
    ignore : collection of str
        Names of tensors that a model passes on to attention, and that do not affect it. Those that cqs does not know
        are refused otherwise. Compare with the implementation "eager" before you rely on this.
    backend : {None, "cupy"}
        With "cupy", layers on a GPU use cuDNN and cuBLAS through CuPy, unless they are differentiated, traced or have
        dropout. Otherwise they use operations of PyTorch, in float32.
    **options
        `workers`, `memory`, `strategy` or `engine`, as in `cqs.attention`, for every call. `memory` is the limit for
        the attention of one layer.

    Raises
    ------
    BackendError
        If transformers is not installed or too old, or `backend` is unknown or cannot be used.
    OptionError
        If an option does not exist or has an invalid value.

    Notes
    -----
    Masks, packed texts, grouped heads, soft caps, sink logits, position biases and keys that an indexer selects are
    supported. Gradients are computed by `cqs.autograd.attention`, which also applies dropout. No attention weights are
    returned; use `attention_maps`.

    Examples
    --------
    >>> cqs.huggingface.register(memory="2 GiB")  # doctest: +SKIP
    >>> model.set_attn_implementation("cqs")  # doctest: +SKIP
    """
    unknown = next((option for option in options if option not in _OPTIONS), None)
    if unknown is not None:
        raise OptionError.of(unknown, f"be one of {', '.join(_OPTIONS)}", repr(options[unknown]), "leave it out")
    if not isinstance(name, str) or not name:
        raise OptionError.of("name", "be a name", repr(name), "as in 'cqs'")
    check_backend(backend)
    ignored = checked_names(ignore)
    Scheduler(options.get("workers"), options.get("strategy", "auto"), options.get("memory"))
    as_engine(options.get("engine"))
    try:
        transformers = import_module("transformers")
    except ImportError:
        raise BackendError.of("transformers", "be installed", "none that is", _INSTALL) from None
    if tuple(map(int, transformers.__version__.split(".")[:2])) < _OLDEST:
        raise BackendError.of("transformers", "be 5.4 or newer", transformers.__version__, _INSTALL)
    torch = import_module("torch")
    implementations.add(name)
    transformers.AttentionInterface.register(name, torch.compiler.disable(_attention(options, ignored, backend)))
    transformers.AttentionMaskInterface.register(name, torch.compiler.disable(mask_of))


def _attention(
    options: dict[str, Any], ignored: frozenset[str], backend: str | None = None
) -> Callable[..., tuple[Array, None]]:
    """Return the attention function that the layers of a model call."""

    def attention(
        module: Any,
        query: Array,
        key: Array,
        value: Array,
        attention_mask: Array | None,
        *,
        scaling: float | None = None,
        dropout: float = 0.0,
        is_causal: bool | None = None,
        softcap: float | None = None,
        s_aux: Array | None = None,
        position_bias: Array | None = None,
        **extras: Any,
    ) -> tuple[Array, None]:
        """Compute attention for `(B, H, T, D)`, `(B, G, S, D)` and `(B, G, S, E)`; return it as `(B, T, H, E)`."""
        if query.shape[0] == 1:  # learned queries, for all entries
            query = query.expand(key.shape[0], -1, -1, -1)
        elif key.shape[0] == 1:  # one encoded text, for several candidates
            key, value = (x.expand(query.shape[0], -1, -1, -1) for x in (key, value))
        extras = {name: x for name, x in extras.items() if name not in ignored}
        check_extras(module, query, extras)
        if extras.get("output_attentions"):
            _warn_once(_NO_WEIGHTS)
        T, S = query.shape[-2], key.shape[-2]
        mask = carried(attention_mask, T, S)
        check_given(attention_mask, mask, query)
        check_fit(mask, query.shape[0], S)
        if mask is None:
            mask = _implied_mask(module, T, S, is_causal, extras.get("sliding_window"))
        texts = None if mask is None else texts_of(module, extras, query, key)  # layers for texts always have a mask
        mask, bias = _mask_and_bias(mask, position_bias)
        if texts is not None:  # `transformers` leaves them out if there is a cache
            mask = _both(mask, texts)
        elif bias is None and mixes_texts(module, extras.get("position_ids"), mask, query, key):
            _warn_once(_MIXED_TEXTS)
        if is_tensor(extras.get("indices")):  # some versions of `transformers` leave them out of the mask
            mask = _both(mask, selection_of(extras["indices"], S).cpu())
        query, key, value = in_autocast(query, key, value)
        score_arrays = {"bias": bias, "sink_logits": s_aux}
        if dropout > 0 or query.is_meta or is_traced_by_torch() or is_differentiated(query, key, value, bias, s_aux):
            attend: Callable[..., tuple[Array, Array]] = partial(attention_by_tokens, dropout_p=dropout)
        else:
            by_tokens = is_better_by_tokens(query, value, options.get("memory"))
            attend = partial(write_by_tokens, dtype=query.dtype) if by_tokens else cqs.api.attention
            attend = partial(attend, backend=backend if query.is_cuda else None)
            query, key, value = (x.detach() for x in (query, key, value))
            score_arrays = {name: None if x is None else x.detach() for name, x in score_arrays.items()}
        scoring = {"mask": mask, "scale": scaling, "softcap": softcap or None, **score_arrays}
        out, lse = attend(query, key, value, return_lse=True, **scoring, **options)
        if is_tensor(extras.get("sinks")):
            out, lse = with_sinks(out, lse, extras["sinks"])
        of_map = {name: x for name, x in options.items() if name != "memory"}  # maps have a budget of their own
        record_map(module, query, key, lse, **scoring, **of_map)
        return without_blind_rows(out, attention_mask).transpose(1, 2).contiguous(), None

    return attention


def _warn_once(message: str) -> None:
    import_module("transformers").logging.get_logger("transformers.cqs").warning_once(message)


def _implied_mask(module: Any, T: int, S: int, is_causal: bool | None, window: Any) -> Mask | Array | None:
    """Return the mask of a layer that gets none, given the `sliding_window` that it passes for FlashAttention.

    A pair is the number of keys on either side. One number need not mean a window: DiffusionGemma sees all its cache.
    """
    mask = SlidingWindow(*window) if isinstance(window, tuple) and T == S else None
    is_causal = getattr(module, "is_causal", True) if is_causal is None else is_causal
    return _both(mask, Causal()) if is_causal and T > 1 and not _is_causal_by_mistake(module) else mask


def _is_causal_by_mistake(module: Any) -> bool:
    name = type(module).__name__
    return name in _NOT_CAUSAL or (name == "KosmosTextAttention" and not getattr(module, "is_decoder", True))


def _mask_and_bias(mask: Mask | Array | None, bias: Array | None) -> tuple[Mask | Array | None, Array | None]:
    """Return mask and bias as cqs takes them: a mask of numbers is a part of the bias."""
    mask, added = mask_or_bias("attention_mask", mask) if is_tensor(mask) else (mask, None)
    if added is None:
        return mask, bias
    return None, added if bias is None else bias + added


def _both(mask: Mask | Array | None, other: Mask | Array) -> Mask | Array:
    """Return a mask that hides what either of two hides. Two tensors give a tensor, which can be traced."""
    if mask is None:
        return other
    return mask & other if is_tensor(mask) and is_tensor(other) else And(mask, other)
