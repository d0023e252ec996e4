"""Calls as users write them, which a type checker must accept: mypy reads this file, and nothing runs it."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import numpy.typing as npt
import torch

import cqs
from cqs.masks import Blocks, Causal, Dense, Documents, KeyLengths, KeyLists, Ranges, SlidingWindow
from cqs.plot import load_bars, memory_against_tokens
from cqs.scores import ALiBi
from cqs.testing import assert_exact
from cqs.verify import verify_rows


def calls(wants_lse: bool) -> None:
    """Pass options in the forms that the documentation describes."""
    x = np.zeros((2, 8, 4), np.float32)
    out = cqs.attention(x, x, x, mask=np.ones((8, 8), bool), bias=ALiBi([0.5, 0.25]), out="out.npy")
    out, lse = cqs.attention(x, x, x, mask=Documents([3, 5]) & ~Causal([3, 5]), return_lse=True)
    cqs.attention("q.npy", "k.npy", "v.npy", mask=KeyLengths([4, 2]) | SlidingWindow(3), return_lse=wants_lse)
    cqs.attention(x, x, x, mask=Documents(np.array([3, 5]), np.array([3, 5])), bias=ALiBi(np.array([0.5, 0.25])))
    cqs.autograd.attention(x, x, x, mask=Causal(np.array([3, 5])), return_lse=wants_lse, engine=ThreadPoolExecutor(2))
    cqs.plan((2, 8, 4), (2, 8, 4), (2, 8, 4), mask=np.ones((8, 8), bool), memory="1 GiB")
    cqs.attention_map(x, x, lse, rows=np.array([0, 3]), columns=[0, 1])
    load_bars(np.array([3.0, 4.0]))
    memory_against_tokens({"tiles": (np.array([10, 20]), [1.5, 3.0])})
    assert_exact(out, x, x, x, mask=np.ones((8, 8), bool), lse=lse)
    verify_rows(out, x, x, x, mask=np.ones((8, 8), bool), bias=ALiBi((0.5, 0.25)))


def calls_with_tensors(x: torch.Tensor, lengths: npt.NDArray[np.int32]) -> torch.Tensor:
    """Pass tensors wherever arrays are taken, and return one."""
    cqs.attention(x, x, x, mask=Documents(lengths) & Documents(x, x) & KeyLengths(x) & Causal(x), bias=ALiBi(x))
    cqs.attention(x, x, x, mask=Blocks(x, 4) | Dense(x) | KeyLists(x) | Ranges(x, x), progress=max)
    assert_exact(x, x, x, x, bias=x, sink_logits=x, lse=x)
    verify_rows(x, x, x, x, bias=x, sink_logits=x, lse=x)
    return cqs.autograd.attention(x, x, x)
