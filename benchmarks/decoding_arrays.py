"""Decoding by array code: without Numba, with a `score_mod`, and the weights of the new queries. Compared with PyTorch.

    python benchmarks/decoding_arrays.py   # a table, and benchmarks/results/decoding_arrays-<CPU>-<BLAS kernel>.json

Inputs are float32, and contestants take turns as in decoding.py. PyTorch gets its fastest form: heads that share keys
are folded into the queries, and a bias is an array that is made beforehand.
"""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from cpu import interleaved, save, started

import cqs
from cqs.scores import ALiBi

SHAPES = (  # heads, key heads, queries, keys, width
    (32, 32, 1, 8192, 128),
    (32, 8, 1, 32768, 128),
    (32, 8, 4, 32768, 128),
    (8, 1, 1, 262144, 128),
)
ROUNDS = 25


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for shape in SHAPES:
        for case, contestants in cases(*shape).items():
            seconds = interleaved(contestants, rounds, pause=0, calls=1)
            rows.append({"shape": shape, "case": case, "seconds": seconds})
            cells = (f"{name} {median * 1e3:6.1f} ms" for name, median in seconds.items())
            print(f"{shape!s:26}{case:11}" + "  ".join(cells), flush=True)
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("decoding_arrays", machine, rows=rows)


def cases(H: int, G: int, T: int, S: int, D: int) -> dict[str, dict[str, Callable[[], object]]]:
    """Return the contestants of each case, after checking that they agree."""
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal(shape, dtype=np.float32) for shape in ((H, T, D), (G, S, D), (G, S, D)))
    folded = [torch.from_numpy(x).reshape(1, G, -1, D) for x in (q, k, v)]
    alibi, distances = ALiBi.standard(H, S - T), abs(np.arange(S - T, S)[:, None] - np.arange(S))
    slopes = np.array(alibi.slopes, np.float32)
    bias = torch.from_numpy(-slopes[:, None, None] * distances.astype(np.float32)).reshape(1, G, -1, S)
    by_torch = partial(torch.nn.functional.scaled_dot_product_attention, *folded)
    by_cqs = partial(cqs.attention, q, k, v, kernel="numpy")

    def score_mod(score: np.ndarray, b: int, h: int, q_idx: np.ndarray, k_idx: np.ndarray) -> np.ndarray:
        return score - slopes[h] * abs(q_idx + (S - T) - k_idx).astype(score.dtype)

    pairs = {
        "plain": (by_cqs, by_torch),
        "ALiBi": (partial(by_cqs, bias=alibi), partial(by_torch, bias)),
        "score_mod": (partial(by_cqs, score_mod=score_mod), partial(by_torch, bias)),
        "weights": (
            partial(cqs.attention_map, q, k, by_cqs(return_lse=True)[1], rows=T, columns=S, kernel="blockwise"),
            lambda: (folded[0] * D**-0.5 @ folded[1].mT).softmax(-1),
        ),
    }
    for ours, theirs in pairs.values():
        np.testing.assert_allclose(ours().ravel(), theirs().ravel(), atol=1e-4)
    return {name: {"cqs": ours, "torch": theirs} for name, (ours, theirs) in pairs.items()}


if __name__ == "__main__":
    main()
