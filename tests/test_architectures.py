"""All architectures of transformers that can be made small give the same outputs with cqs as with their own code."""

import inspect
import math
from typing import Any

import pytest

import cqs
from cqs.errors import CQSError

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.4")
KINDS = sorted(transformers.models.auto.modeling_auto.MODEL_MAPPING_NAMES)

pytestmark = pytest.mark.filterwarnings("default")

# Sizes by the names that configurations have for them
SIZES = {
    **dict.fromkeys(("vocab_size", "vocab_size_per_layer_input"), 99),
    **dict.fromkeys(("hidden_size", "d_model", "embedding_size", "out_hidden_size", "image_size"), 32),
    **dict.fromkeys(("intermediate_size", "ffn_dim", "encoder_ffn_dim", "decoder_ffn_dim"), 48),
    **dict.fromkeys(("num_hidden_layers", "num_layers", "num_attention_heads", "encoder_attention_heads"), 4),
    **dict.fromkeys(("decoder_attention_heads", "num_experts", "n_routed_experts", "num_local_experts"), 4),
    **dict.fromkeys(("encoder_layers", "decoder_layers", "depth", "num_key_value_heads", "num_experts_per_tok"), 2),
    **dict.fromkeys(("head_dim", "global_head_dim", "qk_nope_head_dim", "qk_rope_head_dim", "patch_size"), 8),
    **dict.fromkeys(("kv_lora_rank", "q_lora_rank", "moe_intermediate_size", "num_mel_bins", "v_head_dim"), 16),
    **dict.fromkeys(("n_group", "topk_group", "n_shared_experts", "first_k_dense_replace", "bos_token_id"), 1),
    **dict.fromkeys(("sliding_window", "local_attention"), 6),  # fewer than there are tokens
    "num_decoder_layers": 2,  # twelve layers of unscaled scores amplify rounding to 1e-3, also that of `eager`
    "num_heads": 4, "hidden_size_per_layer_input": 8, "max_position_embeddings": 128, "max_source_positions": 64,
    **dict.fromkeys(("index_topk", "indexer_budget"), 8),  # the same for keys that an indexer selects
    "attention_chunk_size": 6, "pad_token_id": 0, "eos_token_id": 2, "decoder_start_token_id": 1,
}  # fmt: skip
# They are tried in turn: some models have no grouped heads, and some need the width of their heads, as for M-RoPE
UNGROUPED = SIZES | {"num_key_value_heads": 4}
OWN_WIDTHS = {name: n for name, n in UNGROUPED.items() if not name.endswith("head_dim")} | {"hidden_size": 512}


def small(config: type, sizes: dict[str, int]) -> Any:
    """Return a small configuration of this class. So are the parts that it consists of."""
    names = {*inspect.signature(config).parameters, *getattr(config, "__annotations__", ())}
    parts = {name: part for name, part in getattr(config, "sub_configs", {}).items() if name in names}
    given = {name: small(part, sizes).to_dict() for name, part in parts.items() if part is not transformers.AutoConfig}
    own_names = {config.attribute_map.get(name, name): size for name, size in sizes.items()}  # GPT-2 has its own
    return config(**{name: size for name, size in own_names.items() if name in names}, **given)


def model_of(kind: str, sizes: dict[str, int]) -> Any:
    """Return a small model whose scores differ, so that a wrong mask shows."""
    config = small(type(transformers.AutoConfig.for_model(kind)), sizes)
    with torch.device("meta"):
        n_numbers = sum(x.numel() for x in transformers.AutoModel.from_config(config).parameters())
    assert n_numbers < 2e7, "it stays large"
    model = transformers.AutoModel.from_config(config).float().eval()
    for name, x in model.named_parameters():
        if x.ndim > 1 and x.numel() and "embed" not in name:
            torch.nn.init.normal_(x, std=1.5 / math.sqrt(x[0].numel()))
    return model


def inputs_of(model: Any) -> dict[str, Any]:
    """Return two inputs. Of texts, the second is shorter."""
    names = inspect.signature(model.forward).parameters
    if "input_ids" not in names:
        shape = (2, 3, 32, 32) if model.main_input_name == "pixel_values" else (2, 64, 16)
        return {model.main_input_name: torch.randn(shape)}
    tokens = torch.randint(5, 90, (2, 21))
    given = {"input_ids": tokens}
    if "attention_mask" in names:
        given["attention_mask"] = torch.tensor([[1] * 21, [1] * 15 + [0] * 6])
    return given | ({"decoder_input_ids": tokens[:, :9]} if "decoder_input_ids" in names else {})


def output(model: Any, given: dict[str, Any], implementation: str) -> Any:
    model.set_attn_implementation(implementation)
    torch.manual_seed(0)
    with torch.no_grad():
        return model(**given)[0]


def example_of(kind: str) -> tuple[Any, dict[str, Any], Any]:
    """Return a small model, inputs, and the output of its own attention. Skip the test if there is none."""
    for sizes in (SIZES, UNGROUPED, OWN_WIDTHS):
        torch.manual_seed(0)
        try:
            model = model_of(kind, sizes)
            given = inputs_of(model)
            return model, given, output(model, given, "eager")
        except Exception as error:
            reason = f"{error!r:.90}"
    pytest.skip(f"no small model runs: {reason}")


@pytest.mark.lengthy
@pytest.mark.thinned(8)
@pytest.mark.parametrize("kind", KINDS)
def test_outputs_are_those_of_the_models_own_attention(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cqs.huggingface.register()
    model, given, expected = example_of(kind)
    attend, n_calls = transformers.AttentionInterface()["cqs"], 0

    def counted(*args: Any, **options: Any) -> Any:
        nonlocal n_calls
        n_calls += 1
        return attend(*args, **options)

    monkeypatch.setitem(transformers.AttentionInterface._global_mapping, "cqs", counted)
    try:
        found = output(model, given, "cqs")
    except CQSError as error:
        pytest.skip(f"refused: {error!s:.90}")
    if not n_calls:
        pytest.skip("has attention of its own, or none")
    if distance(found, expected, given) > 1e-3:
        if distance(output(model, given, "sdpa"), expected, given) > 1e-3:
            pytest.skip("its own implementations differ, too: it takes the best of many candidates, or one is wrong")
        pytest.fail(f"outputs differ by {distance(found, expected, given):.2g} of the largest")


def distance(found: Any, expected: Any, given: dict[str, Any]) -> float:
    """Return the largest difference relative to the largest expected number. Outputs of padding do not count."""
    if "attention_mask" in given and expected.shape[:2] == (2, 21):
        found, expected = (x[given["attention_mask"].bool()] for x in (found, expected))
    return float(((found - expected).abs().max() / expected.abs().max()).nan_to_num(math.inf))  # NaN exceeds no bound


@pytest.mark.lengthy
def test_recurrent_layers_carry_on_what_padding_on_the_left_gets_as_with_sdpa() -> None:
    cqs.huggingface.register()
    torch.manual_seed(0)
    model = model_of("recurrent_gemma", SIZES)
    given = inputs_of(model)
    given["attention_mask"] = is_text = given["attention_mask"].flip(1).bool()
    eager, sdpa, found = (output(model, given, name)[is_text] for name in ("eager", "sdpa", "cqs"))
    torch.testing.assert_close(found, sdpa)
    assert not torch.allclose(found, eager, atol=1e-3)


@pytest.mark.lengthy
def test_guidance_gives_the_encoder_of_bart_a_mask_that_is_too_long() -> None:
    cqs.huggingface.register()
    model = transformers.BartForConditionalGeneration(small(transformers.BartConfig, SIZES)).eval()
    model.set_attn_implementation("cqs")
    with pytest.raises(CQSError, match="a column for each of the 1 keys, got 2"):
        model.generate(torch.tensor([[5, 6, 7]]), max_new_tokens=3, min_new_tokens=3, guidance_scale=2.0)
