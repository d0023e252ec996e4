"""Pretrained models of Hugging Face give the same results with cqs as with their own attention.

Models are only downloaded in CI. Elsewhere, those that have not been downloaded before are skipped.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers", minversion="5.4")

ROOT = Path(__file__).parent.parent
sys.path.insert(0, str(ROOT / "docs"))  # contains `building`

from building.needs import is_there  # noqa: E402

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("default")]  # warnings of transformers are not errors
TEXT = (ROOT / "LICENSE").read_text(encoding="utf-8")[:800]


def loaded(name: str, kind: str = "AutoModel") -> Any:
    if not is_there(name):
        pytest.skip(f"{name} has not been downloaded")
    cqs.huggingface.register()
    return getattr(transformers, kind).from_pretrained(name, dtype=torch.float32).eval()


def tokens_of(name: str, *texts: str) -> dict[str, Any]:
    return transformers.AutoTokenizer.from_pretrained(name)(list(texts), padding=True, return_tensors="pt")


def by_both(model: Any, call: Callable[[], Any]) -> list[Any]:
    """Return what a call gives with cqs, and with the model's own attention."""
    found = []
    for how in ("cqs", "eager"):
        model.set_attn_implementation(how)
        assert model.config._attn_implementation == how
        with torch.no_grad():
            found.append(call())
    return found


def near(found: Any, expected: Any) -> None:
    """Check that hidden states differ by rounding only, which layers amplify."""
    assert float((found - expected).abs().max()) < 1e-3 * float(expected.abs().max())


@pytest.mark.parametrize(
    "name",
    [
        "distilbert/distilbert-base-uncased",  # its layers get all that the tokenizer returns
        "answerdotai/ModernBERT-base",  # layers with and without a sliding window
    ],
)
def test_texts_of_different_lengths(name: str) -> None:
    model, tokens = loaded(name), tokens_of(name, TEXT[:500], TEXT[:200])
    assert tokens["input_ids"].shape[1] > 80  # the window of ModernBERT has 64 keys on each side
    found, expected = by_both(model, lambda: model(**tokens).last_hidden_state)
    is_text = tokens["attention_mask"].bool()
    near(found[is_text], expected[is_text])


def test_a_translation() -> None:
    name = "google-t5/t5-small"
    model = loaded(name, "AutoModelForSeq2SeqLM")
    tokens = tokens_of(
        name, "translate English to German: The house is wonderful.", "translate English to French: Yes."
    )
    found, expected = by_both(model, lambda: model.generate(**tokens, max_new_tokens=20, do_sample=False))
    assert torch.equal(found, expected)
    text = transformers.AutoTokenizer.from_pretrained(name).decode(found[0], skip_special_tokens=True)
    assert text == "Das Haus ist wunderbar."


def test_speech() -> None:
    model = loaded("openai/whisper-tiny")
    sound = torch.from_numpy(np.random.default_rng(0).standard_normal((1, 80, 3000), dtype=np.float32))
    start = torch.arange(10)[None]
    near(*by_both(model, lambda: model(input_features=sound, decoder_input_ids=start).last_hidden_state))


def test_maps_are_the_weights_of_the_models_own_attention() -> None:
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    model, tokens = loaded(name, "AutoModelForCausalLM"), tokens_of(name, TEXT)
    n = tokens["input_ids"].shape[1]

    def run() -> Any:
        return model(**tokens, output_attentions=model.config._attn_implementation == "eager")

    model.set_attn_implementation("cqs")
    with cqs.huggingface.attention_maps(model, rows=n, columns=n) as maps:
        found, expected = by_both(model, run)
    near(found.logits, expected.logits)
    assert [layer for layer, _ in maps] == [f"model.layers.{i}.self_attn" for i in range(30)]
    for (_, own), theirs in zip(maps, expected.attentions, strict=True):
        torch.testing.assert_close(own, theirs, rtol=0, atol=1e-4)
