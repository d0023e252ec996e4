"""Decoding where each head, or each key head, has chosen 1/16 of the pages of a cache in memory.

    python benchmarks/pages.py   # a table, and benchmarks/results/pages-<CPU>-<BLAS kernel>.json

Inputs are float32 of width 128, with one query for each head, and pages of 64 keys. cqs makes its `Blocks` in each
call. PyTorch copies the chosen pages side by side, and has heads that share them folded into the queries.
"""

from collections.abc import Callable

import numpy as np
import torch
from cpu import interleaved, save, started

import cqs
from cqs.masks import Blocks

SHAPES = (1, 32, 8, 4096), (1, 32, 8, 65536), (8, 16, 2, 32768)  # batch entries, heads, key heads, keys
PAGE, WIDTH, ROUNDS = 64, 128, 25


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for shape in SHAPES:
        for chooser, n_choices in ("key head", shape[2]), ("head", shape[1]):
            seconds = interleaved(contestants(*shape, n_choices), rounds, pause=0.05, calls=2)
            rows.append({"shape": shape, "chooser": chooser, "seconds": seconds})
            print(f"{shape!s:20}{chooser:10}" + "  ".join(f"{name} {x * 1e3:5.1f} ms" for name, x in seconds.items()))
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("pages", machine, rows=rows)


def contestants(B: int, H: int, G: int, S: int, n_choices: int) -> dict[str, Callable[[], object]]:
    """Return the contestants, after checking that those with chosen pages agree."""
    rng, n_pages = np.random.default_rng(0), S // PAGE
    q, k, v = (rng.standard_normal((B, heads, n, WIDTH), np.float32) for heads, n in ((H, 1), (G, S), (G, S)))
    chosen = rng.random((B, n_choices, 1, n_pages)).argsort(axis=-1) < n_pages // 16
    entry, choice, _, page = np.nonzero(chosen)
    numbers = torch.from_numpy((entry * G + choice * G // n_choices) * n_pages + page)

    def by_cqs() -> np.ndarray:
        return cqs.attention(q, k, v, mask=Blocks(chosen.repeat(H // n_choices, axis=1), PAGE))

    def by_torch() -> torch.Tensor:
        pages = (torch.from_numpy(x).view(-1, PAGE * WIDTH).index_select(0, numbers) for x in (k, v))
        folded = (x.view(B, n_choices, -1, WIDTH) for x in (torch.from_numpy(q), *pages))
        return torch.nn.functional.scaled_dot_product_attention(*folded)

    np.testing.assert_allclose(by_cqs().ravel(), by_torch().ravel(), atol=1e-5)
    return {"all keys": lambda: cqs.attention(q, k, v), "Blocks": by_cqs, "PyTorch": by_torch}


if __name__ == "__main__":
    main()
