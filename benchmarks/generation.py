"""Generation: time for each new token of a small language model, with cqs and with PyTorch's attention.

    python benchmarks/generation.py    # a table, and benchmarks/results/generation-<CPU>-<BLAS kernel>.json

The model has the sizes of SmolLM2-135M, random weights in float32, and a cache of random keys and values. Both
implementations take turns, and times are medians. Needs `pip install transformers` and PyTorch.
"""

from functools import partial
from typing import Any

import torch
import transformers
from cpu import describe_machine, interleaved, save

import cqs
from cqs.machine import available_cpus

LENGTHS = (128, 1024, 8192, 32768)  # tokens in the cache at first
ROUNDS = 15
SIZES = {
    "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536, "num_hidden_layers": 30,
    "num_attention_heads": 9, "num_key_value_heads": 3, "tie_word_embeddings": True,
}  # fmt: skip


def main() -> None:
    """Run the benchmark and report."""
    cqs.huggingface.register()
    torch.set_num_threads(available_cpus())
    machine, rows = describe_machine(), []
    print(", ".join(f"{name}: {value}" for name, value in machine.items()))
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).eval()
    for n in LENGTHS:
        cache = transformers.DynamicCache()
        for layer in range(SIZES["num_hidden_layers"]):
            cache.update(*torch.randn(2, 1, SIZES["num_key_value_heads"], n, model.config.head_dim), layer)
        seconds = interleaved({by: partial(next_token, model, cache, by) for by in ("sdpa", "cqs")}, ROUNDS)
        rows.append({"tokens": n, "seconds": seconds})
        print(f"{n:6}" + "".join(f"  {by} {1e3 * x:6.1f} ms" for by, x in seconds.items()), flush=True)
    save("generation", machine, rows=rows)


@torch.no_grad()
def next_token(model: Any, cache: Any, implementation: str) -> None:
    """Add a token to the cache, and compute the logits of the next one."""
    model.config._attn_implementation = implementation  # `set_attn_implementation` takes milliseconds
    model(torch.ones(1, 1, dtype=torch.int64), past_key_values=cache)


if __name__ == "__main__":
    main()
