"""Models of transformers that get images or speech give the same outputs with cqs as with their own attention."""

from typing import Any

import pytest

import cqs

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.4")

from test_architectures import KINDS, UNGROUPED, distance, inputs_of, model_of, output  # noqa: E402

pytestmark = pytest.mark.filterwarnings("default")  # warnings of transformers are not errors


def small_model(kind: str, **sizes: Any) -> Any:
    if kind not in KINDS:
        pytest.skip(f"this version of transformers has no {kind}")
    cqs.huggingface.register()
    torch.manual_seed(0)
    return model_of(kind, UNGROUPED | sizes)


def assert_same(model: Any, given: dict[str, Any], implementation: str = "eager") -> None:
    assert distance(output(model, given, "cqs"), output(model, given, implementation), given) < 1e-4


def test_patches_of_bridgetower_see_each_other() -> None:
    model = small_model("bridgetower", hidden_size=64, num_hidden_layers=2)
    assert_same(model, inputs_of(model) | {"pixel_values": torch.randn(2, 3, 32, 32)})


def test_text_of_mllama_sees_the_whole_image_if_there_is_no_mask() -> None:
    model = small_model("mllama", cross_attention_layers=[1], intermediate_layers_indices=[0], num_global_layers=1)
    torch.nn.init.ones_(model.language_model.layers[1].cross_attn_attn_gate)
    assert_same(model, inputs_of(model) | {"cross_attention_states": torch.randn(2, 30, 32)})


@pytest.mark.parametrize("n_frames", [40, 200], ids=["one chunk", "three chunks"])
def test_a_model_that_reads_its_mask_as_booleans_gets_booleans(n_frames: int) -> None:
    model = small_model("nemotron_asr_streaming_encoder", subsampling_conv_channels=4, default_num_lookahead_tokens=8)
    is_speech = torch.arange(n_frames) < torch.tensor([[n_frames], [n_frames - 16]])
    given = {"input_features": torch.randn(2, n_frames, 16), "attention_mask": is_speech}
    assert_same(model, given, "sdpa")  # "eager" sees just the keys that it should not


def test_windows_hold_in_a_model_that_makes_no_mask_without_padding() -> None:
    moonshine = pytest.importorskip("transformers.models.moonshine_streaming.modeling_moonshine_streaming")
    cqs.huggingface.register()
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2}
    config = moonshine.MoonshineStreamingEncoderConfig(**sizes, sliding_windows=[[4, 2], [3, 0]], initializer_range=0.3)
    torch.manual_seed(0)
    model, sound = moonshine.MoonshineStreamingEncoder(config).eval(), torch.randn(2, 4800)
    expected = output(model, {"input_values": sound, "attention_mask": torch.ones(2, 4800)}, "eager")
    torch.testing.assert_close(output(model, {"input_values": sound}, "cqs"), expected, rtol=1e-4, atol=1e-5)
