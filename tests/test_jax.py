"""`cqs.attention` takes JAX arrays, and JAX can trace, differentiate and map over `cqs.jax.attention`."""

import subprocess
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import BackendError, CQSError, DTypeError, OptionError, ShapeError
from cqs.masks import Blocks, Dense, KeyLengths, Predicate, SlidingWindow
from cqs.scores import Relative
from cqs.testing import assert_exact, assert_exact_gradients

jax = pytest.importorskip("jax")
jnp = jax.numpy

T, S, D, E = 70, 90, 16, 24
Arrays = dict[str, Any]


@pytest.fixture(scope="module")
def arrays() -> Arrays:
    """Inputs with 2 batch entries, 4 query heads and 2 key heads."""
    shapes = {
        "q": (2, 4, T, D), "k": (2, 2, S, D), "v": (2, 2, S, E), "bias": (4, T, S), "sinks": (4,), "dout": (2, 4, T, E),
    }  # fmt: skip
    rng = np.random.default_rng(0)  # JAX would compile a generator for each shape
    found = {name: jnp.asarray(rng.standard_normal(shape, dtype=np.float32)) for name, shape in shapes.items()}
    return {**found, "mask": jnp.asarray(rng.random((2, 1, T, S)) < 0.5)}


def plain(q, k, v, *, bias=None, sinks=None, mask=None):
    """Compute attention by its formula in JAX."""
    k, v = (jnp.repeat(x, q.shape[-3] // x.shape[-3], axis=-3) for x in (k, v))
    scores = jnp.einsum("...td,...sd->...ts", q, k) / np.sqrt(q.shape[-1])
    scores = scores if bias is None else scores + bias
    scores = scores if mask is None else jnp.where(mask, scores, -jnp.inf)
    if sinks is not None:
        column = jnp.broadcast_to(sinks[..., None, None], (*scores.shape[:-1], 1))
        scores = jnp.concatenate([scores, column], axis=-1)
    return jax.nn.softmax(scores, axis=-1)[..., : k.shape[-2]] @ v


def near(found, expected) -> None:
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), found, expected)


# Concrete arrays


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"workers": 7},
        {"memory": "4 MiB"},
        {"kernel": "blockwise"},
        {"softcap": 3.0},
        {"mask": SlidingWindow(9, offset=20)},
    ],
    ids=lambda options: ", ".join(options) or "none",
)
def test_arrays_of_jax_are_attended_to(arrays: Arrays, options: dict[str, Any]) -> None:
    q, k, v = (arrays[name] for name in "qkv")
    out, lse = cqs.attention(q, k, v, return_lse=True, **options)
    assert isinstance(out, jax.Array)
    assert isinstance(lse, jax.Array)
    given = {name: x for name, x in options.items() if name in ("mask", "softcap")}
    assert_exact(np.asarray(out), *map(np.asarray, (q, k, v)), **given)


def test_other_arguments_of_jax_are_taken(arrays: Arrays) -> None:
    q, k, v, bias, sinks, mask = (arrays[name] for name in ("q", "k", "v", "bias", "sinks", "mask"))
    out = cqs.attention(q, k, v, bias=bias, sink_logits=sinks, mask=mask)
    near(out, plain(q, k, v, bias=bias, sinks=sinks, mask=mask))
    by_dense = cqs.attention(q, k, v, bias=bias, sink_logits=sinks, mask=Dense(mask))
    np.testing.assert_array_equal(by_dense, out)


def test_bfloat16_of_jax_stays_bfloat16(arrays: Arrays) -> None:
    q, k, v = (arrays[name].astype(jnp.bfloat16) for name in "qkv")
    out = cqs.attention(q, k, v)
    assert out.dtype == jnp.bfloat16
    assert_exact(np.asarray(out), *map(np.asarray, (q, k, v)))


def test_a_score_mod_may_be_a_function_of_jax(arrays: Arrays) -> None:
    q, k, v = (arrays[name] for name in "qkv")
    out = cqs.attention(q, k, v, score_mod=lambda s, b, h, i, j: jnp.tanh(s))
    expected = cqs.attention(q, k, v, score_mod=lambda s, b, h, i, j: np.tanh(s))
    near(out, expected)


def test_results_go_to_arrays_and_files_that_can_be_written(arrays: Arrays, tmp_path) -> None:
    q, k, v = (arrays[name] for name in "qkv")
    out = np.empty((2, 4, T, E), np.float32)
    assert cqs.attention(q, k, v, out=out) is out
    cqs.attention(q, k, v, out=tmp_path / "out.npy")
    np.testing.assert_array_equal(np.load(tmp_path / "out.npy"), out)
    with pytest.raises(OptionError, match="`out` must be writable"):
        cqs.attention(q, k, v, out=jnp.zeros_like(arrays["dout"]))


def test_gradients_and_maps_of_arrays_of_jax(arrays: Arrays) -> None:
    q, k, v, dout = (arrays[name] for name in ("q", "k", "v", "dout"))
    out, lse = cqs.attention(q, k, v, return_lse=True)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse)
    assert all(isinstance(x, jax.Array) for x in gradients)
    assert_exact_gradients([np.asarray(x) for x in gradients], *map(np.asarray, (dout, q, k, v)))
    shares = cqs.attention_map(q, k, lse, rows=5, columns=5)
    assert isinstance(shares, jax.Array)
    near(shares.sum(axis=-1), jnp.ones(shares.shape[:-1]))


def test_a_traced_value_is_sent_to_what_can_be_traced(arrays: Arrays) -> None:
    q, k, v = (arrays[name] for name in "qkv")
    with pytest.raises(BackendError, match=r"`q` must hold numbers, got a value that JAX traces; .*`cqs\.jax\.att"):
        jax.jit(cqs.attention)(q, k, v)


# Traced arrays


def given(arrays: Arrays, *names: str) -> list[Any]:
    return [arrays[name] for name in ("q", "k", "v", *names)]


@pytest.mark.parametrize("workers", [None, 7])
def test_it_can_be_compiled(arrays: Arrays, workers: int | None) -> None:
    run = jax.jit(lambda q, k, v: cqs.jax.attention(q, k, v, workers=workers))
    near(run(*given(arrays)), plain(*given(arrays)))


def test_mask_bias_and_sinks_may_be_traced(arrays: Arrays) -> None:
    @jax.jit
    def run(q, k, v, bias, sinks, mask):
        return cqs.jax.attention(q, k, v, bias=bias, sink_logits=sinks, mask=mask)

    q, k, v, bias, sinks, mask = given(arrays, "bias", "sinks", "mask")
    near(run(q, k, v, bias, sinks, mask), plain(q, k, v, bias=bias, sinks=sinks, mask=mask))


def test_a_mask_that_is_an_array_may_come_beside_another(arrays: Arrays) -> None:
    q, k, v, mask = given(arrays, "mask")
    causal = jnp.tril(jnp.ones((T, S), bool))

    def both(q, mask):
        return cqs.jax.attention(q, k, v, mask=mask, is_causal=True)

    mask = mask.at[..., 0].set(True)  # so that every row sees something
    near(jax.jit(both)(q, mask), plain(q, k, v, mask=mask & causal))

    def each(q, k, v, mask):
        return cqs.jax.attention(q, k, v, mask=mask, is_causal=True)

    near(jax.vmap(each)(q, k, v, mask), plain(q, k, v, mask=mask & causal))


def test_a_traced_array_may_be_part_of_a_mask(arrays: Arrays) -> None:
    q, k, v, mask = given(arrays, "mask")
    far, n = jnp.arange(T)[:, None] - jnp.arange(S) > 30, jnp.array([50, S])[:, None, None, None]

    def attend(q, k, v, mask, n):
        return cqs.jax.attention(q, k, v, mask=~(SlidingWindow(30, offset=0) & mask) & (jnp.arange(S) < n))

    window = ~far & (jnp.arange(S) <= jnp.arange(T)[:, None])
    expected = plain(q, k, v, mask=~(window & mask) & (jnp.arange(S) < n))
    near(jax.jit(attend)(q, k, v, mask, n), expected)
    near(jax.vmap(attend)(q, k, v, mask, n), expected)
    with pytest.raises(BackendError, match=r"`mask` must hold numbers, .* `cqs\.jax\.attention`"):
        jax.jit(lambda mask: cqs.attention(*map(np.asarray, (q, k, v)), mask=SlidingWindow(30) & mask))(mask)


@pytest.mark.parametrize("compiled", [lambda f: f, jax.jit, jax.checkpoint], ids=["plain", "jit", "checkpoint"])
def test_it_can_be_differentiated(arrays: Arrays, compiled: Callable[..., Any]) -> None:
    q, k, v, bias, sinks, mask, dout = given(arrays, "bias", "sinks", "mask", "dout")

    def gradients_of(attend: Callable[..., Any]) -> Any:
        def loss(q, k, v, sinks, bias):
            return (attend(q, k, v, sinks, bias) * dout).sum()

        return jax.grad(compiled(loss), argnums=(0, 1, 2, 3, 4))(q, k, v, sinks, bias)

    found = gradients_of(lambda q, k, v, s, b: cqs.jax.attention(q, k, v, bias=b, sink_logits=s, mask=mask))
    near(found, gradients_of(lambda q, k, v, s, b: plain(q, k, v, bias=b, sinks=s, mask=mask)))


@pytest.mark.lengthy
@pytest.mark.parametrize("lead", [(), (4,), (2, 1)], ids=str)
def test_a_table_of_distances_can_be_learned(arrays: Arrays, lead: tuple[int, ...]) -> None:
    q, k, v, dout = given(arrays, "dout")
    table = jnp.asarray(np.random.default_rng(4).standard_normal((*lead, T + S - 1), dtype=np.float32))
    places = jnp.arange(S) - jnp.arange(T)[:, None] + T - 1

    def own(q, k, v, table):
        return cqs.jax.attention(q, k, v, bias=Relative(table))

    def peer(q, k, v, table):
        return plain(q, k, v, bias=table[..., places])

    near(jax.jit(own)(q, k, v, table), peer(q, k, v, table))
    near(cqs.attention(q, k, v, bias=Relative(table)), peer(q, k, v, table))
    found, expected = (
        jax.grad(lambda *x, attend=attend: (attend(*x) * dout).sum(), argnums=(0, 3))(q, k, v, table)
        for attend in (own, peer)
    )
    near(found, expected)
    if len(lead) < 2:
        near(jax.vmap(own, (0, 0, 0, None))(q, k, v, table), peer(q, k, v, table))


@pytest.mark.parametrize("axes", [(1, T, S), (4, 1, S), (2, 4, T, S), (1, 1)], ids=str)
def test_a_bias_can_be_learned(arrays: Arrays, axes: tuple[int, ...]) -> None:
    q, k, v, dout = given(arrays, "dout")
    bias = jnp.asarray(np.random.default_rng(4).standard_normal(axes, dtype=np.float32))

    def loss(attend, q, bias):
        return (attend(q, k, v, bias=bias) * dout).sum()

    found = jax.grad(partial(loss, cqs.jax.attention), argnums=(0, 1))(q, bias)
    near(found, jax.grad(partial(loss, plain), argnums=(0, 1))(q, bias))
    if len(axes) == 3:  # under vmap, each call has its own gradient of the shared bias
        each = [
            jax.vmap(jax.grad(lambda b, q, k, v, f=f: (f(q, k, v, bias=b) * dout[0]).sum()), (None, 0, 0, 0))
            for f in (cqs.jax.attention, plain)
        ]
        near(each[0](bias, q, k, v), each[1](bias, q, k, v))


def test_gradients_of_narrow_types_are_narrow(arrays: Arrays) -> None:
    q, k, v = (x.astype(jnp.bfloat16) for x in given(arrays))
    found = jax.grad(lambda *x: cqs.jax.attention(*x).astype(jnp.float32).sum(), argnums=(0, 1, 2))(q, k, v)
    assert [x.dtype for x in found] == [jnp.bfloat16] * 3
    dout = np.ones((2, 4, T, E), np.float32).astype(q.dtype)
    assert_exact_gradients([np.asarray(x) for x in found], dout, *map(np.asarray, (q, k, v)))


def test_an_output_that_nobody_needs_has_no_gradient(arrays: Arrays) -> None:
    def loss(q):
        used, unused = (cqs.jax.attention(x, *given(arrays)[1:]) for x in (q, 2 * q))
        return (used + 0 * jax.lax.stop_gradient(unused)).sum()

    near(jax.grad(loss)(arrays["q"]), jax.grad(lambda q: plain(q, *given(arrays)[1:]).sum())(arrays["q"]))


def test_it_can_be_mapped_over(arrays: Arrays) -> None:
    q, k, v, bias, sinks, mask = given(arrays, "bias", "sinks", "mask")

    def one(q, k, v, mask):
        return cqs.jax.attention(q, k, v, mask=mask, bias=bias, sink_logits=sinks)

    near(jax.vmap(one)(q, k, v, mask), plain(q, k, v, bias=bias, sinks=sinks, mask=mask))
    shared = jax.vmap(lambda q: cqs.jax.attention(q, k[0], v[0]))
    near(shared(q), plain(q, *(jnp.broadcast_to(x[:1], x.shape) for x in (k, v))))


def test_gradients_can_be_mapped_over_and_maps_differentiated(arrays: Arrays) -> None:
    q, k, v, sinks = given(arrays, "sinks")

    def gradients(attend: Callable[..., Any]) -> Any:
        one = jax.grad(lambda q, k, v, s: attend(q, k, v, s).sum(), argnums=(0, 1, 2, 3))
        each = jax.vmap(one, in_axes=(0, None, 0, None))(q, k[0], v, sinks)
        mapped = jax.vmap(attend, in_axes=(0, None, 0, None))
        return each, jax.grad(lambda k: mapped(q, k, v, sinks).sum())(k[0])

    found = jax.jit(lambda: gradients(lambda q, k, v, s: cqs.jax.attention(q, k, v, sink_logits=s)))()
    near(found, gradients(lambda q, k, v, s: plain(q, k, v, sinks=s)))


def test_masks_of_batch_entries_can_be_mapped_over(arrays: Arrays) -> None:
    mask = KeyLengths(np.array([50, S]))
    inputs = [jnp.stack([x, 0.5 * x]) for x in given(arrays)]
    found = jax.vmap(lambda q, k, v: cqs.jax.attention(q, k, v, mask=mask))(*inputs)
    sees = (jnp.arange(S) < jnp.array([50, S])[:, None])[:, None, None]
    near(found, plain(*inputs, mask=sees))


def test_functions_of_batch_entries_can_be_mapped_over(arrays: Arrays) -> None:
    q, k, v = given(arrays)
    mask = Predicate(lambda b, h, i, j: (j <= i + 20) if b == 0 else (j > i))
    alone = [cqs.jax.attention(*(x[n] for x in (q, k, v)), mask=mask) for n in range(2)]
    near(jax.vmap(lambda q, k, v: cqs.jax.attention(q, k, v, mask=mask))(q, k, v), jnp.stack(alone))


def test_arrays_of_numpy_are_as_they_were_when_it_was_traced(arrays: Arrays) -> None:
    mask, bias = np.array(arrays["mask"]), np.array(arrays["bias"])
    q, k, v = given(arrays)
    run = jax.jit(lambda q: cqs.jax.attention(q, k, v, mask=mask, bias=bias, sink_logits=np.zeros(4, np.float32)))
    before = run(q)
    mask[:], bias[:] = True, 0
    np.testing.assert_array_equal(run(q), before)


def test_calls_that_are_not_compiled_do_not_compile_again(arrays: Arrays) -> None:
    q, k, v = given(arrays)
    compiled: list[str] = []

    def note(event: str, seconds: float, **_: Any) -> None:
        compiled.extend([event] * ("backend_compile" in event))

    jax.monitoring.register_event_duration_secs_listener(note)
    for _ in range(3):
        n_before = len(compiled)
        options = {"mask": SlidingWindow(31) & arrays["mask"], "scale": jnp.float32(0.5)}
        jax.grad(lambda q, options=options: cqs.jax.attention(q, k, v, **options).sum())(q)
    assert len(compiled) == n_before > 0


def test_it_is_called_layer_after_layer(arrays: Arrays) -> None:
    x, weights = arrays["k"], 0.2 * jax.random.normal(jax.random.key(1), (3, D, D))

    def loss(attend: Callable[..., Any]) -> Any:
        return jax.jit(jax.grad(lambda x: jax.lax.scan(lambda x, w: (attend(x @ w, x, x), None), x, weights)[0].sum()))

    near(loss(lambda q, k, v: cqs.jax.attention(q, k, v, workers=3))(x), loss(plain)(x))


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"workers": 0}, OptionError, "`workers` must be a whole number of at least 1"),
        ({"memory": 1000}, CQSError, "`memory` must be at least"),
        ({"mask": np.ones((3, S), bool)}, ShapeError, "mask"),
        ({"mask": "a"}, CQSError, "mask"),
        ({"mask": (True, False)}, OptionError, "`mask` must be a mask from"),
        ({"bias": "bias"}, OptionError, "`bias` must be an array"),
        ({"bias": np.zeros((T, S), bool)}, DTypeError, "`bias` must be numbers to add"),
        ({"bias": np.zeros((T, S), int)}, DTypeError, "`bias` must have one of the types"),
        ({"sink_logits": np.zeros(4, int)}, DTypeError, "`sink_logits` must have one of the types"),
        ({"is_causal": True, "mask": SlidingWindow(3)}, OptionError, "`mask` must be left out"),
        ({"causal": True}, OptionError, "option of `cqs.jax.attention`, got True; it is called `is_causal` here"),
    ],
)
def test_options_are_refused_when_it_is_traced(
    arrays: Arrays, options: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        jax.jit(lambda q, k, v: cqs.jax.attention(q, k, v, **options))(*given(arrays))


def test_what_is_no_array_of_jax_is_refused_without_jax() -> None:
    program = """if 1:
        import sys
        import numpy as np, cqs
        try:
            cqs.jax.attention(*np.ones((3, 1, 4, 8), np.float32))
        except cqs.errors.BackendError as error:
            print(error, "jax" in sys.modules)
    """
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert said.startswith("`q` must be an array of JAX, got ndarray")
    assert said.split()[-1] == "False"  # JAX was not imported, so the message is the same if it is missing


def test_numbers_that_are_traced_are_refused(arrays: Arrays) -> None:
    q, k, v = given(arrays)
    with pytest.raises(OptionError, match=r"`scale` must be a number that is known, .*multiply q by it"):
        jax.jit(lambda scale: cqs.jax.attention(q, k, v, scale=scale))(0.5)
    with pytest.raises(OptionError, match=r"`lengths\[0\]` must be numbers that are known, .* but no list of them"):
        jax.jit(lambda n: cqs.jax.attention(q, k, v, mask=KeyLengths([n, S])))(50)
    with pytest.raises(BackendError, match="`mask` must hold numbers, got a value that JAX traces; call `cqs"):
        jax.jit(lambda seen: cqs.attention(q, k, v, mask=Blocks(seen, 40)))(jnp.ones((2, 2), bool))


def test_arrays_are_refused_when_it_is_traced(arrays: Arrays) -> None:
    q, k, v, bias, mask = given(arrays, "bias", "mask")
    attend = cqs.jax.attention
    with pytest.raises(BackendError, match="`k` must be an array of JAX"):
        attend(q, np.asarray(k), v)
    with pytest.raises(ShapeError, match="`k` must have the width of `q`"):
        attend(q, k[..., :3], v)
    with pytest.raises(DTypeError, match="`v` must have the data type of `q`"):
        attend(q, k, v.astype(jnp.float16))
    with pytest.raises(ShapeError, match="`mask` must broadcast to"):
        attend(q, k, v, mask=mask[:, :, :3])
    with pytest.raises(DTypeError, match="`mask` must be of type bool"):
        attend(q, k, v, mask=mask.astype(int))
    stopped = jax.grad(lambda b: attend(q, k, v, bias=jax.lax.stop_gradient(b)).sum())(bias)
    assert not stopped.any()


def test_a_predicate_must_not_change_after_it_is_traced(arrays: Arrays) -> None:
    k, v, is_near = arrays["k"], arrays["v"], lambda width: abs(np.arange(T)[:, None] - np.arange(S)) < width

    def layers(q: Any, keeps_width: bool) -> Any:
        total = 0
        for width in (2, 9):
            late = lambda b, h, i, j: jnp.abs(i - j) < width  # noqa: B023, E731
            kept = lambda b, h, i, j, width=width: jnp.abs(i - j) < width  # noqa: E731
            total += cqs.jax.attention(q, k, v, mask=Predicate(kept if keeps_width else late) & arrays["mask"][:1, :1])
        return total

    expected = sum(cqs.attention(arrays["q"], k, v, mask=is_near(n) & arrays["mask"][:1, :1]) for n in (2, 9))
    np.testing.assert_allclose(jax.jit(partial(layers, keeps_width=True))(arrays["q"]), expected, atol=1e-5)
    with pytest.raises(Exception, match=r"`mask` must not change after it is traced.*`width=width`"):
        jax.jit(partial(layers, keeps_width=False))(arrays["q"]).block_until_ready()
