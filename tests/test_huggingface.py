"""Models of Hugging Face's transformers give the same logits and gradients with cqs as with their own attention."""

import sys

import numpy as np
import pytest

import cqs
from cqs import huggingface
from cqs.errors import BackendError, CQSError, DTypeError, OptionError
from cqs.huggingface.masks import mask_of
from cqs.masks import Causal

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.4")

SIZES = {
    "vocab_size": 100, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 16, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
MODELS = {
    "llama": {},
    "mistral": {"sliding_window": 9},
    "gemma2": {"sliding_window": 9, "attn_logit_softcapping": 0.5, "query_pre_attn_scalar": 16},
    "gpt_oss": {"sliding_window": 9, "num_local_experts": 2, "num_experts_per_tok": 1},
    "qwen3": {},
    "gemma4_text": {  # layers that share keys with other layers get a slice of the mask
        "num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2, "num_kv_shared_layers": 2,
        "global_head_dim": 16, "hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": 100, "sliding_window": 9,
    },
}  # fmt: skip

pytestmark = pytest.mark.filterwarnings("default")  # warnings of transformers are not errors


@pytest.fixture(autouse=True)
def registered() -> None:
    huggingface.register()
    torch.manual_seed(0)


def model_of(kind: str):
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(kind, **(SIZES | MODELS[kind]))
    )
    for name, x in model.named_parameters():
        if "sinks" in name or x.ndim > 1:
            torch.nn.init.normal_(x, std=0.3)  # so that scores differ
    return model.eval()


def by(model, implementation: str, *args, **kwargs):
    model.set_attn_implementation(implementation)
    return model(*args, **kwargs)


def near(a, b) -> None:
    torch.testing.assert_close(a, b, rtol=2e-4, atol=2e-4)


@pytest.mark.parametrize("kind", MODELS)
def test_logits_are_those_of_the_models_own_attention(kind: str) -> None:
    model, tokens = model_of(kind), torch.randint(3, 100, (2, 40))
    with torch.no_grad():
        near(by(model, "cqs", tokens).logits, by(model, "eager", tokens).logits)


@pytest.mark.parametrize("side", ["left", "right", "holes"])
@pytest.mark.parametrize("kind", ["llama", "gemma2"])
def test_padding_is_left_out(kind: str, side: str) -> None:
    model, tokens = model_of(kind), torch.randint(3, 100, (3, 40))
    counts = torch.ones(3, 40, dtype=torch.long)
    if side == "holes":
        counts[1, [3, 7]] = 0
    else:
        counts[1, :12] = counts[2, :30] = 0
        counts = counts if side == "left" else counts.flip(1)
    with torch.no_grad():
        found, expected = (by(model, how, tokens, attention_mask=counts).logits for how in ("cqs", "eager"))
    near(found[counts.bool()], expected[counts.bool()])


@pytest.mark.parametrize("cache", ["dynamic", "static"])
@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.lengthy_in_part
def test_texts_are_continued_alike(kind: str, cache: str) -> None:
    model, tokens = model_of(kind), torch.randint(3, 100, (2, 25))
    counts = torch.ones(2, 25, dtype=torch.long)
    counts[1, :10] = 0
    written = []
    for how in ("cqs", "eager"):
        model.set_attn_implementation(how)
        options = {"max_new_tokens": 15, "do_sample": False, "cache_implementation": cache, "disable_compile": True}
        written.append(model.generate(tokens, attention_mask=counts, **options))
    assert torch.equal(*written)


@pytest.mark.parametrize("kind", ["llama", "gpt_oss"])
def test_gradients_are_those_of_the_models_own_attention(kind: str) -> None:
    model, tokens = model_of(kind), torch.randint(3, 100, (2, 30))
    gradients = []
    for how in ("cqs", "eager"):
        model.zero_grad()
        by(model, how, tokens, labels=tokens).loss.backward()
        gradients.append([x.grad.clone() for x in model.parameters() if x.grad is not None])
    assert len(gradients[0]) == len(gradients[1]) > 10
    for a, b in zip(*gradients, strict=True):
        near(a, b)


def test_position_biases_are_learned() -> None:
    sizes = {"vocab_size": 100, "d_model": 32, "d_kv": 8, "d_ff": 64, "num_layers": 2, "num_heads": 4}
    config = transformers.AutoConfig.for_model(
        "t5", **sizes, dropout_rate=0.0, decoder_start_token_id=0, pad_token_id=0
    )
    model = transformers.AutoModelForSeq2SeqLM.from_config(config).train()
    for x in model.parameters():
        torch.nn.init.normal_(x, std=0.3)
    tokens, counts = torch.randint(3, 100, (2, 40)), torch.ones(2, 40, dtype=torch.long)
    counts[1, 30:] = 0
    gradients = []
    for how in ("cqs", "eager"):
        model.zero_grad()
        by(model, how, tokens, attention_mask=counts, labels=tokens[:, :20].contiguous()).loss.backward()
        gradients.append({name: x.grad.clone() for name, x in model.named_parameters()})
    assert sum("relative_attention_bias" in name for name in gradients[0]) == 2
    for name, own in gradients[0].items():
        near(own, gradients[1][name])


def test_models_that_read_both_ways() -> None:
    sizes = {name: n for name, n in SIZES.items() if name not in ("num_key_value_heads", "head_dim")}
    model = transformers.AutoModel.from_config(transformers.AutoConfig.for_model("bert", **sizes)).eval()
    tokens, counts = torch.randint(3, 100, (2, 40)), torch.ones(2, 40, dtype=torch.long)
    counts[1, 30:] = 0
    with torch.no_grad():
        found, expected = (by(model, how, tokens, attention_mask=counts)[0] for how in ("cqs", "eager"))
    near(found[counts.bool()], expected[counts.bool()])


def test_packed_texts_do_not_see_each_other() -> None:
    model, tokens = model_of("llama"), torch.randint(3, 100, (1, 40))
    positions = torch.cat([torch.arange(15), torch.arange(25)])[None]
    with torch.no_grad():
        found, expected = (
            by(model, how, tokens, position_ids=positions, use_cache=False).logits for how in ("cqs", "eager")
        )
    near(found, expected)


def test_options_are_those_of_every_call(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    monkeypatch.setattr(cqs.api, "attention", lambda q, k, v, **how: seen.append(how) or (torch.zeros_like(q), None))
    huggingface.register("frugal", memory="64 MiB", workers=3)
    with torch.no_grad():
        by(model_of("llama"), "frugal", torch.randint(3, 100, (1, 20)))
    assert [(how["memory"], how["workers"], how["mask"]) for how in seen] == [("64 MiB", 3, Causal())] * 2


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"kernel": "numpy"}, "`kernel` must be one of workers"),
        ({"workers": 0}, "`workers`"),
        ({"memory": "lots"}, "`memory`"),
        ({"strategy": "x"}, "`strategy`"),
        ({"engine": 3}, "`engine`"),
        ({"name": ""}, "`name`"),
    ],
)
def test_options_are_checked_when_it_is_registered(options, words: str) -> None:
    with pytest.raises(CQSError, match=words):
        huggingface.register(**options)


def test_an_old_version_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["transformers"], "__version__", "5.3.0")
    with pytest.raises(BackendError, match=r"`transformers` must be 5\.4 or newer, got 5\.3\.0"):
        huggingface.register()


def test_a_function_is_known_by_what_it_is_and_not_by_its_name() -> None:
    from functools import wraps

    from transformers.masking_utils import causal_mask_function

    @wraps(causal_mask_function)
    def other(b, h, q, k):
        return k > q - 3

    found = mask_of(batch_size=1, q_length=5, kv_length=5, mask_function=other).cqs_mask
    assert np.array_equal(found[0, 0].numpy(), np.arange(5) > np.arange(5)[:, None] - 3)


def test_a_window_of_nothing_is_made_where_a_model_does_not_use_it() -> None:
    from transformers.masking_utils import sliding_window_causal_mask_function

    function = sliding_window_causal_mask_function(0)
    found = mask_of(batch_size=1, q_length=5, kv_length=5, mask_function=function).cqs_mask
    assert not found.any()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_models_run_and_learn_under_autocast(dtype) -> None:
    model, tokens = model_of("llama"), torch.randint(3, 100, (2, 40))
    found = []
    for how in ("cqs", "sdpa"):
        model.zero_grad()
        with torch.autocast("cpu", dtype=dtype):
            logits = by(model, how, tokens).logits
            with torch.no_grad():
                torch.testing.assert_close(model(tokens).logits, logits.detach())
        logits.float().square().mean().backward()
        found.append((logits.detach(), model.model.layers[0].self_attn.v_proj.weight.grad.clone()))
    for a, b in zip(*found, strict=True):
        assert float((a - b).abs().max()) < 0.05 * float(b.abs().max())


def test_dropout_applies_in_training_only() -> None:
    config = transformers.AutoConfig.for_model("llama", **SIZES, attention_dropout=0.3)
    model, tokens, found = transformers.AutoModelForCausalLM.from_config(config), torch.randint(3, 100, (1, 20)), []
    for seed in (1, 1, 2):
        torch.manual_seed(seed)
        found.append(by(model.train(), "cqs", tokens).logits)
    assert torch.equal(found[0], found[1])
    assert not torch.equal(found[0], found[2])
    near(by(model.eval(), "cqs", tokens).logits, by(model, "eager", tokens).logits)


def test_chunks_of_models() -> None:
    config = transformers.AutoConfig.for_model(
        "llama4_text", **SIZES, attention_chunk_size=8, intermediate_size_mlp=64, num_local_experts=2,
        no_rope_layers=[1, 0],
    )  # fmt: skip
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    tokens, counts = torch.randint(3, 100, (2, 30)), torch.ones(2, 30, dtype=torch.long)
    counts[1, :5] = 0
    with torch.no_grad():
        near(by(model, "cqs", tokens).logits, by(model, "eager", tokens).logits)
        found, expected = (by(model, how, tokens, attention_mask=counts).logits for how in ("cqs", "eager"))
        near(found[counts == 1], expected[counts == 1])


@pytest.mark.parametrize("rows", [[[11, 19]], [[11, 19], [11, 4, 15]]], ids=str)
def test_packed_texts(rows: list[list[int]]) -> None:
    model, tokens = model_of("llama"), torch.randint(3, 100, (len(rows), 30))
    positions = torch.stack([torch.cat([torch.arange(n) for n in row]) for row in rows])
    with torch.no_grad():
        found, expected = (by(model, how, tokens, position_ids=positions).logits for how in ("cqs", "eager"))
        near(found, expected)
        near(found[:, :11], by(model, "eager", tokens[:, :11]).logits)


def test_a_mask_that_a_model_has_changed_is_used_as_it_is() -> None:
    from transformers.masking_utils import causal_mask_function

    attend = transformers.AttentionInterface()["cqs"]
    q, k, v = torch.randn(3, 1, 2, 5, 8)
    mask = mask_of(batch_size=1, q_length=5, kv_length=5, mask_function=causal_mask_function)
    sees = torch.ones(5, 5, dtype=torch.bool).tril()
    lowest, far = torch.finfo(torch.float32).min, torch.ones(5, 5, dtype=torch.bool).tril(-3)
    changed = {
        "fewer keys": (mask[..., [0, 2, 4]], sees[:, [0, 2, 4]], slice(0, None, 2)),
        "fewer pairs": (mask.masked_fill(far, lowest), sees & ~far, slice(None)),
        "more keys": (torch.nn.functional.pad(mask[..., :3], (0, 2)), sees | (torch.arange(5) > 2), slice(None)),
        "the last query's": (mask[:, :, -1:], sees[-1:].expand(5, 5), slice(None)),
    }
    for what, (given, expected, keys) in changed.items():
        found, _ = attend(torch.nn.Module(), q, k[:, :, keys], v[:, :, keys], given)
        own = torch.nn.functional.scaled_dot_product_attention(q, k[:, :, keys], v[:, :, keys], attn_mask=expected)
        torch.testing.assert_close(found, own.transpose(1, 2), msg=what)
    with pytest.raises(CQSError):  # a mask for five keys
        attend(torch.nn.Module(), q, k[:, :, :4], v[:, :, :4], mask)


def test_a_mask_that_a_model_changes_in_place_stays_changed() -> None:
    from transformers.masking_utils import causal_mask_function

    attend, lowest = transformers.AttentionInterface()["cqs"], torch.finfo(torch.float32).min
    q, k, v = torch.randn(3, 1, 2, 5, 8)
    far = torch.ones(5, 5, dtype=torch.bool).tril(-3)
    masks = [mask_of(batch_size=1, q_length=5, kv_length=5, mask_function=causal_mask_function) for _ in range(2)]
    masks[0].masked_fill_(far, lowest)
    masks[1][:, :, 3:, :2] = masks[1][:, :, 3:, :2].masked_fill(far[3:, :2], lowest)
    sees = torch.ones(5, 5, dtype=torch.bool).tril() & ~far
    for mask in masks:
        result, _ = attend(torch.nn.Module(), q, k, v, mask)
        expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, attn_mask=sees)
        near(result, expected.transpose(1, 2))
        last, _ = attend(torch.nn.Module(), q[:, :, -1:], k, v, mask[:, :, -1:])
        near(last, expected.transpose(1, 2)[:, -1:])
        assert torch.equal(mask.mT[0, 0].T, mask[0, 0])


@pytest.mark.parametrize("function", ["causal_mask_function", "every second"])
@pytest.mark.parametrize("cuts", [np.s_[:, :, -2:, :], np.s_[..., 1:4, 2:8], np.s_[:, :, :5], np.s_[..., :7]], ids=str)
def test_a_part_of_a_mask_is_the_mask_of_these_tokens(function: str, cuts: tuple) -> None:
    from transformers import masking_utils as masks

    found_by = getattr(masks, function, lambda b, h, q, k: (q - k) % 2 == 0)
    how = {"batch_size": 2, "q_length": 6, "kv_length": 9, "q_offset": 3, "mask_function": found_by}
    how["attention_mask"] = torch.tensor([[True] * 9, [False] * 4 + [True] * 5])
    part, expected = mask_of(**how)[cuts], masks.sdpa_mask(**how)[cuts]
    (q, k, v), (T, S) = torch.randn(3, 2, 2, 9, 8), expected.shape[-2:]
    found, _ = transformers.AttentionInterface()["cqs"](torch.nn.Module(), q[:, :, :T], k[:, :, :S], v[:, :, :S], part)
    own = torch.nn.functional.scaled_dot_product_attention(q[:, :, :T], k[:, :, :S], v[:, :, :S], attn_mask=expected)
    sees = expected.any(-1).transpose(1, 2)[..., None]
    near(torch.where(sees, found, 0), torch.where(sees, own.transpose(1, 2), 0))


def test_masks_that_are_numbers_are_added() -> None:
    attend = transformers.AttentionInterface()["cqs"]
    q, k, v = torch.randn(3, 1, 2, 6, 8)
    added, bias = (
        torch.zeros(1, 1, 6, 6).masked_fill(torch.ones(6, 6).triu(1).bool(), -torch.inf),
        torch.randn(1, 2, 6, 6),
    )
    found, _ = attend(torch.nn.Module(), q, k, v, added, position_bias=bias, scaling=0.5)
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, attn_mask=added + bias, scale=0.5)
    near(found, expected.transpose(1, 2))
    dout = torch.randn_like(found)
    bias.requires_grad_()
    attend(torch.nn.Module(), q, k, v, added, position_bias=bias, scaling=0.5)[0].backward(dout)
    own, bias.grad = bias.grad, None
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, attn_mask=added + bias, scale=0.5)
    expected.backward(dout.transpose(1, 2))
    near(own, bias.grad)


def test_what_cqs_does_not_know_is_refused() -> None:
    attend, q = transformers.AttentionInterface()["cqs"], torch.zeros(1, 2, 4, 8)
    attend(torch.nn.Module(), q, q, q, None, position_ids=torch.arange(4)[None], use_cache=True, sliding_window=3)
    attend(torch.nn.Module(), q, q, q, None, shift_labels=torch.arange(4)[None], assistant_masks=torch.ones(1, 4))
    with pytest.raises(OptionError, match="`block_indices` must be left out"):
        attend(torch.nn.Module(), q, q, q, None, block_indices=torch.zeros(1, 2, 4, 1, dtype=torch.long))
    with pytest.raises(DTypeError, match="`attention_mask` must be booleans, or numbers"):
        attend(torch.nn.Module(), q, q, q, torch.ones(1, 1, 4, 4, dtype=torch.long))


@pytest.mark.parametrize("kind", ["git", "lasr_encoder"])
def test_models_that_use_masks_themselves(kind: str) -> None:
    """GIT adds the mask to scores of its own. LASR hides padding from convolutions, too."""
    sizes = {name: n for name, n in SIZES.items() if name not in ("num_key_value_heads", "head_dim")}
    model = transformers.AutoModel.from_config(transformers.AutoConfig.for_model(kind, **sizes)).eval()
    counts = torch.ones(2, 64, dtype=torch.long)
    counts[1, 40:] = 0
    given = torch.randint(3, 100, (2, 64)) if kind == "git" else torch.randn(2, 64, model.config.num_mel_bins)
    with torch.no_grad():
        found, expected = (by(model, how, given, attention_mask=counts)[0] for how in ("cqs", "eager"))
    near(found[0], expected[0])
    n_seen = 40 * found.shape[1] // 64
    near(found[1, :n_seen], expected[1, :n_seen])


def test_without_a_mask_the_module_says_whether_it_is_causal() -> None:
    attend, module = transformers.AttentionInterface()["cqs"], torch.nn.Module()
    q, k, v = torch.randn(3, 1, 2, 6, 8)

    def near_to(found, is_causal: bool, rows: int = 6) -> None:
        q_rows = q[:, :, :rows]
        expected = torch.nn.functional.scaled_dot_product_attention(q_rows, k, v, is_causal=is_causal)
        near(found[0], expected.transpose(1, 2))
        assert found[0].is_contiguous()

    near_to(attend(module, q, k, v, None), True)  # the default, as for PyTorch's attention in transformers
    near_to(attend(module, q, k, v, None, is_causal=False, softcap=0.0), False)
    near_to(attend(module, q[:, :, :1], k, v, None), False, 1)  # a single query sees all keys
    module.is_causal = False
    near_to(attend(module, q, k, v, None), False)
    near_to(attend(module, q, k, v, None, is_causal=True), True)


def test_gradients_are_recorded_only_where_they_are_wanted() -> None:
    attend, q = transformers.AttentionInterface()["cqs"], torch.randn(1, 2, 4, 8)
    sinks = torch.zeros(2, requires_grad=True)
    assert attend(torch.nn.Module(), q, q, q, None, s_aux=sinks)[0].requires_grad
    with torch.no_grad():
        assert not attend(torch.nn.Module(), q, q, q.clone().requires_grad_(), None, s_aux=sinks)[0].requires_grad


def test_a_cache_that_has_dropped_keys_counts_from_where_it_begins() -> None:
    from transformers.masking_utils import causal_mask_function, sliding_window_overlay

    sizes = {"batch_size": 1, "q_length": 2, "kv_length": 5, "q_offset": 9, "kv_offset": 6}
    counts = torch.tensor([[True] * 7 + [False] + [True] * 3])
    found = mask_of(**sizes, mask_function=causal_mask_function, attention_mask=counts).cqs_mask
    rows, columns = np.arange(9, 11)[:, None], np.arange(6, 11)
    assert np.array_equal(
        found.bind((1,), 1, 2, 5).at((0, 0)).visible(np.arange(2)[:, None], np.arange(5)),
        (columns <= rows) & counts[0, 6:].numpy(),
    )
    window = mask_of(**sizes, mask_function=sliding_window_overlay(3)).cqs_mask
    assert np.array_equal(window.visible(np.arange(2)[:, None], np.arange(5)), columns > rows - 3)
    other = mask_of(
        **sizes, mask_function=lambda b, h, q, k: (q + k) % 3 > 0, attention_mask=counts, allow_is_causal_skip=True
    ).cqs_mask
    assert np.array_equal(other[0, 0].numpy(), ((rows + columns) % 3 > 0) & counts[0, 6:].numpy())
