"""Functions that are written for JAX see few shapes, since it compiles each operation for each of them."""

from tracemalloc import get_traced_memory
from typing import Any

import numpy as np
import pytest
from allocations import traced
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.errors import ShapeError
from cqs.functions.few_shapes import in_few_shapes
from cqs.masks import Documents, Predicate
from cqs.testing import assert_exact


@given(n=st.integers(0, 600), m=st.integers(0, 1500))
def test_padding_gives_the_answers_of_the_block_though_a_function_changes_its_arguments(n: int, m: int) -> None:
    def function(scores: np.ndarray, b: int, h: int, i: np.ndarray, j: np.ndarray) -> np.ndarray:
        assert not scores.size or all(size.bit_count() <= 2 for size in scores.shape)
        i += b
        j += h
        scores += i * j
        return scores

    scores, i, j = np.arange(n * m).reshape(n, m), np.arange(n)[:, None], np.arange(m)
    expected = scores + (i + 1) * (j + 2)
    np.testing.assert_array_equal(in_few_shapes(function, (scores, 1, 2, i, j)), expected)


@pytest.mark.lengthy
@pytest.mark.parametrize("is_mask", [False, True])
def test_documents_of_new_lengths_bring_few_new_shapes(is_mask: bool) -> None:
    jnp, shapes, rng = pytest.importorskip("jax.numpy"), set(), np.random.default_rng(0)
    q, k, v = rng.standard_normal((3, 1, 3000, 4), dtype=np.float32)

    def options_of(xp: Any, texts: Documents) -> dict[str, Any]:
        def is_seen(b: int, h: int, i: Any, j: Any) -> Any:
            shapes.add((xp, i.shape, j.shape))
            return xp.asarray((i + j) % 3 > 0)

        if is_mask:
            return {"mask": texts & Predicate(is_seen)}
        return {"mask": texts, "score_mod": lambda s, *pair: s + is_seen(*pair)}

    for _ in range(8):
        texts = Documents(rng.multinomial(3000, [0.1] * 10), is_causal=True)
        out, _ = (cqs.attention(q, k, v, **options_of(xp, texts)) for xp in (jnp, np))
    of_jax, of_numpy = (sum(shape[0] is xp for shape in shapes) for xp in (jnp, np))
    assert of_jax < of_numpy / 3
    assert_exact(out, q, k, v, **options_of(np, texts))


def test_answers_may_broadcast_for_a_mask_and_are_checked_for_scores() -> None:
    jnp, qkv = pytest.importorskip("jax.numpy"), np.random.default_rng(0).standard_normal((3, 2, 70, 4))
    for rule in lambda i, j: j % 2 == 0, lambda i, j: i > 3:
        mask = Predicate(lambda b, h, i, j, rule=rule: jnp.asarray(rule(i, j)))
        assert_exact(cqs.attention(*qkv, mask=mask), *qkv, mask=rule(*np.indices((70, 70))))
    with pytest.raises(ShapeError, match="score_mod"):
        cqs.attention(*qkv, score_mod=lambda s, b, h, i, j: None if h else jnp.asarray(s))
    with pytest.raises(ShapeError, match="mask"):
        cqs.attention(*qkv, mask=Predicate(lambda b, h, i, j: jnp.ones(500 if h else len(j), bool)))


@pytest.mark.parametrize("n", [193, 258, 315])
def test_padding_stays_within_a_budget(n: int) -> None:
    jnp, x, memory = pytest.importorskip("jax.numpy"), np.ones((1, n, 8), np.float32), 3 << 20
    options = {"memory": memory, "score_mod": lambda s, b, h, i, j: jnp.asarray(s) + (i - j) * 0.01}
    cqs.attention(x, x, x, **options)  # JAX compiles
    with traced():
        cqs.attention(x, x, x, **options)
        assert get_traced_memory()[1] <= memory
