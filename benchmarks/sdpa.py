"""A layer of PyTorch's own Transformer: time and memory with PyTorch's attention, and with cqs in its place.

    python benchmarks/sdpa.py                # a table, and benchmarks/results/sdpa-<CPU>-<BLAS kernel>.json
    python benchmarks/sdpa.py --tokens 512   # other lengths; not saved

The layer has 8 heads of width 64, in float32, and gets one sequence. Both take turns, and times are medians. Memory is
the growth of the resident set during one pass, in a separate process that has warmed up with 256 tokens.
"""

import argparse
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from itertools import product
from pathlib import Path

import torch
from cpu import describe_machine, interleaved, save
from huggingface import memory

import cqs
from cqs.machine import available_cpus

LENGTHS = (256, 2048, 8192)
DROPOUT = {"inference": 0.0, "training": 0.0, "training with dropout": 0.1}
CONTESTANTS = {"torch": nullcontext, "cqs": cqs.autograd.replace_sdpa}


def main() -> None:
    """Run the benchmark and report, or print the memory of one contestant."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, nargs="+", default=LENGTHS)
    parser.add_argument("--one", nargs=2, help="print the bytes of one case and contestant")
    options = parser.parse_args()
    torch.set_num_threads(available_cpus())
    torch.backends.mha.set_fastpath_enabled(False)  # which does not call `scaled_dot_product_attention`
    if options.one:
        print(growth(*options.one, options.tokens[0]))
        return
    machine, rows = describe_machine(), []
    print(", ".join(f"{name}: {value}" for name, value in machine.items()))
    for case, n in product(DROPOUT, options.tokens):
        is_long = n > 4096
        passes = {by: one_pass(case, by, n) for by in CONTESTANTS}
        seconds = interleaved(passes, rounds=3 if is_long else 15, calls=1 if is_long else 2)
        command = [sys.executable, __file__, "--tokens", str(n), "--one", case]
        n_bytes = {by: int(subprocess.check_output([*command, by])) for by in CONTESTANTS}
        rows.append({"case": case, "tokens": n, "seconds": seconds, "bytes": n_bytes})
        cells = (f"  {by} {seconds[by]:7.3f} s {n_bytes[by] / 2**20:5.0f} MiB" for by in CONTESTANTS)
        print(f"{case:22} {n:6}" + "".join(cells), flush=True)
    if options.tokens == LENGTHS:
        save("sdpa", machine, rows=rows)


def one_pass(case: str, by: str, n_tokens: int) -> Callable[[], None]:
    """Return a function that passes a sequence through a layer, and for training back again."""
    is_training, x = case != "inference", torch.randn(1, n_tokens, 512)
    layer = torch.nn.TransformerEncoderLayer(512, 8, dropout=DROPOUT[case], batch_first=True).train(is_training)

    def run() -> None:
        with CONTESTANTS[by](), torch.set_grad_enabled(is_training):
            out = layer(x)
            if is_training:
                out.square().sum().backward()

    return run


def growth(case: str, by: str, n_tokens: int) -> int:
    """Return by how many bytes the resident set grows during one pass."""
    one_pass(case, by, 256)()
    run = one_pass(case, by, n_tokens)
    Path("/proc/self/clear_refs").write_text("5")  # reset the peak
    before = memory("VmRSS")
    run()
    return memory("VmHWM") - before


if __name__ == "__main__":
    main()
