"""Windows in images and videos: `Neighborhood` beside the same mask as an array, no mask, and PyTorch with the array.

    python benchmarks/neighborhoods.py            # a table, and benchmarks/results/neighborhoods-<CPU>-<BLAS>.json
    python benchmarks/neighborhoods.py --heads 1  # not saved, as with any other option

Medians of interleaved calls of both passes, for 16,384 tokens and heads of width 64. Making the array is not timed.
"""

import argparse
from functools import partial
from typing import Any

import torch
from cpu import describe_machine, interleaved, save
from torch.nn.functional import scaled_dot_product_attention

from cqs.autograd import attention
from cqs.masks import Neighborhood

N = 16_384
IMAGE, VIDEO = (128, 128), (16, 32, 32)
MASKS = {
    "image, 7 x 7": Neighborhood(IMAGE, 7),
    "the same, dilated by 4": Neighborhood(IMAGE, 7, dilation=4),
    "image, 31 x 31": Neighborhood(IMAGE, 31),
    "video, 5 x 11 x 11": Neighborhood(VIDEO, (5, 11, 11)),
    "video, 9 x 15 x 15": Neighborhood(VIDEO, (9, 15, 15)),
    "video, along time": Neighborhood(VIDEO, (16, 1, 1)),
    "video, 3 whole frames": Neighborhood(VIDEO, (3, 32, 32)),
}


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--heads", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    options, rows = parser.parse_args(), []
    qkv = [torch.randn(1, options.heads, N, 64, requires_grad=True) for _ in "qkv"]
    for name, mask in MASKS.items():
        array = torch.from_numpy(mask.block(range(N), range(N)))
        ways = {
            "rule": partial(attention, mask=mask),
            "array": partial(attention, mask=array),
            "no mask": attention,
            "PyTorch": partial(scaled_dot_product_attention, attn_mask=array),
        }
        seconds = interleaved({way: partial(both_passes, f, qkv) for way, f in ways.items()}, options.rounds, calls=1)
        rows.append({"mask": name, "visible": mask.count(range(N), range(N)) / N**2, "seconds": seconds})
        print(f"{name:24}", *(f" {way} {time:.2f} s" for way, time in seconds.items()), flush=True)
    if options == parser.parse_args([]):
        save("neighborhoods", describe_machine(), heads=options.heads, rows=rows)


def both_passes(attend: Any, qkv: list[torch.Tensor]) -> None:
    out = attend(*qkv)
    torch.autograd.grad(out, qkv, out.detach())


if __name__ == "__main__":
    main()
