"""Masks of arrays that PyTorch or JAX traces: one program serves all their numbers."""

import io
import pickle
import shutil
from collections.abc import Iterator
from operator import iand, ior
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import ShapeError
from cqs.masks import (
    Blocks,
    Causal,
    Dense,
    Documents,
    KeyLengths,
    KeyLists,
    Neighborhood,
    Not,
    PrefixLM,
    Random,
    Ranges,
    Sinks,
    SlidingWindow,
)

pytestmark = pytest.mark.lengthy

N = 16
RNG = np.random.default_rng(0)
X = RNG.standard_normal((3, 2, N, 4), np.float32)
NUMBERS = RNG.integers(0, N, (2, 3, N), np.int32)  # two sets, each with a number for every token
MASKS: dict[str, Any] = {
    "lengths": lambda n: KeyLengths(n[:, 0]) & Causal(),
    "lengths beside known ones": lambda n: KeyLengths([9, 16, 4], query_lengths=n[:, 1]),
    "offsets": lambda n: Causal(n[:, 2] - 8),
    "single numbers": lambda n: SlidingWindow(n[0, 0], offset=n[0, 1] - 8) | Sinks(n[1, 0] // 4) & PrefixLM(n[2, 0]),
    "documents": lambda n: Documents(n[:, :4] // 4, is_causal=True, window=2),
    "as many documents as tokens": lambda n: Documents(n[0] // 8),
    "segments": lambda n: Documents.from_segments((n > 11).cumsum(-1), is_causal=True),
    "seed": lambda n: Random(0.5, seed=n[0, 0]),
    "lists": lambda n: KeyLists(n.swapaxes(0, 1)),
    "ranges": lambda n: Not(Ranges(3, n[:, None])),
    "blocks and an array": lambda n: Blocks(n[0].reshape(4, 4) > 5, (4, 5)) & (n[:1] > 2),
    "arrays on both sides": lambda n: (n[:1] > 12) | (n[1:2] > 3) & SlidingWindow(3) | (n[2:] > 13),
    "in place": lambda n: ior(iand(Causal(), n[:1] > 4), n[1:2] > 12),
}
each_mask = pytest.mark.parametrize("made", MASKS.values(), ids=MASKS)


@pytest.fixture
def torch() -> Iterator[Any]:
    torch = pytest.importorskip("torch")
    yield torch
    torch.compiler.reset()


def expected(mask: Any) -> tuple[Any, Any]:
    """Return the output for X as q, k and v, and the gradient of X if that of the output is X, too."""
    out, lse = cqs.attention(X, X, X, mask=mask, return_lse=True)
    return out, sum(cqs.attention_backward(X, X, X, X, out, lse, mask=mask))


def assert_like_plain_calls(torch: Any, program: Any, made: Any) -> None:
    for numbers in NUMBERS:
        out = program(x := torch.tensor(X, requires_grad=True), torch.tensor(numbers))
        np.testing.assert_allclose([out.detach(), *torch.autograd.grad(out, x, x)], expected(made(numbers)), atol=1e-5)


def layer_of(torch: Any, made: Any) -> Any:
    class Layer(torch.nn.Module):
        def forward(self, x: Any, numbers: Any) -> Any:
            return attention(x, x, x, mask=made(numbers))

    attention = cqs.autograd.attention
    return Layer()


@each_mask
def test_jax_needs_one_program_and_maps_over_the_numbers(made: Any) -> None:
    jax = pytest.importorskip("jax")

    def both(numbers: Any) -> Any:
        out, pull_back = jax.vjp(lambda x: cqs.jax.attention(x, x, x, mask=made(numbers)), jax.numpy.asarray(X))
        return out, *pull_back(X)

    program, mapped = jax.jit(both).lower(NUMBERS[0]).compile(), jax.jit(jax.vmap(both))(NUMBERS)
    for n, numbers in enumerate(NUMBERS):
        np.testing.assert_allclose([program(numbers), [x[n] for x in mapped]], [expected(made(numbers))] * 2, atol=1e-5)


@each_mask
def test_pytorch_compiles_one_graph(torch: Any, made: Any) -> None:
    program = torch.compile(layer_of(torch, made), fullgraph=True, backend="aot_eager")
    with torch._dynamo.config.patch(error_on_recompile=True):
        assert_like_plain_calls(torch, program, made)


@each_mask
@pytest.mark.parametrize("strict", [False, True])
def test_a_saved_model_takes_other_numbers(torch: Any, made: Any, strict: bool) -> None:
    example, file = (torch.tensor(X), torch.tensor(NUMBERS[0])), io.BytesIO()
    torch.export.save(torch.export.export(layer_of(torch, made), example, strict=strict), file)
    assert_like_plain_calls(torch, torch.export.load(file).module(), made)


@each_mask
def test_the_numbers_are_no_constants_of_a_trace(torch: Any, made: Any, record: Any) -> None:
    assert_like_plain_calls(torch, record(layer_of(torch, made), torch.tensor(X), torch.tensor(NUMBERS[0])), made)


@each_mask
def test_a_mask_that_leaves_its_graph_works_like_any_other(torch: Any, made: Any) -> None:
    compiled = torch.compile(made, backend="eager")
    assert_like_plain_calls(torch, layer_of(torch, compiled), made)
    masks = compiled(torch.tensor(NUMBERS[0])), made(NUMBERS[0])
    assert len({(x.lead, x.is_shared, str(x.bind((3,), 2, N, N))) for x in masks}) == 1


@pytest.mark.parametrize(
    "known", [Blocks(np.eye(4, dtype=bool), 4), Ranges(0, np.arange(N)), Dense(np.tri(N, dtype=bool))], ids=type
)
def test_a_tensor_may_be_combined_with_a_mask_of_known_arrays(torch: Any, known: Any) -> None:
    def made(n: Any) -> Any:
        return (n[1:2] > 13) | known & (n[:1] > 2)

    assert_like_plain_calls(torch, torch.compile(layer_of(torch, made), backend="aot_eager"), made)


@pytest.mark.parametrize("n_tensors", [8, 9])
def test_more_tensors_than_an_operator_takes_break_the_graph(torch: Any, n_tensors: int) -> None:
    def made(n: Any) -> Any:
        mask = Sinks(1)
        for i in range(n_tensors):
            mask = mask | SlidingWindow(0, offset=n[:, i])
        return mask

    program = torch.compile(layer_of(torch, made), backend="aot_eager", fullgraph=n_tensors == 8)
    assert_like_plain_calls(torch, program, made)


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.lengthy)])
def test_tensors_of_a_mask_may_change_before_the_backward_pass(torch: Any, backend: str) -> None:
    if backend == "inductor" and shutil.which("g++") is None:
        pytest.skip("needs a C++ compiler")

    @torch.compile(backend=backend, fullgraph=True)
    def step(x: Any, position: Any, seen: Any) -> Any:
        mask = Causal(position) & seen.expand(N, N)
        position += 3
        out = attention(x, x, x, mask=mask)
        seen.fill_(True)
        return out

    @torch.compile(backend=backend, fullgraph=True)
    def step_of_pytorch(x: Any, seen: Any) -> Any:
        out = sdpa(x, x, x, seen.clone())
        seen.fill_(True)
        return out

    attention, sdpa = cqs.autograd.attention, cqs.autograd.scaled_dot_product_attention
    assert_like_plain_calls(torch, lambda x, n: step_of_pytorch(x, n[:1] > 5), lambda n: n[:1] > 5)
    assert_like_plain_calls(
        torch, lambda x, n: step(x, n[:, 0] - 8, n[0] > 5), lambda n: Causal(n[:, 0] - 8) & (n[:1] > 5)
    )


@pytest.mark.filterwarnings("ignore:torch.as_tensor results")
def test_a_trace_takes_lists_and_numbers_of_numpy_beside_a_tensor(torch: Any, jit_trace: Any) -> None:
    def made(n: Any) -> Any:
        texts = Documents([n.shape[1] // 2] * 2, is_causal=True, window=n[0, 0])
        return texts & KeyLengths(n[:, 0], np.array([4, 9, 16])) | SlidingWindow(np.int64(1), offset=n[0, 1])

    program = jit_trace(layer_of(torch, made), (torch.tensor(X), torch.tensor(NUMBERS[0])))
    assert_like_plain_calls(torch, program, made)


def test_a_mask_that_has_left_its_graph_has_fields_and_counts_by_its_edges(torch: Any) -> None:
    mask = pickle.loads(pickle.dumps(torch.compile(lambda n: Causal(n + 1), backend="eager")(torch.tensor(-1))))
    assert (mask.offset, mask.count(range(10**6), range(10**6))) == (0, 10**6 * (10**6 + 1) // 2)


def test_an_exported_offset_follows_the_lengths(torch: Any) -> None:
    layer, x = layer_of(torch, lambda past: Causal(past.shape[0] - N)), torch.tensor(X)
    program = torch.export.export(layer, (x, torch.ones(9)), dynamic_shapes=(None, [torch.export.Dim("S")])).module()
    np.testing.assert_allclose(program(x, torch.ones(20)), expected(Causal(4))[0], atol=1e-6)


@pytest.mark.parametrize("strict", [False, True])
def test_exported_lists_follow_the_lengths(torch: Any, strict: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def made(grid: Any) -> Any:
        n_rows, n_columns = grid.shape
        return Neighborhood(grid.shape, 2) & Documents([n_columns, N - n_columns]) | Causal([-n_rows, 0, -N])

    monkeypatch.setattr("cqs.graphs._torch", None)  # as in a new process
    layer, x, sizes = layer_of(torch, made), torch.tensor(X), (None, [torch.export.Dim.DYNAMIC] * 2)
    program = torch.export.export(layer, (x, torch.ones(8, 2)), dynamic_shapes=sizes, strict=strict).module()
    np.testing.assert_allclose(program(x, torch.ones(4, 4)), expected(made(np.ones((4, 4))))[0], atol=1e-6)


def test_a_model_whose_first_call_is_compiled_is_compiled_once(torch: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.graphs._torch", None)  # as in a new process
    test_pytorch_compiles_one_graph(torch, lambda _: None)


def test_wrong_numbers_are_refused_when_the_graph_runs(torch: Any) -> None:
    program = torch.compile(layer_of(torch, Documents), backend="aot_eager", fullgraph=True)
    program(torch.tensor(X), torch.tensor([9, 7]))
    with pytest.raises(ShapeError, match="`lengths` must come to at most 16 queries"):
        program(torch.tensor(X), torch.tensor([9, 8]))


@pytest.mark.parametrize("is_trained", [False, True])
def test_sdpa_takes_a_mask_of_fixed_sizes_beside_open_ones_and_copies_it_to_train(torch: Any, is_trained: bool) -> None:
    sdpa, graphs = cqs.autograd.scaled_dot_product_attention, []

    def layer(x: Any, seen: Any) -> Any:
        return sdpa(x, x, x, seen.expand(2, 3, -1, -1))

    program = torch.compile(layer, backend=lambda g, _: graphs.append(g.code) or g, dynamic=True, fullgraph=True)
    given = torch.randn(2, 3, 10, 8, requires_grad=is_trained), torch.ones(10, 10).tril().bool()
    assert torch.equal(program(*given), layer(*given))
    assert ("copy_of" in graphs[0]) == is_trained
