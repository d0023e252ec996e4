"""A rule that is given to a model of transformers acts as the equal tensor does, and makes no array."""

import copy
import pickle
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.huggingface import as_attention_mask
from cqs.masks import Causal, Documents, KeyLists, Predicate, PrefixLM, Ranges, Sinks, SlidingWindow

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.27")

from test_architectures import KINDS, distance, example_of, output  # noqa: E402
from test_huggingface import MODELS, by, model_of, near, registered  # noqa: E402, F401

pytestmark = pytest.mark.filterwarnings("default")  # warnings of transformers are not errors

B, H, T = 2, 4, 20
IDS = torch.arange(3, 3 + B * T).view(B, T)
b, h, i, j = np.ix_(range(B), range(H), range(T), range(T))
OWN_START = np.repeat([0, 8, 14], [8, 6, 6])  # a prompt, and two answers
SHARED_PROMPT = (Sinks(8) | Ranges(OWN_START, T)) & Causal()
SEEN_WITH_PROMPT = ((j < 8) | (j >= OWN_START[i])) & (j <= i)
MASKS = {
    "shared prompt": (SHARED_PROMPT, SEEN_WITH_PROMPT),
    "of each text": (Documents([[T], [5, T - 5]]), (b == 0) | ((i < 5) == (j < 5))),
    "of each head": (Ranges((i - h)[0, ..., 0], T), j >= i - h),
    "lists": (KeyLists(np.arange(T)[:, None] // [1, 2]), (j == i) | (j == i // 2)),
    "function": (Predicate(lambda b, h, i, j: (i - j) % (2 + b + h) == 0), (i - j) % (2 + b + h) == 0),
    "one row": (np.arange(T)[None] % 3 == 0, (j % 3 == 0) & (i >= 0)),
}


def numbers(seen: np.ndarray, dtype: Any = torch.float32) -> Any:
    return torch.zeros(seen.shape, dtype=dtype).masked_fill(torch.tensor(~seen), torch.finfo(dtype).min)


def logits_and_gradients(model: Any, implementation: str, mask: Any) -> list[Any]:
    model.zero_grad()
    result = by(model, implementation, IDS, attention_mask=mask, labels=IDS, use_cache=False)
    result.loss.backward()
    return [result.logits, model.get_input_embeddings().weight.grad.clone()]


def without_numbers(mask: Any) -> Any:
    mask.cqs_new = lambda: pytest.fail("an array was made")
    return mask


@pytest.mark.parametrize("implementation", ["cqs", "sdpa", "eager"])
@pytest.mark.parametrize("name", MASKS)
def test_a_rule_acts_as_its_numbers_in_any_implementation(name: str, implementation: str) -> None:
    model, (rule, seen) = model_of("llama"), MASKS[name]
    found = logits_and_gradients(model, implementation, as_attention_mask(rule, seen.shape))
    near(found, logits_and_gradients(model, "eager", numbers(seen)))


@pytest.mark.parametrize("has_checkpoints", [False, True])
@pytest.mark.parametrize("kind", MODELS)
def test_layers_get_the_rule_and_no_array(kind: str, has_checkpoints: bool) -> None:
    model = model_of(kind)
    expected = logits_and_gradients(model, "eager", numbers(SEEN_WITH_PROMPT))
    if has_checkpoints:
        model.train().activation_checkpointing_enable()
    near(logits_and_gradients(model, "cqs", without_numbers(as_attention_mask(SHARED_PROMPT, (B, 1, T, T)))), expected)


def test_each_type_of_layer_may_have_its_own_rule() -> None:
    model, rules = model_of("gemma2"), {"full_attention": Causal(), "sliding_attention": SlidingWindow(8)}
    masks = {kind: without_numbers(as_attention_mask(rule, (B, 1, T, T))) for kind, rule in rules.items()}
    near(by(model, "cqs", IDS, attention_mask=masks).logits, by(model, "eager", IDS).logits)


def test_keys_of_a_cache_count() -> None:
    model = model_of("llama")
    cache = by(model, "cqs", IDS[:, :15]).past_key_values
    mask = without_numbers(as_attention_mask(Causal(15), (B, 1, 5, T)))
    found = model(IDS[:, 15:], attention_mask=mask, cache=cache).logits
    near(found, by(model, "eager", IDS).logits[:, 15:])
    with pytest.raises(ShapeError, match=r"a column for each of the 25 keys.*count cached keys"):
        by(model, "cqs", IDS[:, 15:], attention_mask=as_attention_mask(Causal(), (B, 1, 5, 5)), cache=cache)


def test_a_mask_of_a_million_tokens_takes_no_memory() -> None:
    mask = as_attention_mask(PrefixLM(7), (8, 1, 10**6, 10**6), dtype=torch.bfloat16)
    assert mask.to("meta").detach()[:, :, :, : 10**6].cqs_mask == PrefixLM(7)
    expected = numbers(((j < 7) | (j <= i))[..., 5:9, 3:10], torch.bfloat16).expand(8, -1, -1, -1)
    assert torch.equal(mask[..., 5:9, 3:10], expected)


@pytest.mark.parametrize("name", MASKS)
def test_a_part_of_the_tensor_has_that_part_of_the_rule(name: str) -> None:
    rule, seen = MASKS[name]
    part = as_attention_mask(rule, seen.shape)[..., 3:, :11][..., 2:, 1:]
    assert torch.equal(part.cqs_mask, torch.tensor(seen[..., 5:, 1:11]))
    assert torch.equal(part, numbers(seen[..., 5:, 1:11]))


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))], ids=["copy", "pickle"])
def test_a_copy_has_the_numbers(duplicate: Any) -> None:
    assert torch.equal(duplicate(as_attention_mask(SHARED_PROMPT, (1, 1, T, T))), numbers(SEEN_WITH_PROMPT))


@pytest.mark.parametrize("is_made_inside", [False, True])
def test_torch_func_differentiates_under_the_rule(is_made_inside: bool) -> None:
    model, outside = model_of("llama"), as_attention_mask(SHARED_PROMPT, (B, 1, T, T))
    model.set_attn_implementation("cqs")

    def loss(embeddings: Any, mask: Any = None) -> Any:
        if mask is None:
            mask = as_attention_mask(SHARED_PROMPT, (B, 1, T, T)) if is_made_inside else outside
        return model(inputs_embeds=embeddings, attention_mask=mask, labels=IDS).loss

    x = torch.randn(B, T, 64)
    near(torch.func.grad(loss)(x), torch.func.grad(loss)(x, numbers(SEEN_WITH_PROMPT)))


def test_a_trace_does_not_keep_the_mask_of_its_example(record: Any) -> None:
    with pytest.raises(OptionError, match="`mask` must not be converted in a trace"):
        record(lambda ids: as_attention_mask(Documents.from_segments(ids), (B, 1, T, T)) + 0, IDS // 5)


@pytest.mark.parametrize(
    ("rule", "lead"), [(Predicate(lambda b, h, i, j: j <= i + b), (1, 1)), (Causal(), (3, 1)), (Causal(), (B, 3))]
)
def test_a_mask_for_other_texts_or_heads_is_refused(rule: Any, lead: tuple[int, int]) -> None:
    with pytest.raises(ShapeError, match="`attention_mask` must be made for the 2 texts and 4 heads"):
        by(model_of("llama"), "cqs", IDS, attention_mask=as_attention_mask(rule, (*lead, T, T)))


@pytest.mark.parametrize(
    ("name", "mask"),
    [("mask", Causal()), ("rule", Causal()), ("mask", SEEN_WITH_PROMPT), ("blocks", SimpleNamespace(mask_mod=None))],
)
def test_a_rule_under_another_name_is_not_ignored(name: str, mask: Any) -> None:
    with pytest.raises(OptionError, match=rf"`{name}` must be left out.*as_attention_mask\({name}, "):
        by(model_of("llama"), "cqs", IDS, **{name: mask})


@pytest.mark.parametrize(
    ("changed", "error", "message"),
    [
        ({"mask": "causal"}, OptionError, "`mask` must be a mask from `cqs.masks`"),
        ({"mask": Ranges(0, np.arange(T + 1))}, ShapeError, "must broadcast"),
        ({"mask": MASKS["function"][0]}, ShapeError, "`shape` must have the heads of the model"),
        ({"shape": IDS.shape}, ShapeError, r"`shape` must be four positive.*\(B, 1, T, T\)"),
        ({"shape": (B, 1, T, 2.5)}, ShapeError, "`shape` must be four positive"),
        ({"shape": (B, 0, T, T)}, ShapeError, "`shape` must be four positive"),
        ({"shape": T}, ShapeError, "`shape` must be four positive"),
        ({"dtype": torch.bool}, DTypeError, "`dtype` must be a floating-point dtype"),
    ],
)
def test_bad_arguments_are_refused(changed: dict[str, Any], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        as_attention_mask(**{"mask": Causal(), "shape": (B, 1, T, T)} | changed)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_any_model_that_takes_the_numbers_takes_the_rule(kind: str) -> None:
    model, given, _ = example_of(kind)
    if "input_ids" not in given:
        pytest.skip("it reads no text")
    n_texts, n = given["input_ids"].shape
    seen = np.broadcast_to(np.tri(n, dtype=bool) | (np.arange(n) < 5), (n_texts, 1, n, n))
    try:
        expected = output(model, given | {"attention_mask": numbers(seen)}, "cqs")
    except Exception as error:
        pytest.skip(f"it takes no mask with four axes: {error!r:.90}")
    found = output(model, given | {"attention_mask": as_attention_mask(PrefixLM(5), seen.shape)}, "cqs")
    assert distance(found, expected, {}) <= 1e-3
