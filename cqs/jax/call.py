"""Attention as a callback of JAX, with its own gradients."""

from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from typing import Any, Never

import numpy as np
import numpy.typing as npt

import cqs.api
from cqs.backend.arrays import is_of_jax
from cqs.backend.meshes import axes_of, outside_of_tracing, sharded_like, varying, varying_alike
from cqs.backend.pool import map_in_threads
from cqs.backward import attention_backward
from cqs.backward.sink_logits import counts_as_complete, sink_logits_backward
from cqs.broadcasting import unexpanded
from cqs.checks import refuse_ref, true_or_false
from cqs.errors import BackendError, CQSError, DTypeError, OptionError, ShapeError, refuse_unknown
from cqs.jax.operands import Recipe, can_add_axes, changeable, of_rank, stand_in, with_arrays, without_arrays
from cqs.masks import And, Causal, Mask, Predicate
from cqs.masks.conversion import as_mask
from cqs.masks.reading import is_traced
from cqs.masks.samples import sample_of
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, numbers_of
from cqs.types import Array

__all__ = ["attention"]


def attention(
    q: Array,
    k: Array,
    v: Array,
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    sink_logits: Array | None = None,
    strategy: str = "auto",
    return_lse: bool = False,
    **unknown: Never,
) -> Any:
    """Compute attention as `cqs.attention` does, inside functions that JAX transforms.

    These transformations are `jax.jit`, `jax.grad`, `jax.vjp`, `jax.vmap` and `jax.checkpoint`, and `jax.shard_map`
    inside `jax.jit`. Elsewhere, use `cqs.attention`, which also accepts JAX arrays and has more options.

    Parameters
    ----------
    q, k, v : array of JAX, `(*B, H, T, D)`, `(*B, G, S, D)` and `(*B, G, S, E)`
        Queries, keys and values. The head axis comes before the token axis; `jax.nn.dot_product_attention` has them the
        other way round.
    workers, memory, is_causal, scale, softcap, strategy
        As in `cqs.attention`. `memory` is the limit for each of the two passes. It does not count the float32
        output that is saved for the gradients of 16-bit arrays, nor the copies of all arrays and results that JAX makes
        for a callback, nor those inside masks of traced arrays. Values are fixed when the function is traced.
    mask : Mask, or array of bool that broadcasts to `(*B, H, T, S)`
        Which keys each query sees. An array may be traced, and combined with other masks, as in
        `SlidingWindow(512) & array`, or with `is_causal`. So may the arguments of masks, as in `KeyLengths(lengths)`
        or `Documents.from_segments(ids)`. A `Predicate` is called when the function runs. Its answers must not change
        after tracing, as by the variable of a loop; some are compared, and a difference raises an error.
    bias : array that broadcasts to `(*B, H, T, S)`, `ALiBi` or `Relative`
        Numbers added to the scores. An array, or the table of a `Relative`, is differentiable, and its gradient has its
        shape.
    sink_logits : array that broadcasts to `(*B, H)`
        Attention-sink logits, which are differentiable.
    return_lse : bool
        Whether to return the log-sum-exp as well, which is also differentiable.

    Returns
    -------
    out : array of JAX, `(*B, H, T, E)`
        Output in the dtype of q. The arrays saved for a backward pass are q, k, v, the output in float32 (or float64),
        and the log-sum-exp. This takes O(T) memory, instead of O(T S) for the attention weights.
    lse : array of JAX, `(*B, H, T)`
        Log-sum-exp, only with `return_lse=True`. It is float32, or float64 for float64 inputs.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, QuorumError, BudgetError
        In the cases in which `cqs.attention` raises them, when the function is traced; or if q, k or v is not a JAX
        array; for JAX before 0.12; or for a derivative of the gradients. If `memory` is too small for a backward pass,
        a vectorised call or the values of a traced mask, JAX raises its own error at run time, with this message in it.

    Notes
    -----
    The computation runs in a callback (`jax.pure_callback`) on the CPU. If JAX runs on a GPU or TPU, it copies the
    inputs to main memory and the results back. Gradients are computed by `cqs.attention_backward`. Second derivatives
    and forward-mode differentiation (`jax.jvp`) are not supported.
    """
    refuse_unknown(attention, unknown, "cqs.jax.")
    true_or_false("return_lse", return_lse, "True returns `(out, lse)`")
    q, k, v, mask, numbers, sink_logits = map(_unwrapped, (q, k, v, mask, numbers_of(bias), sink_logits))
    for name, x in (("q", q), ("k", k), ("v", v)):
        _check_array(name, x)
    import jax

    _check_version(jax.__version__)
    problem = AttentionProblem.of(q, k, v)
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    full = {"bias": (*heads, T, S), "table": (*heads, problem.n_distances), "sink_logits": heads}
    masks: dict[str, Array] = {}
    rule = without_arrays(mask, problem, masks)
    if masks and not isinstance(mask, Mask) and isinstance(is_causal, bool | np.bool_) and is_causal:
        rule, is_causal = Recipe(And, (Causal(), rule)), False
    options: dict[str, Any] = {
        "workers": workers, "memory": memory, "is_causal": is_causal, "strategy": strategy, "mask": rule,
        "scale": _number("scale", scale, "multiply q by it, and give `scale=1`"),
        "softcap": _number("softcap", softcap, "it is fixed when the function is traced"),
        "table" if isinstance(bias, Relative) else "bias": numbers, "sink_logits": sink_logits,
    }  # fmt: skip
    arrays = masks | {
        name: of_rank(name, options.pop(name), full[name])
        for name in ("bias", "table", "sink_logits")
        if is_of_jax(options.get(name)) or isinstance(options.get(name), np.ndarray)
    }
    joined = _joined(options, {name: stand_in(x, problem) for name, x in arrays.items()})
    with outside_of_tracing():  # a `Predicate` may call functions of JAX
        cqs.api.plan(*(tuple(x.shape) for x in (q, k, v)), dtype=problem.dtype, **joined)  # checks the arguments
        is_mapped_in_turn = not can_add_axes(rule) or _counts_entries(joined["mask"], problem)
        fixed = problem, tuple(options.items()), is_mapped_in_turn, _samples(rule, problem)
    _refuse_waiting(rule, (q, k, v))
    # copy NumPy arrays, so that later changes do not affect the traced function; `jax.numpy.array` may keep a view
    arrays = {name: x if is_of_jax(x) else jax.numpy.asarray(np.array(_needed(name, x))) for name, x in arrays.items()}
    try:
        hash(fixed)
    except TypeError:  # an option is not hashable, such as a mask of the caller's class
        function = _new_differentiable(*fixed)
    else:
        function = _differentiable(*fixed)
    out, lse = function(*varying_alike((q, k, v, arrays)))
    return (out, lse) if return_lse else out


def _check_version(version: str) -> None:
    if tuple(map(int, version.split(".")[:2])) < (0, 12):
        raise BackendError.of("jax", "be 0.12 or newer", version, 'pip install "cqs-attention[jax]"')


def _check_array(name: str, x: Any) -> None:
    refuse_ref(name, x)
    if not is_of_jax(x):
        raise BackendError.of(name, "be an array of JAX", type(x).__name__, "for others there is `cqs.attention`")
    if not all(isinstance(n, int | np.integer) for n in x.shape):
        remedy = "trace it with numbers; in Keras, give the layer a method `compute_output_shape`"
        raise ShapeError.of(name, "have axes of known lengths", f"the symbolic shape {x.shape}", remedy)


def _unwrapped(x: Any) -> Any:
    """Return the array in a wrapper that the functions of `jax.numpy` accept, such as a parameter of Flax."""
    return x.__jax_array__() if callable(getattr(x, "__jax_array__", None)) else x  # None for a traced value


def _number(name: str, x: Any, remedy: str) -> Any:
    """Return an array of one number as a number of Python, which cannot change, and which JAX can compare."""
    if is_traced(x):
        raise OptionError.of(name, "be a number that is known", "a value that JAX traces", remedy)
    return x.item() if (is_of_jax(x) or isinstance(x, np.ndarray)) and x.ndim == 0 else x


def _samples(rule: Any, problem: AttentionProblem) -> tuple[str, ...]:
    """Return a sample of the answers of each part that is `changeable`."""
    H, T, S = problem.n_heads, problem.n_queries, problem.n_keys
    return tuple(sample_of(x.bind(problem.batch, H, T, S), (*problem.batch, H), T, S) for x in changeable(rule))


def _refuse_waiting(rule: Any, arrays: Sequence[Array]) -> None:
    """Refuse a `Predicate` that computes on a mesh, if the call runs on one: it would wait for its own callback."""
    import jax

    meshes = jax.sharding.get_abstract_mesh(), *(jax.typeof(x).sharding.mesh for x in arrays)
    if all(mesh.size <= 1 for mesh in meshes):
        return
    predicates = [x for x in changeable(rule) if isinstance(x, Predicate)]
    if any(map_in_threads(_computes_on_a_mesh, predicates)):  # a new thread has no current mesh, as in a callback
        got, remedy = "one that uses an array on a mesh", "convert its tables by `np.asarray`"
        raise OptionError.of("mask", "be a function that computes on one device", got, remedy)


def _computes_on_a_mesh(predicate: Predicate) -> bool:
    try:
        seen = predicate.function(0, 0, np.zeros((1, 1), int), np.zeros(1, int))
    except Exception:  # the call itself reports that
        return False
    return is_of_jax(seen) and len(seen.devices()) > 1


def _needed(name: str, x: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return a mask or bias with length 1 along the axes that it is broadcast over, and any other array as it is."""
    return x if name in ("table", "sink_logits") else unexpanded(x)


def _counts_entries(mask: Mask | None, problem: AttentionProblem) -> bool:
    """Return whether an additional leading batch axis would change which entries a mask applies to."""
    if mask is None:
        return False
    batch = (2, *problem.batch)
    try:
        lead = as_mask("mask", mask).bind(batch, problem.n_heads, problem.n_queries, problem.n_keys).lead
    except CQSError:
        return True
    return len(lead) > len(batch) and lead[0] > 1


def _new_differentiable(
    problem: AttentionProblem, named: tuple[tuple[str, Any], ...], is_mapped_in_turn: bool, samples: tuple[str, ...]
) -> Callable[..., tuple[Array, Array]]:
    """Return a differentiable function of q, k, v and a dictionary of arrays, for a problem and fixed options.

    The function returns output and log-sum-exp. `is_mapped_in_turn` makes `jax.vmap` call it once for each entry.
    It raises an error if the `_samples` of the mask are not `samples` any more.
    """
    import jax

    wide = jax.numpy.dtype(problem.accumulator_dtype)
    method = "sequential" if is_mapped_in_turn else "expand_dims"
    checked = partial(_checked, problem, dict(named), samples)
    narrow, wide_output = (partial(checked, f) for f in (_output, _wide_output))
    gradients_of = cache(partial(partial, checked, _gradients))  # JAX compiles again for every new function
    out_type, lse_type = (jax.ShapeDtypeStruct(shape, wide) for shape in (problem.out_shape, problem.lse_shape))

    @partial(jax.jit, static_argnums=(0, 1))  # so that a callback is always compiled together with its barrier
    @_refusing_derivatives
    def called(function: Callable[..., Any], result_types: tuple[Any, ...], *arrays: Any) -> Any:
        results, axes = jax.pure_callback(function, result_types, *arrays, vmap_method=method), axes_of(arrays)
        results = jax.lax.optimization_barrier(results)  # on a mesh, JAX cannot return those of a callback directly
        return jax.tree.map(lambda x: varying(x, axes), results)  # which JAX cannot know of a callback

    def attend(q: Array, k: Array, v: Array, arrays: dict[str, Array]) -> tuple[Array, Array]:
        out, lse = called(narrow, (jax.ShapeDtypeStruct(problem.out_shape, q.dtype), lse_type), q, k, v, arrays)
        return sharded_like(out, q, -1), sharded_like(lse, q, -1)

    def forward(*primals: Any) -> tuple[tuple[Array, Array], tuple[Any, ...]]:
        q, k, v, arrays = jax.tree.map(lambda x: x.value, primals)
        out, lse = (sharded_like(x, q, -1) for x in called(wide_output, (out_type, lse_type), q, k, v, arrays))
        named = primals[3] | {"k": primals[1], "v": primals[2]}
        # lengths tell which arrays are differentiated; of the keys, JAX only remembers those of its latest trace
        marks = {name: jax.numpy.zeros(int(x.perturbed)) for name, x in named.items()}
        return (out.astype(q.dtype), lse), (q, k, v, out, lse, arrays, marks)

    def backward(residuals: tuple[Any, ...], cotangents: tuple[Any, Any]) -> tuple[Any, ...]:
        q, k, v, out, lse, arrays, marks = residuals
        differentiated = tuple(name for name, mark in marks.items() if mark.size and not name.startswith("mask"))
        is_zero = [isinstance(x, jax.custom_derivatives.SymbolicZero) for x in cotangents]
        dout, dlse = (
            jax.numpy.zeros(x.shape, x.dtype) if zero else x for x, zero in zip(cotangents, is_zero, strict=True)
        )
        primals = {name: ({"q": q, "k": k, "v": v} | arrays)[name] for name in ("q", *differentiated)}
        result_types = tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in primals.values())
        results = called(gradients_of(differentiated), result_types, dout, dlse, q, k, v, out, lse, arrays)
        gradients = {name: sharded_like(x, primals[name]) for name, x in zip(primals, results, strict=True)}
        return gradients["q"], gradients.get("k"), gradients.get("v"), {name: gradients.get(name) for name in arrays}

    differentiable: Callable[..., tuple[Array, Array]] = jax.custom_vjp(attend)
    differentiable.defvjp(forward, backward, symbolic_zeros=True)  # type: ignore[attr-defined]
    return differentiable


# JAX compiles again for every new function, so calls with the same options share one
_differentiable = lru_cache(maxsize=64)(_new_differentiable)


def _refusing_derivatives(called: Callable[..., Any]) -> Callable[..., Any]:
    """Replace JAX's advice to write a derivative for a callback, whose first two arguments are static, by an error."""
    import jax

    def refuse(*_: Any) -> Never:
        rule, got = "be differentiated only once, and in reverse mode", "a derivative of its gradients"
        remedy = "for Hessians and continuous adjoints, use `jax.nn.dot_product_attention` in this place"
        remedy += "; to make a gradient a constant, apply `stop_gradient` to what it is computed from"
        raise BackendError.of("cqs.jax.attention", rule, got, remedy)

    refusing: Callable[..., Any] = jax.custom_jvp(called, nondiff_argnums=(0, 1))
    refusing.defjvp(refuse)  # type: ignore[attr-defined]
    return refusing


def _checked(
    problem: AttentionProblem, options: dict[str, Any], samples: tuple[str, ...], function: Callable[..., Any],
    *operands: Any,
) -> Any:  # fmt: skip
    """Call the function of a callback, if the mask and the dtype are still those that were traced."""
    import jax

    if _samples(options["mask"], problem) != samples:
        rule, got = "not change after it is traced", "a function or file that now has other results"
        raise OptionError.of("mask", rule, got, "keep a variable that it uses as a default value, `width=width`")
    first = next(x for x in operands if isinstance(x, jax.Array | np.ndarray))  # q, or the gradient of the output
    if problem.dtype == "float64" and first.dtype != np.float64:
        got, remedy = "float32 in JAX's callback", 'call `jax.config.update("jax_enable_x64", True)`'
        raise DTypeError.of("q", "stay float64, which `jax.enable_x64` allows in one thread only", got, remedy)
    return function(options, len(problem.out_shape), *operands)


def _output(options: dict[str, Any], n_axes: int, *operands: Any) -> tuple[Array, Array]:
    q, k, v, arrays = _as_numpy(n_axes, *operands)
    out_and_lse: tuple[Array, Array] = cqs.api.attention(q, k, v, **_joined(options, arrays), return_lse=True)
    return out_and_lse


def _wide_output(options: dict[str, Any], n_axes: int, *operands: Any) -> tuple[Array, Array]:
    q, k, v, arrays = _as_numpy(n_axes, *operands)
    # the backward pass needs an output that is not rounded to 16 bits
    wide = np.empty((*q.shape[:-1], v.shape[-1]), np.float32) if q.dtype.itemsize == 2 else None
    out_and_lse: tuple[Array, Array] = cqs.api.attention(q, k, v, **_joined(options, arrays), out=wide, return_lse=True)
    return out_and_lse


def _gradients(
    options: dict[str, Any], n_axes: int, differentiated: tuple[str, ...], *operands: Any
) -> tuple[Array, ...]:
    dout, dlse, q, k, v, out, lse, arrays = _as_numpy(n_axes, *operands, repeats=("sink_logits", *differentiated))
    joined = _joined(options, arrays)
    sinks = joined.pop("sink_logits")
    asks_bias = "bias" in differentiated or "table" in differentiated
    named = {}
    if "sink_logits" in differentiated:  # first, while the other gradients take no memory
        named["sink_logits"] = sink_logits_backward(dout, out, lse, sinks, dlse, memory=joined["memory"])
    gradients = attention_backward(
        dout, q, k, v, out, lse, dlse=dlse, is_complete=counts_as_complete(sinks), check_weights=False,
        return_dk="k" in differentiated, return_dv="v" in differentiated, return_dbias=asks_bias, **joined,
    )  # fmt: skip
    named |= zip(("q", "k", "v", "table" if "table" in arrays else "bias"), gradients, strict=False)
    return tuple(named[name] for name in ("q", *differentiated))


def _joined(options: dict[str, Any], arrays: dict[str, Array]) -> dict[str, Any]:
    """Return the options including arrays: those of masks in their places, and a table as a `Relative` bias."""
    joined = options | {name: x for name, x in arrays.items() if not name.startswith("mask")}
    joined["mask"] = with_arrays(options["mask"], arrays)
    if "table" in joined:
        joined["bias"] = Relative(joined.pop("table"))
    return joined


def _as_numpy(n_axes: int, *operands: Any, repeats: Sequence[str] = ("sink_logits",)) -> tuple[Any, ...]:
    """Return NumPy arrays; those that `jax.vmap` does not map over are repeated along the mapped axes, as views.

    Of the named arrays, only those in `repeats` are repeated, since masks and biases may have axes of length 1. An
    array whose gradient is requested must be repeated, because each mapped call has its own gradient.
    """
    *arrays, named = operands
    arrays, named = [np.asarray(x) for x in arrays], {name: np.asarray(x) for name, x in named.items()}
    n_mapped = arrays[0].ndim - n_axes
    mapped = np.broadcast_shapes(*(x.shape[:n_mapped] for x in (*arrays, *named.values())))

    def repeated(x: npt.NDArray[Any]) -> npt.NDArray[Any]:
        return np.broadcast_to(x, (*mapped, *x.shape[n_mapped:]))

    return *map(repeated, arrays), {name: repeated(x) if name in repeats else x for name, x in named.items()}
