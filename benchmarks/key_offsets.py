"""Errors of dq in the layers of Pythia-70M, whose keys have large offsets in common, and the time to keep them small.

    python benchmarks/key_offsets.py   # tables, and benchmarks/results/key_offsets-<CPU>-<BLAS kernel>.json

An error is the norm of the difference to float64, divided by the norm of dq. "as they are" is array code without the
pass that normalises weights. Needs PyTorch and `transformers`, which downloads the model.
"""

from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from cpu import describe_machine, interleaved, save
from torch.nn.functional import scaled_dot_product_attention
from transformers import AutoModel, AutoTokenizer

import cqs

MODEL, N, ROUNDS = "EleutherAI/pythia-70m", 512, 15
TEXT = Path(__file__).parents[1] / "docs" / "concepts.md"


def main() -> None:
    """Run the benchmark and report."""
    rows, times = [], {}
    for n, qkv in enumerate(layers()):
        rows.append({"layer": n, **errors_of(*qkv)})
        print(rows[-1], flush=True)
    dout, q, k, v = np.random.default_rng(0).standard_normal((4, 8, 2048, 64), np.float32)
    q[..., 0], k[..., 0] = 40, 200  # which adds 1000 to all scores
    given = dout, q, k, v, *cqs.attention(q, k, v, return_lse=True)
    for name, kernel in (("dlse", "numba"), ("as with AMX", "numba"), ("array code", "blockwise")):
        call = partial(cqs.attention_backward, *given, kernel=kernel)
        normalised = partial(call, dlse=dout[..., 0]) if name == "dlse" else partial(call, is_complete=True)
        with patch("cqs.backward.large_scores.uses_amx", return_value=name == "as with AMX"):
            times[name] = interleaved({"normalised": normalised, "as they are": call}, ROUNDS)
        print(name, times[name], flush=True)
    save("key_offsets", describe_machine(), rows=rows, seconds=times)


def layers() -> list[list[np.ndarray]]:
    """Return q, k and v of each layer."""
    model = AutoModel.from_pretrained(MODEL, dtype=torch.float32, attn_implementation="sdpa")
    tokens = AutoTokenizer.from_pretrained(MODEL)(TEXT.read_text("utf-8"), return_tensors="pt").input_ids[:, :N]
    watched = patch("torch.nn.functional.scaled_dot_product_attention", wraps=scaled_dot_product_attention)
    with torch.no_grad(), watched as attention:
        model(tokens)
    return [[x.numpy() for x in call.args[:3]] for call in attention.call_args_list]


def errors_of(q: np.ndarray, k: np.ndarray, v: np.ndarray) -> dict[str, Any]:
    """Return the largest log-sum-exp, and the error of each contestant."""
    dout = np.random.default_rng(0).standard_normal(q.shape, np.float32)

    def by_torch(dtype: torch.dtype) -> np.ndarray:
        *qkv, gradient = (torch.tensor(x, dtype=dtype, requires_grad=True) for x in (q, k, v, dout))
        return torch.autograd.grad(scaled_dot_product_attention(*qkv, is_causal=True), qkv[0], gradient)[0].numpy()

    def by_cqs(forward: str, backward: str, k: np.ndarray = k, is_complete: bool = True) -> np.ndarray:
        results = cqs.attention(q, k, v, is_causal=True, return_lse=True, kernel=forward)
        return cqs.attention_backward(
            dout, q, k, v, *results, is_causal=True, kernel=backward, is_complete=is_complete
        ).dq

    found = {
        "torch": by_torch(torch.float32),
        "compiled": by_cqs("numba", "numba"),
        "array code": by_cqs("numpy", "blockwise"),
        "as they are": by_cqs("numpy", "blockwise", is_complete=False),
        "centred": by_cqs("numba", "numba", k - k.mean(axis=-2, keepdims=True)),
    }
    exact, lse = by_torch(torch.float64), cqs.attention(q, k, v, is_causal=True, return_lse=True)[1]
    errors = {name: float(np.linalg.norm(dq - exact) / np.linalg.norm(exact)) for name, dq in found.items()}
    return {"lse": float(abs(lse).max()), "errors": errors}


if __name__ == "__main__":
    main()
