"""Attention for models of Hugging Face's `transformers`, without T x S arrays of scores.

`register()` makes cqs available as an attention implementation, which `model.set_attn_implementation("cqs")` selects.
Causal masks, sliding windows, chunks, packed texts and padding are converted to rules of `cqs.masks`, which need no T x
S array either. Any other mask is passed on as the boolean array that PyTorch would get.

`as_attention_mask` gives a model a rule of your own. `attention_maps` records what each layer attends to, while the
model runs.
"""

from cqs.huggingface.attention import register
from cqs.huggingface.given_masks import as_attention_mask
from cqs.huggingface.maps import attention_maps

__all__ = ["as_attention_mask", "attention_maps", "register"]
