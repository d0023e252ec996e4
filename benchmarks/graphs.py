"""Attention with trained biases for the edges of a graph, and for the pairs of a molecule: both passes, in float32.

    python benchmarks/graphs.py   # a table, and benchmarks/results/graphs-<CPU>-<BLAS kernel>.json

Graphs are random, with 4 heads of width 32. PyTorch computes them by scattering, as libraries for graphs do, and
triangle attention by `scaled_dot_product_attention`. Memory is the growth of the process in a first call.
"""

from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import torch
from cpu import interleaved, save, started
from huggingface import memory

from cqs.autograd import attention
from cqs.masks import Ranges

H, D = 4, 32
ROUNDS = 3
Forwards = tuple[list[torch.Tensor], dict[str, Callable[[], torch.Tensor]]]  # trained tensors, and the contestants


def graph(n_nodes: int, degree: int, n_hubs: int = 0) -> Forwards:
    """Return attention along edges. Each hub has edges from a quarter of the nodes."""
    degrees = torch.full((n_nodes,), degree)
    degrees[torch.randperm(n_nodes)[:n_hubs]] = n_nodes // 4
    targets = torch.repeat_interleave(degrees)
    sources, stops = torch.randint(n_nodes, targets.shape), degrees.cumsum(0)
    q, k, v, bias = trained = _trained(*[(n_nodes, H, D)] * 3, (len(targets), H))

    def by_ranges() -> torch.Tensor:
        qkv = (x.transpose(0, 1) for x in (q, k[sources], v[sources]))
        return attention(*qkv, mask=Ranges(stops - degrees, stops), bias=bias.T[:, None]).transpose(0, 1)

    def by_scattering() -> torch.Tensor:
        scores, zeros = (q[targets] * k[sources]).sum(-1) * D**-0.5 + bias, torch.zeros(n_nodes, H)
        most = zeros.scatter_reduce(0, targets[:, None].expand(-1, H), scores.detach(), "amax", include_self=False)
        weights = (scores - most[targets]).exp()
        weights = weights / zeros.index_add(0, targets, weights)[targets]
        return torch.zeros_like(q).index_add(0, targets, weights[..., None] * v[sources])

    return trained, {"cqs": by_ranges, "torch": by_scattering}


def triangles(n_tokens: int) -> Forwards:
    """Return AlphaFold's triangle attention around the starting node. A tenth of the tokens is padding."""
    q, k, v, bias = trained = _trained(*[(n_tokens, H, n_tokens, D)] * 3, (H, n_tokens, n_tokens))
    is_token = (torch.arange(n_tokens) < 0.9 * n_tokens).repeat(n_tokens, 1, 1, 1)
    sdpa = torch.nn.functional.scaled_dot_product_attention
    return trained, {
        "cqs": lambda: attention(q, k, v, bias=bias, mask=is_token),
        "torch": lambda: sdpa(q, k, v, bias.masked_fill(~is_token, -torch.inf)),
    }


CASES = {
    "50,000 nodes, 4 edges each": partial(graph, 50_000, 4),
    "50,000 nodes, 16 edges each": partial(graph, 50_000, 16),
    "the same and 8 hubs": partial(graph, 50_000, 16, 8),
    "triangles of 64 tokens": partial(triangles, 64),
    "triangles of 256 tokens": partial(triangles, 256),
}


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for case, make in CASES.items():
        trained, forwards = make()
        torch.testing.assert_close(*(forward() for forward in forwards.values()))
        seconds = interleaved({who: partial(_step, trained, f) for who, f in forwards.items()}, rounds, pause=0.05)
        with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
            n_bytes = {who: pool.submit(_peak_bytes, case, who).result() for who in forwards}
        rows.append({"case": case, "seconds": seconds, "bytes": n_bytes})
        print(f"{case:28}", *(f" {who} {seconds[who]:.2f} s {n_bytes[who] / 2**20:.0f} MiB" for who in forwards))
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("graphs", machine, rows=rows)


def _trained(*shapes: tuple[int, ...]) -> list[torch.Tensor]:
    return [torch.randn(shape, requires_grad=True) for shape in shapes]


def _step(trained: list[torch.Tensor], forward: Callable[[], torch.Tensor]) -> object:
    return torch.autograd.grad(forward().sum(), trained)


def _peak_bytes(case: str, who: str) -> int:
    trained, forwards = triangles(32)  # loads the kernels
    _step(trained, forwards[who])
    trained, forwards = CASES[case]()
    Path("/proc/self/clear_refs").write_text("5")  # reset the peak
    before = memory("VmRSS")
    _step(trained, forwards[who])
    return memory("VmHWM") - before


if __name__ == "__main__":
    main()
