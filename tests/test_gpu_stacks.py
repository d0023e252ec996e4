"""On a GPU, every pass computes many heads in a block, and hashes dropout there. The fake and real GPUs run these."""

from collections.abc import Iterator
from contextlib import contextmanager
from math import prod
from types import ModuleType
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from budgets import plans
from fake_cupy import Machine
from test_arrays_on_gpus import on_gpu  # noqa: F401
from test_attention_on_gpu import cupy  # noqa: F401
from test_blockwise_stacks import OPTIONS, K, Q, V, shapes_of_blocks

import cqs
from cqs.autograd.mask_copies import downloaded
from cqs.kernels.recomputed_weights import Blocks
from cqs.masks import Causal, Dense, Documents, KeyLengths, Random, SlidingWindow
from cqs.masks.random_pairs import RandomOfCalls, _hashed
from cqs.scores import numbers_of, with_numbers
from cqs.testing import assert_exact, assert_exact_gradients

# ruff: noqa: F811  # fixtures
DOUT = np.random.default_rng(1).standard_normal(Q.shape, np.float32)
CASES = {name: options for name, options in OPTIONS.items() if "score_mod" not in options} | {
    "dropout": {"mask": Random(0.8, 1) & Causal()},
    "dropped": {"mask": KeyLengths([40, 0, 17]) & ~Random(0.8, 1), "bias": OPTIONS["bias"]["bias"][0]},
}


@pytest.fixture(params=["fake", pytest.param("gpu", marks=pytest.mark.gpu)])
def upload(request: pytest.FixtureRequest) -> Any:
    """A function that turns a NumPy array into a tensor on a GPU, fake or real."""
    if request.param == "fake":
        return request.getfixturevalue("on_gpu").of
    torch = pytest.importorskip("torch")
    if not torch.cuda.is_available():
        pytest.skip("there is no GPU")
    return lambda array: torch.from_numpy(array).cuda()


@contextmanager
def heads_of_blocks() -> Iterator[list[int]]:
    """Yield a list that has the number of heads of each block of a second pass in the end."""
    counts, weights = list[int](), Blocks.weights

    def noted(self: Blocks, scores: Any, *others: Any) -> Any:
        counts.append(prod(scores.shape[:-2]))
        return weights(self, scores, *others)

    with patch.object(Blocks, "weights", noted):
        yield counts


def moved(options: dict[str, Any], upload: Any) -> dict[str, Any]:
    """Return the options with their bias on the GPU, and ask for its gradient."""
    if not isinstance(numbers := numbers_of(options.get("bias")), np.ndarray):
        return options
    return options | {"bias": with_numbers(options["bias"], upload(numbers)), "return_dbias": True}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("workers", [None, 3])
def test_gradients_of_tensors_have_all_heads_in_a_block(upload: Any, name: str, workers: int | None) -> None:
    arrays = DOUT, Q, K, V, *cqs.attention(Q, K, V, return_lse=True, **CASES[name])
    with heads_of_blocks() as counts:
        gradients = cqs.attention_backward(*map(upload, arrays), workers=workers, **moved(CASES[name], upload))
    assert set(counts) == {12}
    assert_exact_gradients([x.cpu().numpy() for x in gradients], *arrays[:4], **CASES[name])


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("n_heads", [1, 2, 8])
@pytest.mark.lengthy_in_part
def test_stacks_may_have_some_of_the_heads(cupy: ModuleType, name: str, n_heads: int) -> None:
    arrays = DOUT, Q, K, V, *cqs.attention(Q, K, V, return_lse=True, **CASES[name])
    options = moved(CASES[name], cupy.asarray)
    with patch("cqs.second_pass.gpu_grains._NUMBERS", [1 << 19]), heads_of_blocks() as counts:  # noqa: SIM117
        with patch("cqs.second_pass.gpu_grains.numbers_of_a_head", return_value=(1 << 19) // n_heads):
            gradients = cqs.attention_backward(*map(cupy.asarray, arrays), workers=1, **options)
            options.pop("return_dbias", None)
            weights = cqs.attention_map(*map(cupy.asarray, (Q, K, arrays[-1])), workers=1, **options)
    assert max(counts) == n_heads
    assert_exact_gradients([x.get() for x in gradients], *arrays[:4], **CASES[name])
    assert_exact(weights.get(), Q, K, np.broadcast_to(np.eye(40, dtype=np.float32), (3, 2, 40, 40)), **CASES[name])


def test_functions_get_the_heads_of_a_stack(upload: Any) -> None:
    options, factors = OPTIONS["function"], 1 + np.arange(12, dtype=np.float32).reshape(3, 4, 1, 1) / 4
    arrays = DOUT, Q, K, V, *cqs.attention(Q, K, V, return_lse=True, **options)
    dq, dk, dv = (x.cpu().numpy() for x in cqs.attention_backward(*map(upload, arrays), **options))
    assert_exact_gradients((dq / factors, dk, dv), DOUT, Q * factors, K, V, mask=options["mask"])


def test_differentiated_functions_get_small_blocks(upload: Any) -> None:
    x = upload(np.ones((8, 512, 4), np.float32))
    with heads_of_blocks() as counts:
        cqs.attention_backward(x, x, x, x, x, x[..., 0], score_mod=lambda s, b, h, i, j: s.tanh())
    assert max(counts) == 2


@pytest.mark.parametrize("library", ["numpy", "torch", "array_api_strict"])
@pytest.mark.parametrize("probability", [1e-3, 0.5, 0.9])
@pytest.mark.parametrize("is_complement", [False, True])
def test_every_library_hashes_the_same_pairs(library: str, probability: float, is_complement: bool) -> None:
    mask, rng = Random(probability, 0, is_complement), np.random.default_rng(0)
    pairs = rng.integers(2**32, size=(3, 1, 1), dtype=np.uint32), rng.integers(2**40, size=(99, 1)), np.arange(200)
    hidden = mask.hidden_on(pytest.importorskip(library), None, *pairs)
    np.testing.assert_array_equal(np.from_dlpack(hidden), ~mask.visible_from(*pairs))


@pytest.mark.parametrize("seeds", [(4,), (4, 5, 6)], ids=["same", "different"])
def test_calls_in_a_batch_drop_what_they_drop_alone(upload: Any, seeds: tuple[int, ...]) -> None:
    mask, (dout, q, k, v) = RandomOfCalls(0.8, n_axes=1, seeds=seeds) & Causal(), map(upload, (DOUT, Q, K, V))
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
    results = [x.cpu().numpy() for x in (out, *cqs.attention_backward(dout, q, k, v, out, lse, mask=mask))]
    for n, (of_call, *gradients) in enumerate(zip(*results, strict=True)):
        alone = Random(0.8, seeds[n % len(seeds)]) & Causal()
        assert_exact(of_call, Q[n], K[n], V[n], mask=alone)
        assert_exact_gradients(gradients, DOUT[n], Q[n], K[n], V[n], mask=alone)


def test_the_host_hashes_few_pairs_of_long_heads(upload: Any) -> None:
    q, k = np.random.default_rng(0).standard_normal((2, 4, 600, 8), np.float32)
    x, y, mask = upload(q), upload(k[:1]), Random(0.9) & SlidingWindow(50)
    with (
        patch("cqs.masks.random_pairs._hashed", wraps=_hashed) as hashing,
        shapes_of_blocks() as shapes,
        heads_of_blocks() as counts,
    ):
        out, lse = cqs.attention(x, y, y, mask=mask, return_lse=True)
        gradients = cqs.attention_backward(x, x, y, y, out, lse, mask=mask)
    assert counts == [shape[0] for shape in shapes] == [4, 4]
    assert sum(call.args[0].size for call in hashing.call_args_list) < 600 * 600  # plans look at some
    assert_exact(out, x, y, y, mask=mask)
    assert_exact_gradients(gradients, x, x, y, y, mask=mask)


def test_many_documents_are_cut_into_groups_of_queries(upload: Any) -> None:
    x, mask = np.random.default_rng(0).standard_normal((2, 33_000, 32), np.float32), Documents([100] * 330)
    arrays = x, x, x[:1], x[:1], *cqs.attention(x, x[:1], x[:1], mask=mask, return_lse=True)
    with plans() as chosen:
        gradients = cqs.attention_backward(*map(upload, arrays), mask=mask)
    assert chosen[-1].local is not None
    assert chosen[-1].grain.stack == 2
    found = [gradient.cpu().numpy() for gradient in gradients]
    apart = [y.reshape(-1, 330, 100, 32).swapaxes(0, 1)[::41] for y in (*found, *arrays[:4])]
    assert_exact_gradients(apart[:3], *apart[3:])


def test_an_infinite_value_does_not_reach_rows_that_drop_it(upload: Any) -> None:
    v, options = V.copy(), CASES["dropout"]
    v[1, 1, 7] = np.inf
    out = cqs.attention(*map(upload, (Q, K, v)), workers=3, **options).cpu().numpy()
    np.testing.assert_array_equal(np.isfinite(out), np.isfinite(cqs.attention(Q, K, v, **options)))


def test_padded_caches_share_blocks(upload: Any) -> None:
    k = upload(np.random.default_rng(0).standard_normal((3, 2, 3000, 8), np.float32))
    q, mask = upload(Q[..., :1, :]), ~KeyLengths([0, 700, 2999])
    with shapes_of_blocks() as shapes:
        out = cqs.attention(q, k, k, mask=mask)
    assert shapes == [(3, 4, 1, 3000)]
    assert_exact(out, q, k, k, mask=mask)


def test_the_padding_of_long_caches_is_skipped(upload: Any) -> None:
    k = upload(np.ones((2, 1, 20_000, 4), np.float32))
    with shapes_of_blocks() as shapes:
        cqs.attention(k[..., :1, :], k, k, mask=KeyLengths([20_000, 7]))
    assert sum(map(prod, shapes)) == 20_007


@pytest.mark.parametrize("mib", [4, 12, 40])
@pytest.mark.parametrize("mask", [None, Random(0.9) & Causal()], ids=["plain", "dropout"])
@pytest.mark.lengthy_in_part
def test_stacks_stay_within_a_budget(machine: Machine, mask: Any, mib: int) -> None:
    import cupy

    q, k, lse = (cupy.asarray(np.ones(shape, np.float32)) for shape in ((16, 256, 16), (2, 256, 16), (16, 256)))
    pool = cupy.get_default_memory_pool()
    pool.set_limit(pool.used_bytes() + (mib << 20))
    cqs.attention_backward(q, q, k, k, q, lse, mask=mask, memory=mib << 20)
    cqs.attention_backward(q, q, k, k, q, lse, mask=mask)  # within the free memory
    cqs.attention_map(q, k, lse + 9, rows=8, columns=8, mask=mask, memory=mib << 20)


def test_layers_share_the_download_of_a_mask() -> None:
    torch = pytest.importorskip("torch")
    mask = torch.ones(5, 5, dtype=torch.bool)
    with patch.object(torch.Tensor, "cpu", torch.Tensor.clone):
        first = downloaded(mask)
        assert downloaded(mask) is first
        mask.numpy()[0] = False
        assert downloaded(mask).equal(mask)
    assert first.all()


def test_expanded_padding_becomes_a_rule() -> None:
    padding = np.arange(9) < np.array([4, 7])[:, None, None, None]
    assert Dense(np.broadcast_to(padding, (2, 3, 9, 9))).bind((2,), 3, 9, 9) == KeyLengths([4, 7]).bind((2,), 3, 9, 9)


def test_the_backend_leaves_training_to_torch(upload: Any) -> None:
    tensors = [upload(x).requires_grad_() for x in (Q, K, V)]
    with patch("cqs.autograd.call.import_cupy"):
        cqs.autograd.attention(*tensors, backend="cupy").backward(upload(DOUT))
    assert_exact_gradients([x.grad.cpu().numpy() for x in tensors], DOUT, Q, K, V)


@pytest.mark.parametrize(("mib", "is_larger"), [(16, False), (64, True)])
def test_few_heads_get_the_blocks_that_a_budget_has_room_for(machine: Machine, mib: int, is_larger: bool) -> None:
    import cupy

    x = np.random.default_rng(0).standard_normal((1, 2048, 8), np.float32)
    there, options, events = [cupy.asarray(x)] * 3, {"kernel": "blockwise", "memory": mib << 20}, list[Any]()
    assert (cqs.plan(*there, **options).grain.block_bytes > 2 << 20) == is_larger
    out = cqs.attention(*there, **options, on_event=events.append)  # whose allocator enforces the budget
    assert not any(isinstance(event, cqs.events.TaskRetried) for event in events)
    assert_exact(out.get(), x, x, x)
