"""Maps of attention are recorded for the layers of a model that run inside `attention_maps`."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import cqs
from cqs.errors import BackendError, BudgetError, OptionError

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.4")

pytestmark = pytest.mark.filterwarnings("default")  # warnings of transformers are not errors
TOKENS = torch.arange(40).reshape(2, 20)


@pytest.fixture
def model():
    """Two layers with soft caps and a sliding window, whose own code returns attention weights."""
    torch.manual_seed(0)
    cqs.huggingface.register()
    config = transformers.AutoConfig.for_model(
        "gemma2", vocab_size=100, hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=4,
        num_key_value_heads=2, head_dim=16, sliding_window=7, attn_logit_softcapping=0.5, query_pre_attn_scalar=1,
    )  # fmt: skip
    made = transformers.AutoModelForCausalLM.from_config(config).eval()
    for x in made.parameters():
        torch.nn.init.normal_(x, std=0.3)
    made.set_attn_implementation("cqs")
    return made


def test_maps_sum_the_weights_of_every_layer(model) -> None:
    with cqs.huggingface.attention_maps(model, rows=4, columns=[0, 1, 11]) as maps:
        model(TOKENS)  # with gradients, which maps do not have
    assert [name for name, _ in maps] == ["model.layers.0.self_attn", "model.layers.1.self_attn"]
    model.set_attn_implementation("eager")
    for (_, found), weights in zip(maps, model(TOKENS, output_attentions=True).attentions, strict=True):
        sums = torch.stack([weights[..., :1].sum(-1), weights[..., 1:11].sum(-1), weights[..., 11:].sum(-1)], -1)
        torch.testing.assert_close(found, sums.reshape(2, 4, 4, 5, 3).mean(-2), rtol=0, atol=1e-5)
        assert not found.requires_grad


def test_maps_have_a_budget_of_their_own(model) -> None:
    with cqs.huggingface.attention_maps(model, memory="4 MiB") as maps:
        model(TOKENS)
    assert len(maps) == 2
    with pytest.raises(BudgetError, match="fewer `rows`"), cqs.huggingface.attention_maps(model, memory="1 MiB"):
        model(TOKENS)


def test_a_part_of_a_model_gives_its_own_maps(model) -> None:
    with cqs.huggingface.attention_maps(model.model.layers[1], rows=1, columns=1) as maps:
        model(TOKENS)
        model(TOKENS)
    assert [name for name, _ in maps] == ["self_attn", "self_attn"]
    with torch.no_grad():
        model(TOKENS)  # outside, nothing is recorded
    assert len(maps) == 2


def test_new_tokens_have_maps_of_their_own(model) -> None:
    with cqs.huggingface.attention_maps(model, rows=100, columns=100) as maps:
        model.generate(TOKENS[:1], max_new_tokens=3, do_sample=False, eos_token_id=None)
    # the first layer only keeps the keys in its window
    assert [tuple(found.shape[-2:]) for _, found in maps] == [(20, 20), (20, 20), (1, 7), (1, 21), (1, 7), (1, 22)]


def test_a_model_that_does_not_use_cqs_is_an_error(model) -> None:
    with pytest.raises(BackendError, match="`model` must use cqs for"), cqs.huggingface.attention_maps(model):
        pass
    model.set_attn_implementation("eager")
    with pytest.raises(BackendError, match="`model` must use cqs for its attention, got 'eager'; call"):
        cqs.huggingface.attention_maps(model).__enter__()  # before it runs
    model.set_attn_implementation("cqs")
    with pytest.raises(ZeroDivisionError), cqs.huggingface.attention_maps(model):  # its own error is shown
        _ = 1 / 0
    with pytest.raises(BackendError, match="got a switch to 'eager'; Whisper"), cqs.huggingface.attention_maps(model):
        model.set_attn_implementation("eager")


def test_recorders_may_be_nested(model) -> None:
    with cqs.huggingface.attention_maps(model.model.layers[0]) as first, cqs.huggingface.attention_maps(model) as both:
        model(TOKENS)
    assert (len(first), len(both)) == (1, 2)


def test_a_model_may_run_in_another_thread(model) -> None:
    with cqs.huggingface.attention_maps(model) as maps, ThreadPoolExecutor(1) as pool:
        pool.submit(model, TOKENS).result()
    assert len(maps) == 2


def test_invalid_arguments_are_refused(model) -> None:
    for options in ({"rows": 0}, {"columns": [1, 2]}, {"rows": "many"}):
        with pytest.raises(OptionError, match=next(iter(options))), cqs.huggingface.attention_maps(model, **options):
            model(TOKENS)
    with pytest.raises(BackendError, match="be a PyTorch module, got str"), cqs.huggingface.attention_maps("gpt2"):
        pytest.fail("the block is not entered")


def test_bins_from_a_generator_serve_all_layers(model) -> None:
    with cqs.huggingface.attention_maps(model, rows=iter([0, 5])) as maps:
        model(TOKENS)
    assert [found.shape[-2] for _, found in maps] == [2, 2]
