"""Generation: time for each new token of a small language model, with cqs and with PyTorch's attention.

    python benchmarks/generation.py    # a table, and benchmarks/results/generation-<CPU>-<BLAS kernel>.json

The model has the sizes of SmolLM2-135M, random weights in float32, and a cache of random keys and values. Both
implementations take turns, and times are medians. A padded batch has four texts, of which three are padded on the left.
A static cache has twice as many places as tokens. Needs `pip install transformers` and PyTorch.
"""

from functools import partial
from typing import Any

import torch
import transformers
from cpu import interleaved, save, started

import cqs

CASES = [  # tokens in the cache at first, texts, and the kind of cache
    *((n, 1, "dynamic") for n in (128, 1024, 8192, 32768)),
    *((n, *kind) for kind in ((4, "dynamic"), (1, "static"), (4, "static")) for n in (128, 1024)),
]
PADDING = 32  # tokens by which each text of a batch is shorter than the one before
ROUNDS = 15
SIZES = {
    "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536, "num_hidden_layers": 30,
    "num_attention_heads": 9, "num_key_value_heads": 3, "tie_word_embeddings": True,
}  # fmt: skip


def main() -> None:
    """Run the benchmark and report."""
    cqs.huggingface.register()
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).eval()
    for n, n_texts, kind in CASES:
        contestants = {by: partial(next_token, model, filled(model, n, n_texts, kind), by) for by in ("sdpa", "cqs")}
        seconds = interleaved(contestants, rounds)
        rows.append({"tokens": n, "texts": n_texts, "cache": kind, "seconds": seconds})
        times = "".join(f"  {by} {1e3 * x:6.1f} ms" for by, x in seconds.items())
        print(f"{n:6} tokens, {n_texts} texts, {kind:8}{times}", flush=True)
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("generation", machine, rows=rows)


def filled(model: Any, n_tokens: int, n_texts: int, kind: str) -> Any:
    """Return a cache of random keys and values."""
    config = model.config
    cache = transformers.StaticCache(config, 2 * n_tokens) if kind == "static" else transformers.DynamicCache()
    for layer in range(config.num_hidden_layers):
        cache.update(*torch.randn(2, n_texts, config.num_key_value_heads, n_tokens, config.head_dim), layer)
    return cache


@torch.no_grad()
def next_token(model: Any, cache: Any, implementation: str) -> None:
    """Add a token to each text of the cache, and compute the logits of the next one."""
    model.config._attn_implementation = implementation  # `set_attn_implementation` takes milliseconds
    n_texts, n_tokens = len(cache.layers[0].keys), int(cache.get_seq_length()) + 1
    is_text = torch.arange(n_tokens) >= PADDING * torch.arange(n_texts)[:, None]
    model(torch.ones(n_texts, 1, dtype=torch.int64), is_text, None, cache)  # whose keyword depends on the version


if __name__ == "__main__":
    main()
