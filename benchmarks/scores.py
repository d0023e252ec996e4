"""Modified scores: time of attention with a soft cap, a bias, a function of the scores, and a larger scale.

    python benchmarks/scores.py              # a table, and benchmarks/results/scores-<CPU>-<BLAS kernel>.json

Contestants are the kernel that cqs chooses by default, its NumPy kernel, and PyTorch if it is installed: its attention
where that supports the case (plain scores, a scale, or a bias array), otherwise compiled FlexAttention. They take turns
as in cpu.py; figures are medians over rounds. FlexAttention compiles for a minute before that.
"""

import argparse
from collections.abc import Callable
from typing import Any

import numpy as np
from cpu import describe_machine, interleaved, save

import cqs
from cqs.machine import available_cpus
from cqs.scores import ALiBi, Relative

WHO = ("cqs", "numpy", "torch", "flex")


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=4096)
    parser.add_argument("--heads", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    N, H = options.tokens, options.heads
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((H, N, 64), dtype=np.float32) for _ in range(3))
    bias = rng.standard_normal((H, N, N), dtype=np.float32)
    cases: dict[str, dict[str, Any]] = {
        "as they are": {},
        "32 times as large": {"scale": 4.0},
        "softcap": {"softcap": 30.0},
        "ALiBi": {"bias": ALiBi.standard(H)},
        "Relative": {"bias": Relative(rng.standard_normal((H, 2 * N - 1), dtype=np.float32))},
        "bias, one for all heads": {"bias": bias[:1]},
        "bias, one for each head": {"bias": bias},
        "score_mod": {"score_mod": lambda score, b, h, q_idx, k_idx: score * 2},
        "score_mod of distances": {"score_mod": lambda score, b, h, q_idx, k_idx: score - abs(q_idx - k_idx) / 256},
    }
    contestants = {
        (name, contestant): run
        for name, case in cases.items()
        for contestant, run in contestants_of(case, q, k, v).items()
    }
    seconds = interleaved(contestants, options.rounds)
    rows = [{"scores": name, "who": contestant, "seconds": median} for (name, contestant), median in seconds.items()]
    machine = describe_machine()
    print(", ".join(f"{name}: {value}" for name, value in machine.items()))
    print(f"{H} heads, {N} tokens, width 64; seconds\n")
    print(f"{'scores':24}" + "".join(f"{contestant:>10}" for contestant in WHO))
    for name in cases:
        cells = (
            f"{seconds[name, contestant]:10.3f}" if (name, contestant) in seconds else " " * 10 for contestant in WHO
        )
        print(f"{name:24}" + "".join(cells))
    if options == parser.parse_args([]):  # smaller runs do not replace what is published
        save("scores", machine, heads=H, tokens=N, rows=rows)


def contestants_of(
    case: dict[str, Any], q: np.ndarray, k: np.ndarray, v: np.ndarray
) -> dict[str, Callable[[], object]]:
    """Return the contestants for one case."""
    contestants: dict[str, Callable[[], object]] = {
        "cqs": lambda: cqs.attention(q, k, v, workers=1, **case),
        "numpy": lambda: cqs.attention(q, k, v, workers=1, kernel="numpy", **case),
    }
    try:
        import torch
    except ImportError:
        return contestants
    bias = case.get("bias")
    torch.set_num_threads(available_cpus())
    tensors = [torch.from_numpy(x[None]) for x in (q, k, v)]
    if case.keys() <= {"scale", "bias"} and not isinstance(bias, ALiBi | Relative):
        added = None if bias is None else torch.from_numpy(bias[None])
        attend = torch.nn.functional.scaled_dot_product_attention
        contestants["torch"] = lambda: attend(*tensors, attn_mask=added, scale=case.get("scale"))
    else:
        from torch.nn.attention.flex_attention import flex_attention

        changed, compiled = flex_score_mod(case), torch.compile(flex_attention, dynamic=False)
        contestants["flex"] = lambda: compiled(*tensors, score_mod=changed)
    return contestants


def flex_score_mod(case: dict[str, Any]) -> Callable[..., Any]:
    """Return the changes of a case as the function that FlexAttention takes."""
    import torch

    bias = case.get("bias")
    if "softcap" in case:
        return lambda score, b, h, i, j: torch.tanh(score / 30.0) * 30.0
    if isinstance(bias, ALiBi):
        slopes = torch.tensor(bias.slopes)
        return lambda score, b, h, i, j: score - slopes[h] * (i - j).abs()
    if isinstance(bias, Relative):
        table = torch.from_numpy(bias.table)
        middle = table.shape[-1] // 2
        return lambda score, b, h, i, j: score + table[h, j - i + middle]
    return case["score_mod"]


if __name__ == "__main__":
    main()
