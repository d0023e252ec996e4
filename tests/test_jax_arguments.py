"""Arguments of `cqs.jax.attention` that are of NumPy or have to be, and float64 that only one thread allows."""

import tracemalloc
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import BackendError, ShapeError

jax = pytest.importorskip("jax")

X = np.random.default_rng(0).standard_normal((2, 6, 8), np.float32)
LATER = np.triu(np.ones((6, 6), bool), 1)


def attend(x: Any = X, **options: Any) -> Any:
    return cqs.jax.attention(*[jax.numpy.asarray(x)] * 3, **options)


@pytest.mark.parametrize(("name", "dtype"), [("mask", bool), ("bias", np.float32)])
def test_masked_arrays_are_refused(name: str, dtype: type) -> None:
    with pytest.raises(BackendError, match=f"`{name}` must be an array without a mask of its own"):
        attend(**{name: np.ma.masked_array(np.ones((6, 6), dtype), LATER)})


def test_a_truth_value_of_numpy_is_joined_to_an_array() -> None:
    out = attend(mask=np.ones((6, 6), bool), is_causal=np.True_)
    np.testing.assert_allclose(out, cqs.attention(X, X, X, mask=~LATER), atol=1e-6)


def test_a_broadcast_bias_is_not_expanded() -> None:
    x, row = np.ones((1, 2048, 8), np.float32), np.arange(2048, dtype=np.float32)
    attend(x, bias=row[None]).block_until_ready()
    tracemalloc.start()
    try:
        attend(x, bias=np.broadcast_to(row, (2048, 2048))).block_until_ready()
        assert tracemalloc.get_traced_memory()[1] < 4 * 2048**2
    finally:
        tracemalloc.stop()


def test_float64_that_a_callback_gets_as_float32_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_another_thread(function: Any, result_types: Any, *arrays: Any, **_: Any) -> Any:
        return function(*jax.tree.map(lambda x: np.zeros(x.shape, np.float32), arrays))

    monkeypatch.setattr(jax, "pure_callback", on_another_thread)
    with jax.enable_x64(True), pytest.raises(cqs.errors.DTypeError, match=r"jax\.config\.update"):
        attend(X[:, :5].astype(np.float64))


def test_gradients_of_float64() -> None:
    x = X.astype(np.float64)
    out, lse = cqs.attention(x, x, x, return_lse=True)
    was_enabled = jax.config.jax_enable_x64
    jax.config.update("jax_enable_x64", True)
    try:
        found = np.asarray(jax.grad(lambda x: attend(x).sum())(jax.numpy.asarray(x)))
    finally:
        jax.config.update("jax_enable_x64", was_enabled)
    np.testing.assert_allclose(found, sum(cqs.attention_backward(np.ones_like(x), x, x, x, out, lse)), atol=1e-13)


def test_errors_say_that_a_mask_was_made_of_traced_values() -> None:
    x = jax.numpy.ones((1, 8, 4))
    with pytest.raises(cqs.CQSError, match=r"JAX traces.* by NumPy"):
        jax.jit(lambda n: cqs.jax.attention(x, x, x, mask=cqs.masks.Predicate(lambda b, h, i, j: j < n)))(3)
    with pytest.raises(BackendError, match=r"JAX traces; call `cqs\.jax\.attention`"):
        jax.jit(lambda n: cqs.attention(x, x, x, mask=cqs.masks.Ranges(0, n)))(3)


def test_symbolic_shapes_are_refused_with_a_remedy_for_keras() -> None:
    x = jax.ShapeDtypeStruct(pytest.importorskip("jax.export").symbolic_shape("batch, 2, 6, 8"), np.float32)
    with pytest.raises(ShapeError, match=r"`q` must have axes of known lengths, .*\(batch, 2, .*compute_output_shape"):
        jax.eval_shape(attend, x)


@pytest.mark.parametrize("way", ["hessian", "twice", "of a pullback"])
def test_derivatives_of_gradients_are_refused_with_a_remedy(way: str) -> None:
    def loss(factor: Any) -> Any:
        return attend(factor * X).sum()

    def of_a_pullback(factor: float) -> Any:
        return jax.jvp(jax.vjp(loss, factor)[1], (1.0,), (1.0,))

    derivative = {"hessian": jax.hessian(loss), "twice": jax.grad(jax.grad(loss)), "of a pullback": of_a_pullback}[way]
    with pytest.raises(BackendError, match=r"be differentiated only once.*use `jax\.nn\.dot_product_attention`"):
        derivative(1.0)


@pytest.mark.parametrize("is_compiled", [False, True])
def test_gradients_may_be_constants_of_another_gradient(is_compiled: bool) -> None:
    inner = jax.grad(lambda factor: attend(factor * X).sum())

    def outer(x: Any) -> Any:
        return x * inner(jax.lax.stop_gradient(x))

    np.testing.assert_allclose(jax.grad(jax.jit(outer) if is_compiled else outer)(1.0), inner(1.0), rtol=1e-5)


def test_the_backward_pass_does_not_spend_time_on_checking_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[object] = []
    monkeypatch.setattr("cqs.backward.call.warn_of_unfit_lse", lambda *given: checked.append(given))
    jax.grad(lambda x: attend(x).sum())(X).block_until_ready()
    assert not checked


def test_an_old_version_of_jax_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jax, "__version__", "0.7.2")
    with pytest.raises(BackendError, match=r"0\.12 or newer.*0\.7\.2.*cqs-attention\[jax\]"):
        attend()
