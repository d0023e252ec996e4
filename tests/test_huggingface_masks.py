"""Masks of Hugging Face's transformers become rules of `cqs.masks`, which need no T x S array."""

from typing import Any

import numpy as np
import pytest

from cqs import huggingface
from cqs.errors import OptionError, ShapeError
from cqs.huggingface.masks import carried, mask_of
from cqs.masks import Causal, Documents, KeyLengths, Mask, NoMask, SlidingWindow
from cqs.masks.conversion import as_mask

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.27")

pytestmark = pytest.mark.filterwarnings("default")  # warnings of transformers are not errors


def causal_mask(n_keys: int = 5) -> Any:
    function = transformers.masking_utils.causal_mask_function
    return mask_of(batch_size=1, q_length=4, kv_length=n_keys, mask_function=function, dtype=torch.float32)


def forbid_arrays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.huggingface.masks._transformers_mask", lambda *_, **__: pytest.fail("an array is made"))


def test_masks_become_rules() -> None:
    from transformers import masking_utils as masks

    def rule(function, **more):
        sizes = {"batch_size": 2, "q_length": 4, "kv_length": 10, "q_offset": 6}
        found = mask_of(**(sizes | more), mask_function=function)
        assert found.shape == (2, 1, 4, 10)
        assert found.cqs_shared() is None
        assert not any(found.stride()[-2:])  # one number stands for all pairs
        return found.cqs_mask

    assert rule(masks.causal_mask_function) == Causal(6)
    assert rule(masks.bidirectional_mask_function) == NoMask()
    assert rule(masks.sliding_window_causal_mask_function(3)) == SlidingWindow(2, 0, 6)
    assert rule(masks.sliding_window_bidirectional_mask_function(3)) == SlidingWindow(3, 3, 6)
    even, uneven = torch.tensor([3, 3]), torch.tensor([0, 1])
    # chunks of 4 tokens after 3 tokens of padding: keys are in chunks -1 -1 -1 0 0 0 0 1 1 1, queries in 0 1 1 1
    assert rule(masks.chunked_causal_mask_function(4, even)) == Documents([0, 1, 3], [3, 4, 3]) & Causal(6)
    own = Documents([[0, 2, 2], [0, 0, 3, 1]], [[4, 4, 2], [1, 4, 4, 1]])  # without padding, and after one token of it
    assert rule(masks.chunked_causal_mask_function(4, uneven)) == own & Causal(6)
    packed = masks.packed_sequence_mask_function(torch.tensor([[0] * 6 + [1] * 3 + [2]] * 2))
    assert rule(packed) == Documents([0, 3, 1], [6, 3, 1])
    assert rule(masks.and_masks(packed, masks.causal_mask_function)) == Documents([0, 3, 1], [6, 3, 1]) & Causal(6)
    mixed = masks.packed_sequence_mask_function(torch.tensor([[0, 1, 0, 1, 0, 1, 0, 1, 0, 1]] * 2))
    assert not isinstance(rule(mixed), Mask)
    padded = torch.tensor([[1] * 10, [1] * 7 + [0] * 3])
    assert rule(masks.causal_mask_function, attention_mask=padded) == Causal(6) & KeyLengths([10, 7])
    assert rule(masks.bidirectional_mask_function, attention_mask=padded.flip(1)) == ~KeyLengths([0, 3])
    unknown = rule(lambda b, h, q, k: (q - k) % 2 == 0, attention_mask=padded.bool())
    expected = (np.arange(6, 10)[:, None] - np.arange(10)) % 2 == 0
    assert np.array_equal(unknown[0, 0].numpy(), expected)
    assert np.array_equal(unknown[1, 0].numpy(), expected & (np.arange(10) < 7))


@pytest.mark.parametrize("window", [None, 5])
def test_packed_texts_need_no_array(window: int | None) -> None:
    from transformers import masking_utils as masks

    huggingface.register()
    config = transformers.MistralConfig(sliding_window=window)
    config._attn_implementation = "cqs"
    positions = torch.cat([torch.arange(n) for n in (11, 19)])[None]
    make = masks.create_causal_mask if window is None else masks.create_sliding_window_causal_mask
    given = {"attention_mask": None, "position_ids": positions, "cache": None}
    found = make(config=config, inputs_embeds=torch.zeros(1, 30, 1), **given)
    rule = Causal() if window is None else SlidingWindow(window - 1)
    assert found.cqs_mask == rule & Documents([11, 19], [11, 19])


def test_a_function_of_others_is_not_taken_for_one_that_is_known() -> None:
    from transformers import masking_utils as masks

    position_ids, mask_function = torch.cat([torch.arange(n) for n in (11, 19)])[None], masks.causal_mask_function

    def early(b, h, q, k):  # has the variables of transformers' own function for packed texts
        return mask_function(b, h, position_ids[b, q], position_ids[b, k]) & (position_ids[b, k] < 4)

    packed = masks.packed_sequence_mask_function(torch.tensor([[0] * 11 + [1] * 19]))
    both = masks.and_masks(early, packed)
    assert not isinstance(mask_of(batch_size=1, q_length=30, kv_length=30, mask_function=both).cqs_mask, Mask)


def test_the_mask_of_flex_attention_is_used() -> None:
    from torch.nn.attention.flex_attention import create_block_mask

    huggingface.register()
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=50, **sizes)).eval()
    text = torch.randint(50, (1, 200))
    window = create_block_mask(lambda b, h, i, j: (i >= j) & (i - j < 30), 1, None, 200, 200, device="cpu")
    seen = torch.ones(200, 200, dtype=torch.bool).tril().triu(-29)[None, None]
    with torch.no_grad():
        expected = model(text, attention_mask=seen).logits
        model.set_attn_implementation("cqs")
        torch.testing.assert_close(model(text, attention_mask=window).logits, expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_checkpoints_keep_the_state_of_random_numbers(use_reentrant: bool) -> None:
    """GPT-2's layers get the mask as a positional argument, whose device says where there are random numbers."""
    huggingface.register()
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=50, n_embd=32, n_layer=2, n_head=2)
    model = transformers.GPT2LMHeadModel(config).train()
    model.set_attn_implementation("cqs")
    model.activation_checkpointing_enable({"use_reentrant": use_reentrant})
    tokens = torch.randint(50, (2, 12))
    loss = model(tokens, labels=tokens).loss
    before = torch.get_rng_state()
    loss.backward()
    assert torch.equal(torch.get_rng_state(), before)


def test_checkpoints_keep_the_padding_that_their_call_had() -> None:
    """One boolean tensor hides another token in each call, and layers run again after all calls."""
    huggingface.register()
    torch.manual_seed(0)
    config = transformers.DistilBertConfig(
        vocab_size=50, dim=16, hidden_dim=16, n_layers=1, n_heads=2, attention_dropout=0.0, dropout=0.0
    )
    model, tokens, gradients = transformers.AutoModel.from_config(config).train(), torch.randint(50, (2, 12)), []
    model.activation_checkpointing_enable({"use_reentrant": False})
    for how in ("cqs", "eager"):
        model.set_attn_implementation(how)
        model.zero_grad()
        is_seen, losses = torch.ones(2, 12, dtype=torch.bool), []
        for n in (3, 5, 7):
            is_seen[:, n] = False
            losses.append(model(tokens, is_seen)[0].sin().sum())
        sum(losses).backward()
        gradients.append([x.grad for x in model.parameters()])
    torch.testing.assert_close(*gradients, rtol=2e-4, atol=2e-4)


def test_a_mask_that_is_moved_stays_a_rule() -> None:
    mask = causal_mask()
    assert mask.device == torch.device("cpu")
    assert mask.to("cpu", non_blocking=True).cqs_mask == mask.detach().cqs_mask == Causal()
    assert mask.to("meta").cqs_mask == Causal()
    assert (mask.to("meta")[..., :2] + 1).is_meta  # for layers on several devices
    assert mask.to(torch.float64).dtype == (mask + torch.zeros(4, 5, dtype=torch.float64)).dtype == torch.float64


def test_a_change_of_a_copy_does_not_reach_the_mask() -> None:
    mask = causal_mask()
    mask.to("cpu", copy=True).zero_()
    assert isinstance(carried(mask, 4, 5), Causal)


def test_learned_queries_are_for_all_entries() -> None:
    huggingface.register()
    config = transformers.Blip2QFormerConfig(
        hidden_size=32, num_hidden_layers=2, num_attention_heads=2, intermediate_size=32, encoder_hidden_size=32
    )
    model, given = transformers.AutoModel.from_config(config).eval(), (torch.randn(1, 3, 32), torch.randn(4, 15, 32))
    with torch.no_grad():
        expected = model(query_embeds=given[0], encoder_hidden_states=given[1])[0]
        model.set_attn_implementation("cqs")
        found = model(query_embeds=given[0], encoder_hidden_states=given[1])[0]
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-5)


@pytest.mark.filterwarnings("ignore")  # the tracer warns of every condition in a model
@pytest.mark.parametrize("how", ["jit_trace", "export"])
def test_a_traced_or_exported_model_computes_other_texts_and_padding(how: str, request: pytest.FixtureRequest) -> None:
    huggingface.register()
    config = transformers.DistilBertConfig(vocab_size=50, dim=16, hidden_dim=16, n_layers=1, n_heads=2)
    model = transformers.AutoModel.from_config(config, attn_implementation="cqs").eval().requires_grad_(False)
    (text, other), counts = torch.randint(50, (2, 2, 12)), torch.ones(2, 12, dtype=torch.long)
    if how == "export":
        program = torch.export.export(model, (text, counts), strict=False).module()
    else:
        program = request.getfixturevalue(how)(lambda *given: (model(*given)[0],), (text, counts))
    counts[1, 5:] = 0
    torch.testing.assert_close(program(other, counts)[0], model(other, counts)[0])


def test_each_padded_text_has_its_own_gradients() -> None:
    huggingface.register()
    config = transformers.DistilBertConfig(vocab_size=50, dim=16, hidden_dim=16, n_layers=1, n_heads=2)
    model = transformers.AutoModel.from_config(config, attn_implementation="cqs").eval().double()
    texts, counts = torch.randint(50, (2, 1, 12)), (torch.arange(12) < torch.tensor([[[12]], [[5]]])).long()
    weights = dict(model.named_parameters())

    def loss(weights, text, count):
        return torch.func.functional_call(model, weights, (text, count))[0].sin().sum()

    found = torch.vmap(torch.func.grad(loss), (None, 0, 0))(weights, texts, counts)
    for n in range(2):
        expected = torch.autograd.grad(loss(weights, texts[n], counts[n]), list(weights.values()))
        torch.testing.assert_close([x[n] for x in found.values()], list(expected))


def test_a_static_cache_needs_no_array(monkeypatch: pytest.MonkeyPatch) -> None:
    huggingface.register()
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 8}
    config = transformers.MistralConfig(vocab_size=50, sliding_window=9, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="cqs").eval()
    forbid_arrays(monkeypatch)
    model.generate(torch.randint(3, 50, (2, 25)), max_new_tokens=3, cache_implementation="static", disable_compile=True)


@pytest.mark.parametrize("window", [None, 4])
@pytest.mark.parametrize("starts", [(0, 0), (0, 4)])
def test_the_free_places_of_a_static_cache_are_no_padding(starts: tuple[int, int], window: int | None) -> None:
    masks, keys = transformers.masking_utils, torch.arange(12)
    function = masks.causal_mask_function if window is None else masks.sliding_window_causal_mask_function(window)
    given = {"batch_size": 2, "q_length": 2, "kv_length": 11, "q_offset": 6, "kv_offset": 1, "mask_function": function}
    rule = Causal(5) if window is None else SlidingWindow(3, 0, 5)
    for n_filled in (8, 7):  # with 7, the last query is padding as well
        given["attention_mask"] = (keys >= torch.tensor(starts)[:, None]) & (keys < n_filled)
        found = mask_of(**given).cqs_mask
        assert n_filled == 7 or found == (rule & ~KeyLengths([0, 3]) if any(starts) else rule)
        seen = [found.bind((2,), 1, 2, 11).at((b, 0)).block(range(2), range(11)) for b in range(2)]
        np.testing.assert_array_equal(seen, masks.sdpa_mask(**given)[:, 0])


IMAGES = torch.tensor([[-1] * 9 + [0] * 12 + [-1] * 9, [0] * 4 + [-1] * 20 + [1] * 6])
UNKNOWN = {
    "both ways": (lambda b, h, q, k: abs(q - k) < 4, True),
    "images": (lambda b, h, q, k: (k <= q) | ((IMAGES[b, q] == IMAGES[b, k]) & (IMAGES[b, q] >= 0)), True),
    "queries that see nothing": (lambda b, h, q, k: (k < q) & (q % 3 > 0), True),
    "a gap for the last query": (lambda b, h, q, k: (k <= q) & ((q < 29) | (k != 9) | (b == 0)), False),
}


@pytest.mark.parametrize("use_vmap", [False, True])
@pytest.mark.parametrize("name", UNKNOWN)
def test_an_unknown_function_needs_no_array_if_queries_see_consecutive_keys(
    name: str, use_vmap: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.huggingface.masks._MOST_PAIRS", 400)
    (function, is_rule), counts = UNKNOWN[name], torch.arange(30) < torch.tensor([[30], [22]])
    given = {"batch_size": 2, "q_length": 25, "kv_length": 28, "q_offset": 5, "kv_offset": 2, "use_vmap": use_vmap}
    given |= {"mask_function": function, "attention_mask": counts}
    found, expected = mask_of(**given).cqs_mask, transformers.masking_utils.sdpa_mask(**given)
    assert isinstance(found, Mask) == is_rule
    rule = as_mask("mask", found).bind((2,), 1, 25, 28)
    assert np.array_equal([rule.at((b, 0)).block(range(25), range(28)) for b in range(2)], expected[:, 0])


def unusual_functions() -> dict[str, Any]:
    masks, texts = transformers.masking_utils, torch.tensor([[0] * 11 + [1] * 19] * 2)
    if not hasattr(masks, "remap_positions_for_packed_sequence"):
        return {}
    positions = torch.cat([torch.arange(11), torch.arange(19)]).expand(2, 30)
    packed, remap = masks.packed_sequence_mask_function, masks.remap_positions_for_packed_sequence
    chunks = masks.chunked_causal_mask_function(4, torch.zeros(2, dtype=torch.long))
    return {
        "positions without texts": remap(masks.causal_mask_function, positions),
        "chunks in texts": masks.and_masks(remap(chunks, positions), packed(texts)),
        "only first keys differ": lambda b, h, q, k: (k <= q) & (k >= 3 * b),
        "only earlier texts differ": packed(torch.tensor([[0] * 11 + [1] * 19, [0] * 5 + [1] * 25])),
        "a text goes on later": packed(torch.tensor([[1] * 5 + [0] * 6 + [1] * 19] * 2)),
    }


@pytest.mark.parametrize("name", unusual_functions())
def test_rules_show_what_transformers_shows(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.huggingface.masks._MOST_PAIRS", 400)
    given = {
        "batch_size": 2,
        "q_length": 15,
        "kv_length": 30,
        "q_offset": 15,
        "mask_function": unusual_functions()[name],
    }
    expected = transformers.masking_utils.sdpa_mask(**given, allow_is_causal_skip=False)
    rule = as_mask("mask", mask_of(**given).cqs_mask).bind((2,), 1, 15, 30)
    assert np.array_equal([rule.at((b, 0)).block(range(15), range(30)) for b in range(2)], expected[:, 0])


def test_padding_on_the_left_gives_the_same_loss_inside_a_transform() -> None:
    huggingface.register()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=50, initializer_range=0.2, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="cqs")
    text, is_seen, weights = torch.arange(10)[None], torch.arange(10)[None] > 3, dict(model.named_parameters())

    def loss(weights):
        return torch.func.functional_call(model, weights, (text, is_seen), {"labels": text.where(is_seen, -100)}).loss

    expected = torch.autograd.grad(loss(weights), list(weights.values()))
    torch.testing.assert_close(tuple(torch.func.grad(loss)(weights).values()), expected)


def test_conversions_of_a_mask_have_its_numbers() -> None:
    mask, expected = causal_mask(), causal_mask().cqs_new().double()
    for found in torch.tensor(mask).double(), torch.as_tensor(mask, dtype=torch.float64), mask.to(expected):
        torch.testing.assert_close(found, expected)


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_offloaded_checkpoints_need_no_array(use_reentrant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    huggingface.register()
    config = transformers.GPT2Config(vocab_size=50, n_embd=16, n_layer=1, n_head=2)  # passes its mask by position
    model = transformers.AutoModel.from_config(config, attn_implementation="cqs").train()
    model.activation_checkpointing_enable({"use_reentrant": use_reentrant})
    forbid_arrays(monkeypatch)
    with torch.autograd.graph.save_on_cpu():
        model(torch.arange(9)[None], use_cache=False)[0].sum().backward()


def test_compiling_a_layer_needs_no_array(monkeypatch: pytest.MonkeyPatch) -> None:
    forbid_arrays(monkeypatch)
    layer = torch.compile(lambda x, mask: (x + 1, torch.compiler.disable(carried)(mask, 4, 5)), backend="eager")
    assert layer(torch.ones(3), causal_mask())[1] == Causal()


def test_what_bypasses_python_changes_the_mask_or_is_refused() -> None:
    mask = causal_mask()
    with pytest.raises(OptionError, match="must keep its `data`"):
        mask.data = mask + 1
    with pytest.raises(RuntimeError, match="data pointer"):
        torch.utils.dlpack.to_dlpack(mask)


@pytest.mark.usefixtures("jit_trace")
def test_torchscript_changes_the_mask() -> None:
    mask = causal_mask()
    torch.jit.CompilationUnit("def hide(x):\n    x[..., 1] = -7.0\n").hide(mask)
    assert (carried(mask, 4, 5)[..., 1] == -7).all()


def left_padded_loss(has_hook: bool = False) -> Any:
    huggingface.register()
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=50, n_embd=16, n_layer=1, n_head=2)  # passes its mask by position
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="cqs")
    if has_hook:
        model.transformer.h[0].register_full_backward_hook(lambda *_: None)
    text = torch.arange(10)[None]
    return model(text, attention_mask=text > 3, labels=text).loss


def test_a_backward_hook_keeps_the_rule_and_the_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    forbid_arrays(monkeypatch)
    assert left_padded_loss(has_hook=True) == left_padded_loss()
    mask = causal_mask()
    assert mask.view_as(mask).cqs_mask is mask.cqs_mask  # if that is an array, all layers share it


def test_a_model_runs_without_numbers() -> None:
    with torch._subclasses.FakeTensorMode():
        left_padded_loss().backward()


@pytest.mark.parametrize("shape", [(2, 6), (6, 3), (6,), (3, 1, 6), (3, 6, 6)], ids=str)
def test_padding_of_another_shape_is_refused_by_its_name(shape: tuple[int, ...]) -> None:
    padding, function = torch.ones(shape, dtype=torch.bool), transformers.masking_utils.causal_mask_function
    padding[..., -1] = False
    with pytest.raises(ShapeError, match=r"`attention_mask` must be \(B, S\) with B = 3, got shape"):
        mask_of(batch_size=3, q_length=6, kv_length=6, mask_function=function, attention_mask=padding)


@pytest.mark.parametrize("n_keys", [4, 8])
def test_padding_of_another_length_is_refused_by_its_name(n_keys: int) -> None:
    padding = torch.ones(3, n_keys, dtype=torch.bool).tril(2)
    function = transformers.masking_utils.bidirectional_mask_function
    mask = mask_of(batch_size=3, q_length=6, kv_length=n_keys, mask_function=function, attention_mask=padding)
    attend, x = transformers.AttentionInterface()["cqs"], torch.zeros(3, 2, 6, 4)
    with pytest.raises(ShapeError, match=f"`attention_mask` must have a column for each of the 6 keys, got {n_keys}"):
        attend(torch.nn.Module(), x, x, x, mask)


def test_padding_of_several_texts_is_refused_by_a_layer_that_has_one() -> None:
    padding, function = torch.ones(3, 6, dtype=torch.bool).tril(3), transformers.masking_utils.causal_mask_function
    mask = mask_of(batch_size=1, q_length=6, kv_length=6, mask_function=function, attention_mask=padding)
    attend, x = transformers.AttentionInterface()["cqs"], torch.zeros(3, 2, 6, 4)
    assert attend(torch.nn.Module(), x[:1], x, x, mask)[0].shape == (3, 6, 2, 4)
    with pytest.raises(ShapeError, match=r"`attention_mask` must be \(B, S\) with B = 1, got 3 rows"):
        attend(torch.nn.Module(), x[:1], x[:1], x[:1], mask)
