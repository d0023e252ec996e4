"""Layers that older versions of `transformers` mark as causal by mistake see all keys, as in their own attention."""

from typing import Any

import pytest

import cqs
from cqs.testing import assert_exact

torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers", minversion="5.4")


@pytest.mark.parametrize(
    ("name", "attributes", "is_causal"),
    [
        ("ChineseCLIPVisionAttention", {}, False),  # before 5.6
        ("KosmosTextAttention", {"is_causal": True, "is_decoder": False}, False),  # before 5.23
        ("KosmosTextAttention", {"is_causal": True, "is_decoder": True}, True),
    ],
)
def test_a_layer_without_a_mask(name: str, attributes: dict[str, Any], is_causal: bool) -> None:
    cqs.huggingface.register()
    layer, x = type(name, (torch.nn.Module,), attributes)(), torch.linspace(-1, 1, 40).reshape(1, 2, 5, 4)
    out, _ = transformers.AttentionInterface()["cqs"](layer, x, x, x, None)
    assert_exact(out.transpose(1, 2), x, x, x, is_causal=is_causal)
