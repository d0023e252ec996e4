"""Masks and functions that Python, NumPy or pandas would silently take for others are read as meant, or refused."""

import json
import pickle
from functools import partial, reduce, wraps
from operator import or_
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import CQSError, OptionError
from cqs.functions.used_values import uses_compiled
from cqs.masks import Blocks, Causal, Dense, Documents, KeyLengths, KeyLists, Predicate, Random, Ranges, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact

QKV = np.random.default_rng(0).standard_normal((3, 2, 3, 40, 8), np.float32)
ENTRIES, HEADS, QUERIES, KEYS = np.ogrid[:2, :3, :40, :40]
SPARSE = SimpleNamespace(shape=(40, 40), dtype=np.dtype(bool), toarray=None)


def test_the_sum_of_a_tensor_and_tokens_may_be_compared_with_tokens() -> None:
    offsets, differs = pytest.importorskip("torch").tensor([0, 3]), KEYS != 3 * ENTRIES + QUERIES
    out = cqs.attention(*QKV, mask=Predicate(lambda b, h, i, j: j != offsets[b] + i))
    assert_exact(out, *QKV, mask=differs)
    out = cqs.attention(*QKV, score_mod=lambda score, b, h, i, j: score - 5.0 * (j != offsets[b] + i))
    assert_exact(out, *QKV, bias=np.float32(-5) * differs)
    with pytest.raises(OptionError, match="must use either NumPy or PyTorch"):
        cqs.attention(*QKV, mask=Predicate(lambda b, h, i, j: j.astype(int) != offsets[b] + i))


@pytest.mark.parametrize("head", [1, 2])
def test_a_function_may_use_tensors_only_in_a_later_head(head: int) -> None:
    halves = pytest.importorskip("torch").arange(40) // 2
    out = cqs.attention(*QKV, mask=Predicate(lambda b, h, i, j: j != halves[i] if h == head else j <= i))
    assert_exact(out, *QKV, mask=np.where(head == HEADS, KEYS != QUERIES // 2, KEYS <= QUERIES))


@pytest.mark.filterwarnings("ignore:__array_wrap__")
def test_harmless_uses_of_tensors_do_not_give_tensors_to_a_table_of_numpy() -> None:
    torch, halves = pytest.importorskip("torch"), np.arange(40) // 2
    places = torch.arange(40)
    near = Predicate(lambda b, h, i, j: ((places[i] - j).abs() < 3) & torch.as_tensor(halves[i] != j))
    assert_exact(cqs.attention(*QKV, mask=near), *QKV, mask=(abs(QUERIES - KEYS) < 3) & (KEYS != QUERIES // 2))
    by_head = Predicate(lambda b, h, i, j: (j >= 0) & (halves[i] != j) if h < 2 else j == places[i])
    assert_exact(
        cqs.attention(*QKV, mask=by_head), *QKV, mask=np.where(HEADS < 2, KEYS != QUERIES // 2, KEYS == QUERIES)
    )


@pytest.mark.filterwarnings("ignore:__array_wrap__")
@pytest.mark.parametrize("n_queries", [1, 40])
@pytest.mark.parametrize(
    "kind", ["array first", "tensor first", "array of tensors", "last head", "middle head", "of a tuple", "floats"]
)
def test_a_table_of_numpy_is_not_compared_with_one_of_pytorch(kind: str, n_queries: int) -> None:
    array, (q, k, v) = np.arange(40) // 8, QKV
    tensor = pytest.importorskip("torch").tensor(array)
    floats = tensor.float()[None]
    rule = {
        "array first": lambda b, h, i, j: (array[j] != tensor[i]) & (j >= 0),
        "tensor first": lambda b, h, i, j: (tensor[i] != array[j]) & (j >= 0),
        "array of tensors": lambda b, h, i, j: (np.where(tensor[i] + i > 5, 1, 0) != tensor[j]) & (j >= 0),
        "of a tuple": lambda b, h, i, j: (array[j] != tensor[i][None].max(0).values) & (j >= 0),
        "last head": lambda b, h, i, j: (h < 2 or array[j] != tensor[i]) & (j >= 0),
        "middle head": lambda b, h, i, j: (h != 1 or array[j] != tensor[i]) & (j >= 0),
        "floats": lambda b, h, i, j: (array[j] != floats[0, i] + 1) & (j >= 0),
    }[kind]
    for options in ({"mask": Predicate(rule)}, {"score_mod": lambda score, *place: score * rule(*place)}):
        with pytest.raises(OptionError, match="must use either NumPy or PyTorch"):
            cqs.attention(q[..., :n_queries, :], k, v, **options)


@pytest.mark.filterwarnings("default")
def test_compiled_functions_are_recognised_so_that_they_are_not_compiled_again() -> None:
    torch = pytest.importorskip("torch")
    plain = (lambda x: x), torch.nn.Linear(1, 1)
    for is_compiled in (False, True):
        function, module = (torch.compile(x, backend="eager") if is_compiled else x for x in plain)
        users = function, partial(function, 1), lambda x, f=function: f(x), torch.nn.Sequential(module).forward
        holders = function, [function], {"f": function}, SimpleNamespace(f=function)
        users += tuple(_Holder(x).rule for x in holders)
        assert list(map(uses_compiled, users)) == [is_compiled] * 8


class _Holder:
    def __init__(self, held: Any) -> None:
        self._modules = [held, self]  # a name that PyTorch uses for a dict

    def rule(self, b: Any, h: Any, i: Any, j: Any) -> Any:
        return self._modules[0](i, j)


@pytest.mark.filterwarnings("default")
@pytest.mark.lengthy
def test_a_compiled_function_in_an_object_lasts_for_a_prefill_and_a_step() -> None:
    torch = pytest.importorskip("torch")
    ids, (q, k, v) = torch.arange(40) // 8, torch.from_numpy(QKV)
    holder = _Holder(torch.compile(lambda i, j: ids[i] == ids[j], backend="eager", fullgraph=True))
    for T, S in ((39, 39), (1, 40)):
        inputs = q[..., :T, :], k[..., :S, :], v[..., :S, :]
        out = cqs.attention(*inputs, mask=Predicate(holder.rule), kernel="numpy")
        assert_exact(out, *inputs, mask=ids[:T, None] == ids[:S])


def test_tensors_that_a_function_keeps_stay_plain() -> None:
    torch, kept = pytest.importorskip("torch"), []
    cqs.attention(*QKV, mask=Predicate(lambda b, h, i, j: kept.append(torch.ones(1)) or j <= i))
    assert {type(x) for x in kept} == {torch.Tensor}


def test_a_wrapper_counts_by_its_own_parameters() -> None:
    def causal(i: Any, j: Any) -> Any:
        return j <= i

    adapted = Predicate(wraps(causal)(lambda b, h, i, j: causal(i, j)))
    assert_exact(cqs.attention(*QKV, mask=adapted), *QKV, is_causal=True)
    with pytest.raises(OptionError, match=r"got causal\(i"):
        Predicate(wraps(causal)(lambda *tokens: causal(*tokens)))


def test_a_data_frame_is_not_taken_for_the_names_of_its_columns() -> None:
    pd, xr, lengths = pytest.importorskip("pandas"), pytest.importorskip("xarray"), [[20, 20], [10, 30]]
    for kind in (Documents, KeyLengths, Causal):
        assert kind(pd.DataFrame(lengths)) == kind(xr.DataArray(lengths)) == kind(lengths)
    with pytest.raises(OptionError, match="must be numbers, one for each head"):
        ALiBi(pd.DataFrame([[0.5, 0.25]]))


@pytest.mark.parametrize(
    ("base", "arguments"),
    [(Ranges, (0, np.arange(40))), (Dense, (KEYS <= QUERIES,)), (KeyLengths, ([40, 30],)), (Random, (1.0,))],
)
def test_a_visible_that_the_base_class_would_ignore_is_refused(base: type, arguments: tuple[Any, ...]) -> None:
    class Even(base):
        def visible(self, q_idx: Any, k_idx: Any) -> Any:
            return (q_idx - k_idx) % 2 == 0

    with pytest.raises(OptionError, match="must not override only `visible`, got Even"):
        cqs.attention(*QKV, mask=Even(*arguments) & Causal())


def test_a_chain_of_a_thousand_masks_can_be_pickled() -> None:
    parts = [Causal(-n) for n in range(1000)]
    for chain in (reduce(or_, parts), reduce(lambda rest, part: part | rest, parts[::-1])):
        assert list(pickle.loads(pickle.dumps(chain)).parts()) == parts


def test_an_empty_batch_may_have_further_axes() -> None:
    x, numbers = np.ones((0, 3, 2, 40, 8)), np.zeros((0, 3), int)
    for mask in (np.ones((3, 3, 1, 1, 40), bool)[:0], Causal(numbers), KeyLengths(numbers) & Causal(numbers)):
        assert cqs.attention(x, x, x, mask=mask, bias=ALiBi.standard(2, numbers)).shape == x.shape


def test_errors_say_what_to_write_for_the_habits_of_other_libraries() -> None:
    column, torch = pytest.importorskip("pandas").Series(range(40)), pytest.importorskip("torch")
    remedies: dict[str, Any] = {
        "`stack` them if each is for one head": {"bias": [np.ones((40, 40)), np.ones((1, 40))]},
        "as `KeyLists`": {"mask": torch.eye(40).bool().to_sparse()},
        "for its query heads": {"mask": cqs.masks.Blocks(np.ones((2, 4, 4), bool), 10)},
        "column.to_numpy": {"mask": Predicate(lambda b, h, i, j: column[i] == column[j])},
    }
    for remedy, options in remedies.items():
        with pytest.raises(cqs.CQSError, match=remedy):
            cqs.attention(*QKV, **options)
    with pytest.raises(cqs.CQSError, match=r"ids\[b, i\] == ids\[b, j\]"):
        Documents.from_segments([[0, 1, 0]])
    with pytest.raises(cqs.CQSError, match="if entries share `q`, repeat it"):
        cqs.attention(QKV[0, 0], *QKV[1:])


def test_a_plan_whose_mask_lacks_a_field_is_refused() -> None:
    mask = cqs.masks.Causal(3) | cqs.masks.Sinks(2)
    values = json.loads(cqs.plan(*[(1, 20, 4)] * 3, mask=mask).to_json())
    del values["problem"]["mask"]["left"]["offset"]
    with pytest.raises(OptionError, match="all fields of `Causal`, got no `offset`"):
        cqs.Plan.from_json(json.dumps(values))


@pytest.mark.parametrize(("part", "name"), [("setting", "memory"), ("grain", "block_bytes")])
def test_no_other_field_of_a_plan_gets_its_default(part: str, name: str) -> None:
    values = json.loads(cqs.plan(*[(1, 20, 4)] * 3, memory="64 MiB").to_json())
    del values[part][name]
    with pytest.raises(OptionError, match=name):
        cqs.Plan.from_json(json.dumps(values))


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (partial(SlidingWindow, (3, 3)), "in an image use `Neighborhood`, and for a window of each head `Ranges`"),
        (partial(cqs.attention, *QKV, kernel_size=7), "mask=cqs.masks.Neighborhood"),
        (partial(Blocks, np.ones((4, 2), int), 10), "given the numbers of chosen blocks, set these to True"),
        (partial(cqs.attention, *QKV, mask=SPARSE), "their numbers as `KeyLists`"),
        (partial(KeyLists, SPARSE), "give the columns of each row's entries"),
        (partial(cqs.attention, *QKV, bias=QKV[0, ..., 0]), r"for each key is `x\[\.\.\., None, :\]`"),
        (partial(cqs.attention, *QKV, bias=[ALiBi.standard(4), np.ones((1, 40))]), "into one more column of k"),
        (partial(cqs.attention, *QKV, mask=Documents([10, 30, 40])), r"give `np.diff\(ends, prepend=0\)`"),
        (partial(cqs.attention, *QKV, mask=KeyLists(np.ones((2, 90), int))), "of an `edge_index`, put the sources"),
        (partial(cqs.attention, *QKV.swapaxes(-3, -2), mask=cqs.masks.Neighborhood((5, 8), 3)), r"them: `q\.swapaxes"),
    ],
)
def test_other_forms_of_a_sparse_pattern_are_refused_with_the_one_to_use(call: Any, advice: str) -> None:
    with pytest.raises(CQSError, match=advice):
        call()
