"""`cqs.jax.attention` with arrays that are divided among devices, and with functions and traces that change."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

import cqs

jax = pytest.importorskip("jax")

_SHARDED = """
import os
flags = os.environ.get("XLA_FLAGS", "") + " --xla_force_host_platform_device_count=2"
os.environ |= {"XLA_FLAGS": flags, "NPROC": "16", "JAX_PLATFORMS": "cpu"}
import jax, jax.numpy as jnp, numpy as np
from jax.sharding import PartitionSpec as P
import cqs.jax

mesh = jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))
q, keys = jax.random.normal(jax.random.key(0), (2, 2, 4, 64, 16))
k, head = keys[:1], jnp.eye(16) + 0.1


def loss(q, k, head):
    return jnp.square(cqs.jax.attention(q, *[jnp.broadcast_to(k, q.shape)] * 2) @ head).sum()


def sharded(q, k, head):
    return jax.lax.psum(loss(q, k, head), "x")


expected = jax.grad(loss, argnums=(0, 1, 2))(q, k, head)
specs = P("x"), P(), P()
whole = jax.shard_map(sharded, mesh=mesh, in_specs=specs, out_specs=P())
inside = jax.shard_map(jax.grad(loss, argnums=(0, 1, 2)), mesh=mesh, in_specs=specs, out_specs=specs)
for found in (jax.jit(jax.grad(whole, argnums=(0, 1, 2)))(q, k, head), jax.jit(inside)(q, k, head)):
    for x, y in zip(found, expected, strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-4)

near = cqs.masks.Predicate(lambda b, h, i, j: jnp.abs(i - j) < 5)
expected = cqs.attention(q, q, q, mask=cqs.masks.SlidingWindow(4, 4))
spread = jax.device_put(q, jax.NamedSharding(mesh, P("x")))
with jax.set_mesh(mesh):  # on which JAX makes all new arrays
    banded = jax.shard_map(lambda x: cqs.jax.attention(x, x, x, mask=near), in_specs=P("x"), out_specs=P("x"))
    np.testing.assert_allclose(jax.jit(banded)(spread), expected, atol=1e-5)
    documents = jnp.arange(64) // 10
    same = cqs.masks.Predicate(lambda b, h, i, j: documents[i] == documents[j])
    with np.testing.assert_raises_regex(cqs.errors.OptionError, "`mask` must be a function that computes on one"):
        jax.jit(lambda x: cqs.jax.attention(x, x, x, mask=same))(spread)

x = jnp.asarray(np.array(q[:, :, :8]))  # not committed to a device
whole, lse = cqs.attention(x, x, x, sink_logits=(sinks := jnp.ones(4)), return_lse=True)
dsinks, halves = cqs.backward.sink_logits_backward(x, whole, lse, sinks), (x[..., :4, :], x[..., 4:, :])
with jax.set_mesh(mesh):
    a = cqs.Partial(*cqs.attention(x, halves[0], halves[0], sink_logits=sinks, return_lse=True))
    b = cqs.Partial(*cqs.attention(x, halves[1], halves[1], return_lse=True))
    np.testing.assert_allclose(cqs.merge(a, b).out, whole, atol=1e-5)
    np.testing.assert_allclose(cqs.backward.sink_logits_backward(x, whole, lse, sinks), dsinks, atol=1e-5)

results = jax.value_and_grad(loss)(x, x[:1], head), cqs.jax.attention(x, x, x)
for kind in (jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit):
    with jax.set_mesh(jax.make_mesh((2,), ("x",), axis_types=(kind,))):  # without `shard_map` and `jit`
        y = jax.device_put(x, P("x"))
        found = jax.value_and_grad(loss)(y, x[:1], head), cqs.jax.attention(x, x, x)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a + 0, b, rtol=1e-4, atol=1e-4), found, results)
with jax.set_mesh(mesh), np.testing.assert_raises_regex(cqs.errors.OptionError, "a function that computes on one"):
    cqs.jax.attention(x, x, x, mask=same)

with jax.default_device(second := jax.devices()[1]):
    free = jnp.ones((1, 4, 4))
for y in (free, jax.device_put(free, second)):
    out = cqs.attention(y, y, y)
    assert (out.devices(), out.committed) == ({second}, y.committed)
print("equal")
"""


@pytest.mark.lengthy
def test_arrays_may_be_divided_among_devices() -> None:
    run = subprocess.run([sys.executable, "-c", _SHARDED], capture_output=True, text=True, timeout=300, check=False)
    assert run.stdout == "equal\n", run.stderr[-2000:]


def test_a_predicate_must_not_change_before_the_backward_pass() -> None:
    x, widths = jax.random.normal(jax.random.key(0), (1, 20, 4)), [2]
    mask = cqs.masks.Predicate(lambda b, h, i, j: abs(i - j) < widths[0])
    out, backward = jax.vjp(lambda q: cqs.jax.attention(q, x, x, mask=mask), x)
    out.block_until_ready()
    widths[0] = 9
    with pytest.raises(Exception, match="`mask` must not change after it is traced"):
        backward(out)[0].block_until_ready()


def test_slopes_may_be_an_array_from_outside_of_the_traced_function() -> None:
    x, slopes = jax.random.normal(jax.random.key(0), (2, 20, 4)), jax.numpy.array([0.5, 0.25])
    found = jax.jit(lambda x: cqs.jax.attention(x, x, x, bias=cqs.scores.ALiBi(slopes)))(x)
    assert (found == cqs.attention(x, x, x, bias=cqs.scores.ALiBi([0.5, 0.25]))).all()


@pytest.mark.parametrize("name", ["bias", "sink_logits"])
def test_a_traced_function_may_be_differentiated_for_other_arguments_in_between(name: str) -> None:
    x = jax.random.normal(jax.random.key(0), (2, 20, 4))
    learned = x[0] @ x[1].T if name == "bias" else x[:, 0, 0]

    def loss(x, learned):
        return cqs.jax.attention(x, x, x, **{name: learned}).sum()

    expected, traced = jax.grad(loss, argnums=1)(x, learned), jax.jit(loss)
    for argnums in ((0, 1), 0):
        jax.grad(traced, argnums)(x, learned)
    _, found = jax.grad(jax.checkpoint(traced), argnums=(0, 1))(x, learned)
    assert expected.any()
    assert (found == expected).all()


@pytest.mark.parametrize("name", ["q", "k", "bias", "sink_logits", "mask"])
def test_a_ref_is_refused_with_how_to_read_it(name: str) -> None:
    x = jax.numpy.ones((2, 4, 4))
    given = {"q": x, "k": x, "v": x, "bias": x, "sink_logits": x[:, 0, 0], "mask": x > 0}
    given[name] = jax.new_ref(given[name])
    for attend in (cqs.attention, cqs.jax.attention, jax.jit(cqs.jax.attention)):
        with pytest.raises(cqs.errors.BackendError, match=rf"got a `Ref` of JAX; read it, as in `{name}\[\.\.\.\]`"):
            attend(**given)


def test_arrays_may_be_wrapped_like_parameters_of_flax() -> None:
    def loss(x, bias, sinks, wrap):
        return cqs.jax.attention(x, wrap(x), x, bias=wrap(bias), sink_logits=wrap(sinks), mask=wrap(bias > 0)).sum()

    x = jax.random.normal(jax.random.key(0), (2, 20, 4))
    found, expected = (
        jax.grad(loss, argnums=(0, 1, 2))(x, x[0] @ x[1].T, x[:, 0, 0], wrap)
        for wrap in (lambda x: SimpleNamespace(__jax_array__=lambda: x), lambda x: x)
    )
    assert all((a == b).all() for a, b in zip(found, expected, strict=True))
