"""A warning for a backward pass that lacks an option of its forward pass, such as `is_causal` or a window.

A query's weights sum to at most 1, whatever sinks or keys of other calls its log-sum-exp includes. So a larger sum
shows that the log-sum-exp belongs to other scores. Queries at both ends tell most: a causal mask hid the most keys from
the first ones, and a window from the last ones.
"""

import numpy as np

from cqs.backend.blas import single_threaded_blas
from cqs.caller_warnings import warn_caller
from cqs.problem import AttentionProblem
from cqs.second_pass.checks import MOST_SUM
from cqs.sources import ArrayInput, InputSource, NpyInput
from cqs.types import Array

__all__ = ["warn_of_unfit_lse"]

_QUERIES = 4  # at each end
_KEYS_PER_QUERY = 16  # of the call; with more keys than that, whole rows would add much to its time
_BLOCK = 256  # keys
_ROUNDING = 2**-6  # of the largest possible score: another kernel may have rounded its factors, and it, to bfloat16


def warn_of_unfit_lse(problem: AttentionProblem, inputs: InputSource, lse: Array, is_causal: bool) -> None:
    """Warn if some weights of the first head are too large. The problem must have no other mask than `is_causal`.

    Only arrays of NumPy and .npy files are looked at, so that no GPU waits for this, and no chunk is decoded twice.
    """
    are_cheap = isinstance(lse, np.ndarray) and all(isinstance(x, ArrayInput | NpyInput) for x in (inputs.q, inputs.k))
    if not are_cheap or lse.size == 0 or problem.n_keys == 0:
        return
    head, T = (0,) * (lse.ndim - 1), problem.n_queries
    ends = range(min(_QUERIES, T)), range(max(T - _QUERIES, 0), T)
    rows = np.array([*ends[0], *ends[1]])
    q = np.concatenate([inputs.q.read(head, end.start, end.stop) for end in ends]).astype(lse.dtype, copy=False)
    n_keys = min(problem.n_keys, T if is_causal else _KEYS_PER_QUERY * T)

    def largest_sum(rounding: float) -> float:
        sums = np.zeros(len(rows), lse.dtype)
        for start in range(0, n_keys, _BLOCK):
            k = inputs.k.read(head, start, min(start + _BLOCK, n_keys)).astype(lse.dtype, copy=False)
            exponents = problem.scale * (q @ k.T) - lse[head][rows, None]
            if rounding:
                exponents -= rounding * abs(problem.scale) * (np.abs(q) @ np.abs(k).T)
            is_seen = np.arange(start, start + len(k)) <= rows[:, None] if is_causal else True
            sums += np.exp(exponents).sum(axis=-1, where=is_seen)
        return float(np.fmax.reduce(sums))

    with np.errstate(all="ignore"), single_threaded_blas():
        if not (largest_sum(0) > MOST_SUM and (least := largest_sum(_ROUNDING)) > MOST_SUM):
            return
    message = f"`lse` does not fit these scores: the weights of a query sum to at least {least:.3g}, not to 1, "
    message += "so the gradients are wrong; repeat the options of its call, such as `is_causal`, `mask` and `scale`"
    warn_caller(message)
