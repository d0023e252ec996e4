"""Padded batches: time of attention, and of attention with its gradients, compared with PyTorch.

    python benchmarks/padded.py                # a table, and benchmarks/results/padded-<CPU>-<BLAS kernel>.json
    python benchmarks/padded.py --rounds 1     # quick; not saved

Texts have random lengths, from an eighth of the longest on, and the mask is a boolean array. Inputs are float32, with
12 heads of width 64. They take turns, and times are medians.
"""

import statistics
import time

import torch
from cpu import save, started

import cqs

ROUNDS = 15
SIZES = ((64, 64, 64), (32, 256, 256), (8, 1024, 1024), (32, 1, 512))  # texts, queries, keys


def one_by_one(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, attn_mask: torch.Tensor) -> torch.Tensor:
    """Compute PyTorch's attention text by text, without the padding."""
    lengths = attn_mask.sum(dim=-1).flatten().tolist()
    texts = [(q[i : i + 1], k[i : i + 1, :, :n], v[i : i + 1, :, :n]) for i, n in enumerate(lengths)]
    return torch.cat([torch.nn.functional.scaled_dot_product_attention(*text) for text in texts])


CONTESTANTS = {
    "torch": torch.nn.functional.scaled_dot_product_attention,
    "torch, one by one": one_by_one,
    "cqs": cqs.autograd.attention,
}


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for size in SIZES:
        for with_gradients in (False, True) if size[1] > 1 else (False,):
            times = measured(*size, with_gradients, rounds)
            rows.append({"texts": size[0], "queries": size[1], "keys": size[2], "gradients": with_gradients, **times})
            computed = "output and gradients" if with_gradients else "output"
            cells = (f" {by} {1e3 * seconds:6.1f} ms" for by, seconds in times.items())
            print(f"{size!s:18} {computed:21}" + "".join(cells), flush=True)
    if rounds == ROUNDS:
        save("padded", machine, rows=rows)


def measured(n_texts: int, n_queries: int, n_keys: int, with_gradients: bool, rounds: int) -> dict[str, float]:
    """Return the median time in seconds of each contestant."""
    torch.manual_seed(0)
    q = torch.randn(n_texts, 12, n_queries, 64, requires_grad=with_gradients)
    k, v = (torch.randn(n_texts, 12, n_keys, 64, requires_grad=with_gradients) for _ in range(2))
    lengths = torch.randint(n_keys // 8, n_keys + 1, (n_texts, 1, 1, 1))
    mask = torch.arange(n_keys) < lengths
    times: dict[str, list[float]] = {by: [] for by in CONTESTANTS}
    for _ in range(rounds + 2):  # two to warm up
        for by, attend in CONTESTANTS.items():
            start = time.perf_counter()
            out = attend(q, k, v, mask=mask) if by == "cqs" else attend(q, k, v, attn_mask=mask)
            if with_gradients:
                out.sum().backward()
            times[by].append(time.perf_counter() - start)
    return {by: statistics.median(durations[2:]) for by, durations in times.items()}


if __name__ == "__main__":
    main()
