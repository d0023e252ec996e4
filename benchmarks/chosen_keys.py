"""Attention to keys that were chosen one by one, given as a boolean array.

    python benchmarks/chosen_keys.py   # a table, and benchmarks/results/chosen_keys-<CPU>-<BLAS kernel>.json

Inputs are float32 of width 64, and keys are chosen at random. PyTorch gets the same mask as one array, made in advance.
"""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from cpu import interleaved, save, started

import cqs
from cqs.masks import Causal, Dense, Mask, SlidingWindow

# heads, key heads, queries, keys; who chooses, and which share; the window that is seen in addition, if causal
CASES = (
    ((8, 8, 4096, 4096), "all", 0.5, 0),
    ((8, 8, 4096, 4096), "key head", 0.05, 0),
    ((8, 2, 4096, 4096), "key head", 0.05, 256),
    ((32, 8, 1, 32768), "key head", 0.05, 256),
    ((8, 8, 4096, 4096), "query", 0.01, 0),
    ((8, 8, 4096, 4096), "query", 0.1, 0),
    ((64, 1, 256, 8192), "query", 0.1, 0),
)
WIDTH, ROUNDS = 64, 7


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for shape, chooser, share, window in CASES:
        seconds = interleaved(contestants(shape, mask_of(shape, chooser, share, window)), rounds, pause=0.05, calls=2)
        rows.append({"shape": shape, "chooser": chooser, "share": share, "window": window, "seconds": seconds})
        print(shape, chooser, share, window, *(f" {name} {x * 1e3:.1f} ms" for name, x in seconds.items()))
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("chosen_keys", machine, rows=rows)


def mask_of(shape: tuple[int, ...], chooser: str, share: float, window: int) -> Mask:
    """Return the mask of a case."""
    H, G, T, S = shape
    chosen = np.random.default_rng(0).random({"all": (1, 1, S), "key head": (G, 1, S), "query": (1, T, S)}[chooser])
    array = Dense((chosen < share).repeat(H // G if chooser == "key head" else 1, axis=0))
    return (array | SlidingWindow(window, offset=S - T)) & Causal(S - T) if window else array


def contestants(shape: tuple[int, ...], mask: Mask) -> dict[str, Callable[[], object]]:
    """Return the contestants, after checking that cqs and PyTorch agree."""
    (H, G, T, S), rng = shape, np.random.default_rng(1)
    q, k, v = (rng.standard_normal((1, heads, n, WIDTH), np.float32) for heads, n in ((H, T), (G, S), (G, S)))
    bound = mask.bind((), H, T, S)
    pairs = np.stack([bound.at(head).block(range(T), range(S)) for head in np.ndindex(*bound.lead)])
    tensors = map(torch.from_numpy, (q, k, v, mask.array[None] if isinstance(mask, Dense) else pairs[None]))
    calls = {"PyTorch": partial(torch.nn.functional.scaled_dot_product_attention, *tensors, enable_gqa=True)}
    for name, given in ("all keys", None), ("chosen", mask):
        calls[name] = partial(cqs.attention, q, k, v, mask=given, return_lse=True)
        calls[f"{name}, backward"] = partial(cqs.attention_backward, q, q, k, v, *calls[name](), mask=given)
    np.testing.assert_allclose(calls["chosen"]()[0], calls["PyTorch"](), atol=1e-5)
    return calls


if __name__ == "__main__":
    main()
