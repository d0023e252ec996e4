"""A training step on several answers to one prompt: as a batch, and in one row that has the prompt once.

    python benchmarks/shared_prompts.py   # a table, and benchmarks/results/shared_prompts-<CPU>-<BLAS kernel>.json

The model is a Llama of two layers with random weights, in float32. Times include making the mask. Needs
`pip install transformers` and PyTorch.
"""

from collections.abc import Callable
from functools import partial

import torch
import transformers
from cpu import interleaved, save, started
from huggingface import SIZES

import cqs
from cqs.masks import Causal, Ranges, Sinks

CASES = ((128, 8, 256), (128, 8, 1024), (2048, 8, 256), (4096, 2, 256))  # tokens of the prompt, answers, their tokens
ROUNDS = 3


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    cqs.huggingface.register()
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model("llama", **SIZES | {"num_hidden_layers": 2}, use_cache=False)
    model = transformers.AutoModel.from_config(config)
    for case in CASES:
        seconds = interleaved(contestants(model, *case), rounds, pause=0.05)
        rows.append({"case": case, "seconds": seconds})
        print(case, *(f" {name} {x:.2f} s" for name, x in seconds.items()))
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("shared_prompts", machine, rows=rows)


def contestants(model: torch.nn.Module, n_prompt: int, n_answers: int, length: int) -> dict[str, Callable[[], object]]:
    """Return the contestants, after checking that they agree."""
    prompt, answers = torch.randint(3, 1000, (n_prompt,)), torch.randint(3, 1000, (n_answers, length))
    tokens = torch.cat([prompt, answers.ravel()])[None]
    i = torch.arange(T := tokens.shape[1])
    starts = torch.where(i < n_prompt, 0, i - (i - n_prompt) % length)
    positions = torch.where(i < n_prompt, i, n_prompt + i - starts)[None]

    def batch() -> torch.Tensor:
        model.set_attn_implementation("sdpa")
        return model(torch.cat([prompt.expand(n_answers, -1), answers], dim=1))[0][:, n_prompt:]

    def in_one_row(implementation: str, mask: torch.Tensor) -> torch.Tensor:
        model.set_attn_implementation(implementation)
        return model(tokens, attention_mask=mask, position_ids=positions)[0][0, n_prompt:].view(n_answers, length, -1)

    def rule() -> torch.Tensor:
        return cqs.huggingface.as_attention_mask((Sinks(n_prompt) | Ranges(starts, T)) & Causal(), (1, 1, T, T))

    def array() -> torch.Tensor:
        return (((i < n_prompt) | (i >= starts[:, None])) & (i <= i[:, None]))[None, None]

    forwards = {
        "rule": lambda: in_one_row("cqs", rule()),
        "array": lambda: in_one_row("cqs", array()),
        "array, sdpa": lambda: in_one_row("sdpa", array()),
        "batch, sdpa": batch,
    }
    with torch.no_grad():
        for forward in forwards.values():
            torch.testing.assert_close(forward(), batch())
    return {name: partial(lambda f: f().sum().backward(), forward) for name, forward in forwards.items()}


if __name__ == "__main__":
    main()
