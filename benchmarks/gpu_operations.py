"""Count what attention of tensors would launch and hold on a GPU. It needs no GPU, and measures no time.

    python benchmarks/gpu_operations.py

Tensors without numbers stand in for those of a GPU with 80 GiB, and count as finite. Each operation takes the host
about the same time whatever its size, so many small ones leave a GPU idle. So does each wait for an answer.
"""

import argparse
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode

import cqs
from cqs.masks import Causal, KeyLengths, Random, SlidingWindow
from cqs.scores import ALiBi

LLAMA, GPT, BERT = (1, 32, 8, 8192, 8192, 128), (8, 12, 12, 1024, 1024, 64), (32, 12, 12, 512, 512, 64)
CASES: list[tuple[str, tuple[int, ...], dict[str, Any]]] = [
    ("causal", LLAMA, {"is_causal": True}),
    ("causal, budget of 2 GiB", LLAMA, {"is_causal": True, "memory": "2 GiB"}),
    ("one head, budget of 2 GiB", (1, 1, 1, 16384, 16384, 64), {"memory": "2 GiB"}),
    ("window of 1024", LLAMA, {"mask": SlidingWindow(1024)}),
    ("causal, ALiBi", LLAMA, {"is_causal": True, "bias": ALiBi.standard(32)}),
    ("causal", GPT, {"is_causal": True}),
    ("causal, random as of dropout", GPT, {"mask": Causal() & Random(0.9)}),
    ("padded", BERT, {"mask": KeyLengths(range(16, 513, 16))}),
    ("padded caches", (32, 32, 8, 1, 4096, 128), {"mask": KeyLengths(range(128, 4097, 128))}),
]


class Counting(TorchDispatchMode):
    """Counts operations other than views, questions that the host waits for, and the most bytes of new tensors."""

    n_operations = n_waits = held_bytes = peak_bytes = 0
    answer = False

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function.overloadpacket.__name__
        if name == "_local_scalar_dense":
            self.n_waits += 1
            return self.answer
        self.answer = {"all": True, "any": False}.get(name, self.answer)  # all numbers are ordinary, and none is odd
        result = function(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and not (function.is_view or name == "_unsafe_view"):
            self.n_operations += 1
            if not function._schema.is_mutable:
                storage = result.untyped_storage()
                self._hold(storage.nbytes())
                weakref.finalize(storage, self._hold, -storage.nbytes())
        return result

    def _hold(self, n_bytes: int) -> None:
        self.held_bytes += n_bytes
        self.peak_bytes = max(self.peak_bytes, self.held_bytes)


@contextmanager
def meta_as_gpu() -> Iterator[None]:
    """Make cqs take tensors on PyTorch's device "meta" for tensors on a GPU."""
    memory = {"memory_reserved": lambda _: 0, "memory_allocated": lambda _: 0, "mem_get_info": lambda _: [80 << 30] * 2}
    with (
        patch.object(torch.Tensor, "is_cuda", property(lambda x: x.is_meta)),
        patch.multiple(torch.cuda, **memory),
        patch("cqs.graphs._is_recorded", return_value=False),
        patch("cqs.call.check_inputs"),
        patch("cqs.backward.call.check_inputs"),
    ):
        yield


def counted(call: Callable[[], Any]) -> str:
    """Return the counts of a call, as cells of a table."""
    with meta_as_gpu(), Counting() as counts:
        call()
    return f"{counts.n_operations:,} | {counts.n_waits:,} | {counts.peak_bytes / 2**30:.2f}"


def row(name: str, sizes: tuple[int, ...], options: dict[str, Any]) -> str:
    """Count both passes in bfloat16."""
    (B, H, G, T, S, D), empty = sizes, partial(torch.empty, device="meta")
    q, k = empty(B, H, T, D).bfloat16(), empty(B, G, S, D).bfloat16()
    forward = partial(cqs.attention, q, k, k, **options)
    backward = partial(cqs.attention_backward, q, q, k, k, empty(B, H, T, D), empty(B, H, T), **options)
    return f"| {name} | {', '.join(map(str, sizes))} | {counted(forward)} | {counted(backward)} |"


def main() -> None:
    """Print the table."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print("| | B, H, G, T, S, D | forward: operations | waits | GiB | backward: operations | waits | GiB |")
    print("| --- " * 8 + "|")
    for case in CASES:
        print(row(*case), flush=True)


if __name__ == "__main__":
    main()
