"""Functions for masks and scores are tried on some pairs first: they must decide about each pair alone."""

import ast
import threading
import warnings
from bdb import BdbQuit
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BackendError, OptionError
from cqs.functions.calling import as_tensor
from cqs.functions.probing import needed_calling, some_tokens
from cqs.masks import Predicate
from cqs.testing import assert_exact

H, T = 4, 256
X = np.random.default_rng(0).standard_normal((H, T, 16)).astype(np.float32)
PLACES = np.stack(np.divmod(np.arange(T), 16), axis=-1)  # of tokens in a 16 x 16 image


def apart(q: Any, k: Any) -> Any:
    return abs(PLACES[q] - PLACES[k])


@pytest.mark.parametrize(
    "answers",
    [
        lambda q, k: apart(q, k).sum() <= 3,
        lambda q, k: (q >= k) & (apart(q, k).max() <= 8),
        lambda q, k: q - k <= (q - k).mean(),
        lambda q, k: apart(q, k).max() <= 1,
        lambda q, k: np.all([q > k, q - k < 4]),
    ],
    ids=["sum", "max", "mean", "few pairs", "below the diagonal"],
)
def test_a_function_that_mixes_pairs_is_refused(answers: Callable[..., Any]) -> None:
    message = "must answer for each pair of query and key alone, got a function whose answer for query .* and key "
    for how in (
        {"mask": Predicate(lambda b, h, q, k: answers(q, k))},
        {"score_mod": lambda s, b, h, q, k: s + answers(q, k)},
    ):
        for call in (cqs.attention, cqs.plan):
            with pytest.raises(OptionError, match=f"`{next(iter(how))}` {message}"):
                call(X, X, X, **how)


def test_functions_may_change_their_arguments() -> None:
    def later(b: int, h: int, q: Any, k: Any) -> Any:
        q += 40
        return q >= k

    found = cqs.attention(X[:, :60], X, X, mask=Predicate(later))
    assert np.array_equal(found, cqs.attention(X[:, :60], X, X, mask=cqs.masks.Causal(40)))
    found = cqs.attention(X[:, :60], X, X, mask=Predicate(later) & cqs.masks.Causal())
    assert np.array_equal(found, cqs.attention(X[:, :60], X, X, is_causal=True))


@pytest.mark.parametrize("seed", range(5))
def test_rounding_that_depends_on_the_size_of_a_block_is_accepted(seed: int) -> None:
    torch = pytest.importorskip("torch")
    places = 100 * torch.rand(T, 3, generator=torch.Generator().manual_seed(seed))  # `cdist` of a few is more precise
    x = torch.from_numpy(X)
    cqs.plan(x, x, x, score_mod=lambda s, b, h, q, k: s - torch.cdist(places[q[:, 0]], places[k]))


def test_a_sum_over_an_axis_of_its_own_is_right() -> None:
    near = apart(np.arange(T)[:, None], np.arange(T)).sum(-1) <= 3
    found = cqs.attention(X, X, X, mask=Predicate(lambda b, h, q, k: apart(q, k).sum(-1) <= 3))
    assert np.array_equal(found, cqs.attention(X, X, X, mask=near))


def test_looking_for_tokens_in_a_set_is_refused_even_with_torch() -> None:
    pytest.importorskip("torch")  # whose tensors can be looked for, and are never found
    with pytest.raises(OptionError, match=r"unhashable type: .*use &, |, ~, `where` and `isin`".replace("|", r"\|")):
        cqs.attention(X, X, X, mask=Predicate(lambda b, h, q, k: (abs(q - k) < 8) | (k in {0, 100})))


@pytest.mark.parametrize("n", [0, 1, 2, 3, 1000, 10**12])
def test_some_tokens_are_near_and_far(n: int) -> None:
    found = some_tokens(n).tolist()
    assert found == sorted(set(found))
    assert len(found) <= 180
    if n > 0:
        assert {0, n // 2, n - 1} <= set(found)
        assert (found[0], found[-1]) == (0, n - 1)


# Functions written for PyTorch


def dense(score_mod: Callable[..., Any]) -> Any:
    """Apply a function as FlexAttention does: all arguments are tensors."""
    torch = pytest.importorskip("torch")
    x = torch.from_numpy(X)
    q, k, scores = torch.arange(T)[:, None], torch.arange(T), x @ x.mT / 4
    changed = [score_mod(scores[h], torch.tensor(0), torch.tensor(h), q, k) for h in range(H)]
    return torch.softmax(torch.stack(changed), -1) @ x


@pytest.mark.parametrize(
    "make",
    [
        lambda torch: lambda s, b, h, q, k: s + (k - q) * torch.exp2(-((h + 1) * 2.0)),
        lambda torch: lambda s, b, h, q, k: s - 0.05 * (q - k) * ~torch.isin(h, 0),
        lambda torch: lambda s, b, h, q, k: torch.where(h < 2, s, 2 * s),
        lambda torch: lambda s, b, h, q, k: 20 * torch.tanh(s / 20),
    ],
    ids=["exp2", "not", "where", "tanh"],
)
def test_functions_of_tensors_change_scores_of_tensors_arrays_and_files(make: Any, tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    score_mod, x, file = make(torch), torch.from_numpy(X), tmp_path / "x.npy"
    expected = dense(score_mod)
    torch.testing.assert_close(cqs.attention(x, x, x, score_mod=score_mod), expected, atol=1e-5, rtol=1e-5)
    np.save(file, X)
    for given in (X, file):
        found = cqs.attention(given, given, given, workers=3, score_mod=score_mod)
        assert isinstance(found, np.ndarray)
        np.testing.assert_allclose(found, expected.numpy(), atol=1e-5, rtol=1e-5)


def test_heads_are_whole_numbers_where_that_works() -> None:
    torch = pytest.importorskip("torch")
    x, factors = torch.from_numpy(X), torch.tensor([1.0, 0.5, 2.0, 3.0])
    for score_mod, same in (
        (lambda s, b, h, q, k: 2 * s if h in {0, 2} else s, lambda s, b, h, q, k: s * (2 - h % 2)),
        (lambda s, b, h, q, k: s * {0: 1, 1: 2, 2: 3, 3: 4}[h], lambda s, b, h, q, k: s * (1 + h)),
        (lambda s, b, h, q, k: s * factors[h] * 2**-h, lambda s, b, h, q, k: s * factors[h] * 2.0**-h),
    ):
        for given in (x, X):
            found = cqs.attention(given, given, given, score_mod=score_mod)
            np.testing.assert_allclose(np.asarray(found), dense(same).numpy(), atol=1e-5, rtol=1e-5)


def test_results_of_16_bits_are_converted() -> None:
    torch = pytest.importorskip("torch")
    x, table = torch.from_numpy(X), torch.randn(H, T, T).bfloat16()
    found = cqs.attention(x, x, x, score_mod=lambda s, b, h, q, k: table[h, q, k])
    torch.testing.assert_close(found, torch.softmax(table.float(), -1) @ x, atol=1e-5, rtol=1e-5)


def test_a_score_mod_that_would_need_gradients_is_refused() -> None:
    torch = pytest.importorskip("torch")
    x, weights = torch.from_numpy(X), torch.nn.Parameter(torch.ones(H))
    how = {"score_mod": lambda s, b, h, q, k: s * weights[h]}
    with pytest.raises(OptionError, match="`score_mod` must not use what requires gradients, which would be lost"):
        cqs.attention(x, x, x, **how)
    with torch.no_grad():
        found = cqs.attention(x, x, x, **how)
    assert not found.requires_grad
    torch.testing.assert_close(found, cqs.attention(x, x, x), atol=1e-5, rtol=1e-5)


def test_a_function_is_tried_again_if_a_flag_that_it_uses_has_changed() -> None:
    def of(is_relative: bool) -> Any:
        return lambda s, b, h, i, j: s - s.max() if is_relative else s

    x = np.random.default_rng(0).standard_normal((1, 50, 4))
    cqs.attention(x, x, x, score_mod=of(False))
    with pytest.raises(OptionError, match="`score_mod` must answer for each pair of query and key alone"):
        cqs.attention(x, x, x, score_mod=of(True))


def test_threads_that_try_functions_leave_the_filters_of_warnings_as_they_were() -> None:
    pytest.importorskip("torch")
    has_begun, second_has_begun, has_ended = (threading.Event() for _ in range(3))

    def waiting(mine: threading.Event, other: threading.Event) -> Any:
        def function() -> bool:
            mine.set()
            return other.wait(100)

        return needed_calling("mask", function, (), bool)

    before = list(warnings.filters)
    with ThreadPoolExecutor(2) as pool:  # the first to begin is the first to end
        first = pool.submit(waiting, has_begun, second_has_begun)
        assert has_begun.wait(100)
        second = pool.submit(waiting, second_has_begun, has_ended)
        first.result()
        has_ended.set()
        second.result()
    assert warnings.filters == before


def test_a_function_need_not_answer_for_keys_that_a_shorter_text_does_not_have() -> None:
    x, biases = np.stack([X, X]), [np.linspace(0, 1, n, dtype=np.float32) for n in (T, 40)]
    mask, padded = cqs.masks.KeyLengths([T, 40]), np.stack([np.resize(bias, T) for bias in biases])[:, None, None]
    found = cqs.attention(x, x, x, mask=mask, score_mod=lambda s, b, h, q, k: s + biases[b][k])
    cqs.testing.assert_exact(found, x, x, x, mask=mask, bias=padded)


@pytest.mark.parametrize("seed", range(10))
def test_ties_on_the_diagonal_are_not_taken_for_dependence(seed: int) -> None:
    y = np.random.default_rng(seed).standard_normal((T, 64), np.float32)
    y /= np.linalg.norm(y, axis=1, keepdims=True)
    cqs.plan(X, X, X, mask=Predicate(lambda b, h, q, k: y[q[:, 0]] @ y[k].T >= 1))


@pytest.mark.parametrize("kernel", ["numpy", "blockwise", "reference"])
def test_scores_are_a_matrix_that_pairs_can_index(kernel: str) -> None:
    def causal(scores: np.ndarray, b: int, h: int, q_idx: np.ndarray, k_idx: np.ndarray) -> np.ndarray:
        scores[k_idx > q_idx] = -np.inf
        return scores

    x = np.random.default_rng(0).standard_normal((2, 3, 50, 8), dtype=np.float32)
    cqs.testing.assert_exact(cqs.attention(x, x, x, score_mod=causal, kernel=kernel), x, x, x, is_causal=True)


@pytest.mark.parametrize("rest", [", on=ON: s - on * s.max()", ": s - ON * s.max()"], ids=["default", "global"])
def test_a_function_is_tried_again_if_a_default_or_a_global_has_changed(rest: str) -> None:
    def of(on: Any) -> Any:
        return eval(f"lambda s, b, h, i, j{rest}", {"ON": on})

    x = np.random.default_rng(0).standard_normal((1, 50, 4))
    cqs.attention(x, x, x, score_mod=of(np.int64(0)))
    with pytest.raises(OptionError, match="`score_mod` must answer for each pair of query and key alone"):
        cqs.attention(x, x, x, score_mod=of(np.int64(1)))


def test_a_head_that_only_an_inner_function_uses_counts() -> None:
    def sees(b: int, h: int, i: Any, j: Any) -> Any:
        def length() -> int:
            return 10 + 10 * h

        return j < length()

    x = np.random.default_rng(0).standard_normal((4, 50, 4))
    due = cqs.attention(x, x, x, mask=np.arange(50) < 10 + 10 * np.arange(4)[:, None, None])
    np.testing.assert_allclose(cqs.attention(x, x, x, mask=Predicate(sees)), due, atol=1e-12)


def test_a_wrapper_is_checked_again_only_around_another_function(monkeypatch: pytest.MonkeyPatch) -> None:
    def shifted(*inner: Any) -> Predicate:
        return Predicate(lambda b, h, q, k: inner[0](q + 1, k))

    def causal(q: Any, k: Any) -> Any:
        return k <= q

    cqs.plan(X, X, X, mask=shifted(causal))
    with pytest.raises(OptionError, match="each pair"):
        cqs.plan(X, X, X, mask=shifted(lambda q, k: k <= np.asarray(q).max()))
    checked = []
    monkeypatch.setattr("cqs.functions.probing._dependent_pair", lambda *arguments: checked.append(arguments))
    cqs.plan(X, X, X, mask=shifted(causal))
    assert not checked


@pytest.mark.parametrize("old", ["d / 20", "inner(d)", "d / max(table)"])
def test_a_function_is_tried_again_if_a_module_that_it_calls_was_reloaded(old: str) -> None:
    def score_mod(s: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return s - mine.penalty(abs(i - j))

    mine = ModuleType("mine")
    source = f"table = [20]\ndef inner(d): return d / 20\ndef penalty(d): return {old}"
    exec(source, vars(mine))
    cqs.attention(X, X, X, score_mod=score_mod)
    exec(source.replace("d /", "(d - d.max()) /"), vars(mine))
    with pytest.raises(OptionError, match="`score_mod` must answer for each pair of query and key alone"):
        cqs.attention(X, X, X, score_mod=score_mod)


TABLE = np.random.default_rng(1).standard_normal((T, T), np.float32)


def test_answers_with_a_mask_of_their_own_are_refused_before_the_run() -> None:
    table = np.ma.masked_greater(TABLE, 1)
    with pytest.raises(BackendError, match=r"`score_mod` must return an array without a mask .*filled\(-np\.inf\)"):
        cqs.attention(X, X, X, score_mod=lambda s, b, h, i, j: s + table[i, j], on_event=pytest.fail)
    with pytest.raises(BackendError, match=r"`mask` must return an array without a mask .*filled\(False\)"):
        cqs.plan(X, X, X, mask=Predicate(lambda b, h, i, j: table[i, j] > 0))
    out = cqs.attention(X, X, X, score_mod=lambda s, b, h, i, j: s + np.ma.array(TABLE[i, j]))  # nothing is masked
    cqs.testing.assert_exact(out, X, X, X, bias=TABLE)
    out = cqs.attention(X, X, X, score_mod=lambda s, b, h, i, j: (s + table[i, j]).filled(-np.inf))
    cqs.testing.assert_exact(out, X, X, X, mask=TABLE <= 1, bias=TABLE)


@pytest.mark.parametrize("kernel", ["auto", "blockwise"])
@pytest.mark.parametrize(("library", "kind"), [("pandas", "DataFrame"), ("xarray", "DataArray")])
def test_scores_may_come_back_with_labels(library: str, kind: str, kernel: str) -> None:
    labelled = getattr(pytest.importorskip(library), kind)
    out = cqs.attention(X, X, X, score_mod=lambda s, b, h, i, j: s + labelled(TABLE[i, j]), kernel=kernel)
    cqs.testing.assert_exact(out, X, X, X, bias=TABLE)


def test_booleans_of_numpy_for_tensors_are_not_taken_for_scores() -> None:
    pytest.importorskip("torch")
    with pytest.raises(OptionError, match="must return scores, got booleans"):
        cqs.attention(X, X, X, score_mod=lambda s, b, h, i, j: TABLE[i.numpy(), j.numpy()] > 0)


def test_scores_that_come_back_as_python_objects_are_refused() -> None:
    with pytest.raises(OptionError, match=r"must return scores, got Python objects; end with `\.astype"):
        cqs.attention(X, X, X, score_mod=lambda s, b, h, i, j: np.frompyfunc(abs, 1, 1)(s))


@pytest.mark.parametrize("way", ["mask", "score_mod", "gradients"])
def test_to_quit_a_debugger_in_any_trial_ends_the_call(way: str) -> None:
    x, engine = X[:2, :3], LocalEngine(1)

    def n_calls_if_it_quits_in(last: int) -> int:
        """Return how often the function is called; 0 if the call of attention ends well before that."""

        def answer(s: Any, b: int, h: int, i: Any, j: Any) -> Any:
            calls.append(h)
            if len(calls) == last:
                raise BdbQuit
            return s * (h + 1)

        calls: list[int] = []
        try:
            if way == "gradients":
                tensor = pytest.importorskip("torch").tensor(x, requires_grad=True)
                cqs.autograd.attention(tensor, tensor, tensor, score_mod=answer, engine=engine).sum().backward()
            elif way == "mask":
                cqs.attention(x, x, x, mask=Predicate(lambda b, h, i, j: answer(j, b, h, i, j) <= i), engine=engine)
            else:
                cqs.attention(x, x, x, score_mod=answer, engine=engine)
        except BdbQuit:
            return len(calls)
        assert len(calls) < last
        return 0

    counts = [*takewhile(bool, map(n_calls_if_it_quits_in, count(1)))]
    assert counts == [*range(1, max(len(counts), 5) + 1)]


def test_an_array_with_a_buffer_keeps_its_shape_and_dtype_as_a_tensor() -> None:
    torch, jnp = pytest.importorskip("torch"), pytest.importorskip("jax.numpy")
    torch.testing.assert_close(as_tensor(jnp.arange(3)[:, None]), torch.arange(3, dtype=torch.int32)[:, None])


@pytest.mark.parametrize("is_trained", [False, True])
def test_an_inverted_bool_that_is_only_tried_gives_no_warning(is_trained: bool) -> None:
    torch = pytest.importorskip("torch")

    def score_mod(s: Any, b: Any, h: Any, i: Any, j: Any) -> Any:
        return s * ~(h == 0)

    x, attention = torch.tensor(X[:, :9], requires_grad=is_trained), cqs.autograd.attention
    with warnings.catch_warnings(record=True, action="always") as caught:
        out = attention(x, x, x, score_mod=score_mod)
    assert not caught
    torch.testing.assert_close(out, attention(x, x, x, score_mod=lambda s, b, h, i, j: s * (h != 0)))


def test_trials_show_the_warnings_of_numpy_which_kernels_hide() -> None:
    with pytest.warns(RuntimeWarning, match="encountered in log"):
        cqs.attention(*[X[:, :9]] * 3, score_mod=lambda s, b, h, i, j: s - np.log(i - j + 1.0))


@pytest.mark.parametrize("package", ["autograd", "functions", "masks", "oracle", "scores", "verify"])
def test_what_catches_any_error_near_such_functions_first_passes_on_quit(package: str) -> None:
    for path in (Path(cqs.__file__).parent / package).rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ExceptHandler) and node.type and ast.unparse(node.type) == "Exception":
                assert ast.unparse(node.body[0]) == f"pass_on_interrupt({node.name})", f"{path}:{node.lineno}"


def test_annotations_may_name_what_only_type_checkers_import() -> None:
    def doubled(score: Tensor, b: int, h: int, i: Tensor, j: Tensor) -> Tensor:  # noqa: F821
        return 2 * score

    def causal(b: int, h: int, i: torch.Tensor, j: np.Missing) -> Tensor:  # noqa: F821
        return j <= i

    found = cqs.attention(X, X, X, mask=Predicate(partial(causal)), score_mod=doubled, scale=0.5)
    assert_exact(found, X, X, X, is_causal=True, scale=1)
    with pytest.raises(OptionError, match=r"causal\(b: int, h: int, i: torch.Tensor, j: np.Missing\)"):
        cqs.attention(X, X, X, score_mod=causal)
