"""Short calls: the time for one query, with the shortcut to the kernel and through worker and tiler.

    python benchmarks/short_calls.py    # a table, and benchmarks/results/short_calls-<CPU>-<BLAS kernel>.json

Tensors have the sizes of a layer of SmolLM2-135M, with 128 tokens in its cache. Each call follows a pause, so that it
begins cold, as between the layers of a model. Needs PyTorch.
"""

from functools import partial

import torch
from cpu import describe_machine, interleaved, save

import cqs

H, G, S, D = 9, 3, 128, 64
ROUNDS = 200


def main() -> None:
    """Run the benchmark and report."""
    q, (k, v), rows = torch.randn(1, H, 1, D), torch.randn(2, 1, G, S, D), []
    options = {"scale": 0.1, "softcap": 50.0, "sink_logits": torch.randn(H), "bias": torch.randn(H, 1, S)}
    for name, value in options.items():
        call = partial(cqs.attention, q, k, v, **{name: value})
        contestants = {"shortcut": call, "worker": partial(call, progress=False)}  # any `progress` takes the long way
        seconds = interleaved(contestants, ROUNDS, pause=0.01, calls=1)
        rows.append({"option": name, "seconds": seconds})
        print(f"{name:12}" + "".join(f"  {by} {1e3 * x:5.2f} ms" for by, x in seconds.items()), flush=True)
    save("short_calls", describe_machine(), rows=rows)


if __name__ == "__main__":
    main()
