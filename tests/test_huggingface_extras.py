"""Tensors that layers of transformers pass beside the mask: selected keys, sinks, and the bounds of packed texts."""

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError, ShapeError
from cqs.huggingface.masks import mask_of

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.4")

from test_architectures import KINDS, UNGROUPED, distance, example_of, inputs_of, model_of, output, small  # noqa: E402

pytestmark = pytest.mark.filterwarnings("default")  # warnings of transformers are not errors

B, H, T, S = 2, 4, 7, 12
CAUSAL = torch.arange(S) <= torch.arange(S - T, S)[:, None]


def attend(*arguments: Any, has_vocabulary: bool = True, **extras: Any) -> Any:
    cqs.huggingface.register()
    layer = torch.nn.Module()
    layer.indexer = None  # as in layers that use the selection of an earlier one
    layer.config = SimpleNamespace(vocab_size=100) if has_vocabulary else SimpleNamespace()
    return transformers.AttentionInterface()["cqs"](layer, *arguments, **extras)[0].transpose(1, 2)


def random(*shapes: tuple[int, ...]) -> list[Any]:
    torch.manual_seed(0)
    return [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes]


def causal_mask(kind: str) -> Any:
    if kind == "rule":
        function = transformers.masking_utils.causal_mask_function
        return mask_of(batch_size=B, q_length=T, kv_length=S, q_offset=S - T, mask_function=function)
    return CAUSAL if kind == "booleans" else CAUSAL.double().log()


def assert_same_with_gradients(found: Any, expected: Any, inputs: list[Any]) -> None:
    dout = torch.randn_like(expected)
    torch.testing.assert_close(*((x, *torch.autograd.grad(x, inputs, dout)) for x in (found, expected)))


@pytest.mark.parametrize("kind", ["rule", "booleans", "numbers"])
def test_a_query_sees_the_keys_that_are_selected_and_not_masked(kind: str) -> None:
    q, k, v = inputs = random((B, H, T, 8), (B, H, S, 8), (B, H, S, 8))
    indices = torch.randint(-1, S + 1, (B, T, 6), dtype=torch.int32)  # with repetitions, and -1 and S for none
    indices[0, 0], indices[1, 0] = -1, S - 1  # these see no key
    seen = CAUSAL & (indices[..., None] == torch.arange(S)).any(-2)[:, None]
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, seen)
    assert_same_with_gradients(attend(q, k, v, causal_mask(kind), indices=indices), expected, inputs)


@pytest.mark.parametrize("trained", [slice(None), slice(3, None)], ids=["all", "only the sinks"])
def test_each_query_may_have_a_sink_of_its_own(trained: slice) -> None:
    arrays = random((B, H, T, 8), (B, H, S, 8), (B, H, S, 8), (B, H, T, 1))
    q, k, v, sinks = (x if n in range(4)[trained] else x.detach() for n, x in enumerate(arrays))
    seen = CAUSAL & (torch.arange(T) > 0)[:, None]  # the first query has only its sink
    scores = torch.cat([(q @ k.mT / 8**0.5).masked_fill(~seen, -torch.inf), sinks], dim=-1)
    expected = scores.softmax(-1)[..., :-1] @ v
    assert_same_with_gradients(attend(q, k, v, seen, sinks=sinks), expected, arrays[trained])


@pytest.mark.parametrize(
    ("name", "x"),
    [("indices", torch.arange(B)), ("indices", torch.zeros(B, T, 3)), ("sinks", torch.zeros(H))],
    ids=["numbers of texts", "no whole numbers", "sinks of heads"],
)
def test_a_known_name_with_another_form_is_refused(name: str, x: Any) -> None:
    q, k, v = random((B, H, T, 8), (B, H, S, 8), (B, H, S, 8))
    with pytest.raises(OptionError, match=f"`{name}` must be left out, since it may change attention"):
        attend(q, k, v, None, **{name: x})


def test_indices_in_the_batch_of_a_model_without_an_indexer_select_no_keys() -> None:
    cqs.huggingface.register()
    given = {"input_ids": torch.arange(T)[None], "indices": torch.zeros(1, T, 3, dtype=torch.long)}
    with pytest.raises(OptionError, match=r"register\(ignore=\['indices'\]\)"):
        output(model_of("mistral", UNGROUPED), given, "cqs")


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    given: list[str] = []
    monkeypatch.setattr(transformers.logging.get_logger("transformers.cqs"), "warning_once", given.append)
    return given


def test_asking_for_weights_names_the_way_to_them(warnings: list[str]) -> None:
    (q,) = random((1, H, T, 8))
    attend(q, q, q, None, output_attentions=False)
    assert not warnings
    attend(q, q, q, None, output_attentions=True)
    assert "attention_maps" in warnings[0]


def test_a_model_without_numbers_gives_shapes() -> None:
    cqs.huggingface.register()
    model = model_of("mistral", UNGROUPED).to("meta")
    found, expected = (output(model, {"input_ids": torch.arange(T, device="meta")[None]}, x) for x in ("cqs", "sdpa"))
    assert (found.shape, found.dtype, found.device) == (expected.shape, expected.dtype, expected.device)


def test_an_unknown_tensor_is_ignored_if_the_caller_says_so() -> None:
    q, k, v = random((B, H, T, 8), (B, H, S, 8), (B, H, S, 8))
    with pytest.raises(OptionError, match=r"if it does not, `register\(ignore=\['sizes'\]\)`"):
        attend(q, k, v, CAUSAL, sizes=torch.ones(3))
    cqs.huggingface.register("ignoring", ignore=["sizes"])
    ignoring = transformers.AttentionInterface()["ignoring"]
    out, _ = ignoring(torch.nn.Module(), q, k, v, CAUSAL, sizes=torch.ones(3))
    assert torch.equal(out.transpose(1, 2), attend(q, k, v, CAUSAL))
    with pytest.raises(OptionError, match="`other` must be left out"):
        ignoring(torch.nn.Module(), q, k, v, CAUSAL, other=torch.ones(3))


def bounds_of(queries: list[int], keys: list[int]) -> dict[str, Any]:
    return {"cu_seq_lens_q": torch.tensor(queries), "cu_seq_lens_k": torch.tensor(keys)}


@pytest.mark.parametrize("use_cache", [True, False])
def test_packed_texts_with_bounds_give_what_each_gives_alone(use_cache: bool) -> None:
    cqs.huggingface.register()
    model, texts = example_of("mistral")[0].eval(), [torch.randint(3, 50, (n,)) for n in (15, 1, 9)]
    collate = transformers.DataCollatorWithFlattening(return_flash_attn_kwargs=True)
    packed = collate([{"input_ids": text.tolist()} for text in texts])
    packed |= {name: torch.tensor(packed[name]) for name in ("max_length_q", "max_length_k")}  # as in other collators
    del packed["labels"]
    with torch.no_grad():
        model.set_attn_implementation("eager")
        expected = torch.cat([model(text[None])[0] for text in texts], dim=1)
        model.set_attn_implementation("cqs")
        torch.testing.assert_close(model(**packed, use_cache=use_cache)[0], expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("kind", ["mistral", "stablelm"])
@pytest.mark.parametrize("has_bounds", [False, True])
@pytest.mark.parametrize("more", [{"use_cache": True}, {"use_cache": False}, {"attention_mask": torch.ones(1, 12)}])
def test_a_warning_tells_whether_packed_texts_see_each_other(
    more: dict[str, Any], has_bounds: bool, kind: str, warnings: list[str]
) -> None:
    cqs.huggingface.register()
    model, texts = example_of(kind)[0].eval(), torch.arange(3, 15).split([5, 7])
    collate = transformers.DataCollatorWithFlattening(return_flash_attn_kwargs=has_bounds)
    packed = collate([{"input_ids": text.tolist()} for text in texts])
    del packed["labels"]
    model.set_attn_implementation("cqs")
    with torch.no_grad():
        are_apart = torch.allclose(model(**packed, **more)[0][:, 5:], model(texts[1][None])[0], atol=1e-4)
    assert are_apart != bool(warnings)


@pytest.mark.parametrize("kind", ["rule", "booleans", "numbers"])
@pytest.mark.parametrize("padded", [[1, 1, 0, 1, 2, 3, 4], [0, 0, 0, 1, 2, 3, 4]], ids=["ones", "zeros"])
def test_padding_is_not_taken_for_packed_texts(padded: list[int], kind: str, warnings: list[str]) -> None:
    (q,), is_text = random((B, H, T, 8)), torch.arange(T) >= torch.tensor([[0], [2]])
    function = transformers.masking_utils.causal_mask_function
    rule = mask_of(batch_size=B, q_length=T, kv_length=T, mask_function=function, attention_mask=is_text)
    booleans = is_text[:, None, None]
    mask = {"rule": rule, "booleans": booleans, "numbers": booleans.double().log()}[kind]
    attend(q, q, q, mask, position_ids=torch.tensor([[0, 1, 2, 3, 4, 0, 0], padded]))
    assert not warnings


def test_packed_positions_do_not_change_which_masks_are_taken() -> None:
    (q,), positions = random((1, H, T, 8)), torch.arange(T)[None] % 4
    seen = np.tri(T, dtype=bool)
    torch.testing.assert_close(attend(q, q, q, seen, position_ids=positions), attend(q, q, q, seen))
    with pytest.raises(ShapeError, match="mask"):
        attend(q, q, q, torch.ones(1, 1, T, T - 2, dtype=torch.bool), position_ids=positions)


def test_positions_may_begin_again_in_images_or_if_the_caller_says_so(warnings: list[str]) -> None:
    (q,), positions = random((1, H, T, 8)), torch.arange(T)[None] % 4
    attend(q, q, q, None, is_causal=False, has_vocabulary=False, position_ids=positions)
    cqs.huggingface.register("ignoring", ignore=["position_ids"])
    layer = SimpleNamespace(config=SimpleNamespace(vocab_size=100))
    transformers.AttentionInterface()["ignoring"](layer, q, q, q, None, position_ids=positions)
    assert not warnings
    attend(q, q, q, None, is_causal=False, position_ids=positions)
    assert "these texts see each other" in warnings[0]


@pytest.mark.parametrize("kind", ["booleans", "numbers"])
def test_bounds_of_texts_add_to_a_mask(kind: str) -> None:
    q, k, v = inputs = random((1, H, T, 8), (1, H, S, 8), (1, H, S, 8))
    seen = CAUSAL & torch.block_diag(torch.ones(3, 8), torch.ones(4, 4)).bool()
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, seen)
    found = attend(q, k, v, causal_mask(kind), **bounds_of([0, 3, T], [0, 8, S]))
    assert_same_with_gradients(found, expected, inputs)


@pytest.mark.parametrize("kind", [list, tuple, np.array])
def test_bounds_need_not_be_tensors(kind: Any) -> None:
    q, k, v = random(*[(1, H, T, 8)] * 3)
    seen = torch.block_diag(torch.ones(3, 3), torch.ones(4, 4)).tril().bool()
    found = attend(q, k, v, None, cu_seq_lens_q=kind([0, 3, T]), cu_seq_lens_k=kind([0, 3, T]))
    torch.testing.assert_close(found, torch.nn.functional.scaled_dot_product_attention(q, k, v, seen))


@pytest.mark.parametrize("other", [None, [[0, T]], [0.0, T], {"full_attention": [0, T]}])
@pytest.mark.parametrize("name", ["cu_seq_lens_q", "cu_seq_lens_k"])
def test_both_bounds_must_be_whole_numbers(name: str, other: Any) -> None:
    (q,) = random((1, H, T, 8))
    with pytest.raises(OptionError, match=f"`{name}` must be whole numbers"):
        attend(q, q, q, None, **bounds_of([0, 3, T], [0, 3, T]) | {name: other})


def test_bounds_count_through_all_rows_of_a_batch() -> None:
    q, k, v = inputs = random((B, H, T, 8), (B, H, S, 8), (B, H, S, 8))
    rows = torch.block_diag(torch.ones(3, 8), torch.ones(4, 4)), torch.ones(T, S)
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, CAUSAL & torch.stack(rows)[:, None].bool())
    found = attend(q, k, v, causal_mask("rule"), **bounds_of([0, 3, T, B * T], [0, 8, S, B * S]))
    assert_same_with_gradients(found, expected, inputs)
    with pytest.raises(OptionError, match="a bound at the end of each row of 7 tokens"):
        attend(q, k, v, CAUSAL, **bounds_of([0, 3, B * T], [0, 8, B * S]))


@pytest.mark.parametrize("n_tokens", [30, T])
@pytest.mark.parametrize("has_vocabulary", [True, False])
def test_bounds_do_not_cut_images(has_vocabulary: bool, n_tokens: int) -> None:
    """LLaVA passes them on to CLIP. Encoders have no mask or no vocabulary, and may have as many tokens by chance."""
    (x,), bounds = random((1, H, T, 8)), [0, 3, n_tokens]
    mask = None if has_vocabulary else torch.ones(T, T, dtype=torch.bool)
    found = attend(x, x, x, mask, is_causal=False, has_vocabulary=has_vocabulary, **bounds_of(bounds, bounds))
    torch.testing.assert_close(found, torch.nn.functional.scaled_dot_product_attention(x, x, x))


@pytest.mark.parametrize("bounds", [[0, 3, 5], [3, 4]], ids=["without the padding", "lengths"])
def test_bounds_must_cover_the_tokens_of_a_text_model(bounds: list[int]) -> None:
    cqs.huggingface.register()
    model = model_of("mistral", UNGROUPED)
    with pytest.raises(OptionError, match="`cu_seq_lens_q` must rise from 0 to 7"):
        output(model, {"input_ids": torch.arange(T)[None], **bounds_of(bounds, bounds)}, "cqs")


@pytest.mark.parametrize("keys", [[0, 3, T], [0, S], [1, 3, S], [0, S + 1, S]])
def test_bounds_that_do_not_fit_the_keys_are_refused(keys: list[int]) -> None:
    q, k, v = random((1, H, T, 8), (1, H, S, 8), (1, H, S, 8))
    with pytest.raises(OptionError, match="`cu_seq_lens_k` must rise from 0 to 12"):
        attend(q, k, v, CAUSAL, **bounds_of([0, 3, T], keys))


def test_bounds_do_not_become_constants_of_a_graph() -> None:
    from torch.fx.experimental.proxy_tensor import make_fx

    (q,) = random((1, H, T, 8))
    with pytest.raises(OptionError, match="`cu_seq_lens_q` must be left out in a trace"):
        make_fx(lambda q, at: attend(q, q, q, None, cu_seq_lens_q=at, cu_seq_lens_k=at))(q, torch.tensor([0, 3, T]))


def test_a_mask_separates_packed_texts_in_a_transform() -> None:
    cqs.huggingface.register()
    model, tokens = model_of("mistral", UNGROUPED), torch.arange(T)[None]
    mask = torch.block_diag(torch.ones(3, 3), torch.ones(4, 4)).tril().bool()[None, None]
    expected = output(model, {"input_ids": tokens, **bounds_of([0, 3, T], [0, 3, T])}, "cqs")
    with pytest.raises(OptionError, match="an `attention_mask` of shape"):
        torch.vmap(lambda x: model(x, **bounds_of([0, 3, T], [0, 3, T]))[0])(tokens[None])
    torch.testing.assert_close(torch.vmap(lambda x: model(x, attention_mask=mask)[0])(tokens[None])[0], expected)


@pytest.mark.parametrize("ignore", ["sizes", None, [3]])
def test_what_to_ignore_must_be_a_list_of_names(ignore: Any) -> None:
    with pytest.raises(OptionError, match="`ignore` must be a list of names"):
        cqs.huggingface.register(ignore=ignore)


@pytest.mark.parametrize("kind", ["deepseek_v32", "inkling2_text"])
def test_gradients_and_maps_are_those_of_the_models_own_attention(kind: str) -> None:
    if kind not in KINDS:
        pytest.skip(f"this version of transformers has no {kind}")
    cqs.huggingface.register()
    model, given, _ = example_of(kind)
    tokens = given["input_ids"]
    model.set_attn_implementation("cqs")
    with cqs.huggingface.attention_maps(model, rows=21, columns=21) as maps:
        found = model(tokens)
    of_tokens, weights = {name: x for name, x in maps if name.endswith("self_attn")}, []  # others attend to layers
    assert len(of_tokens) > 1
    for name in of_tokens:
        model.get_submodule(name).register_forward_hook(lambda layer, given, returned: weights.append(returned[1]))
    model.set_attn_implementation("eager")
    own = model(tokens)
    dout = torch.randn_like(own[0])
    gradients = [torch.autograd.grad(x[0], model.get_input_embeddings().weight, dout)[0] for x in (found, own)]
    for x, expected in (gradients, *zip(of_tokens.values(), weights, strict=True)):
        torch.testing.assert_close(x, expected, rtol=0, atol=1e-3 * float(expected.detach().abs().max()))


def test_a_model_may_pass_its_tokens_to_attention() -> None:
    if "glm5_next_text" not in KINDS:
        pytest.skip("this version of transformers has no glm5_next_text")
    cqs.huggingface.register()
    torch.manual_seed(0)
    sizes = {"qk_rope_head_dim": 0, "index_kpool": 2, "linear_head_dim": 8, "linear_num_heads": 2}
    model = model_of("glm5_next_text", UNGROUPED | sizes)
    given = inputs_of(model)
    assert distance(output(model, given, "cqs"), output(model, given, "eager"), given) < 1e-4


@pytest.mark.parametrize(
    ("kind", "name", "x"),
    [
        ("llava_onevision1_5", "mm_token_type_ids", [[0, 0, 0, 0]]),
        ("llava_onevision", "logits_to_keep", [1, 3]),
        ("cohere2_vision", "image_sizes", [[32, 32]]),
    ],
)
def test_a_model_of_images_may_pass_its_arguments_to_attention(kind: str, name: str, x: list[Any]) -> None:
    if kind not in KINDS:
        pytest.skip(f"this version of transformers has no {kind}")
    cqs.huggingface.register()
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind)
    parts = {part: small(type(getattr(config, part)), UNGROUPED) for part in ("text_config", "vision_config")}
    model = transformers.AutoModelForImageTextToText.from_config(type(config)(**parts)).eval()
    given = {"input_ids": torch.tensor([[5, 6, 7, 8]]), name: torch.tensor(x)}
    torch.testing.assert_close(output(model, given, "cqs"), output(model, given, "eager"))


def test_several_candidates_may_share_one_encoded_text() -> None:
    q, k, v = inputs = random((3, H, T, 8), (1, H, S, 8), (1, H, S, 8))
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v)
    assert_same_with_gradients(attend(q, k, v, None, is_causal=False), expected, inputs)
