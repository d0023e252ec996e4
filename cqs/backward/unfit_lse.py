"""A warning for a backward pass that lacks an option of its forward pass, such as `is_causal` or a window.

A query's weights sum to at most 1, whatever sinks or keys of other calls its log-sum-exp includes. So a larger sum
shows that the log-sum-exp belongs to other scores. Queries at both ends tell most: a causal mask hid the most keys from
the first ones, and a window from the last ones.
"""

import numpy as np

from cqs.backend.blas import single_threaded_blas
from cqs.backward.source import GradientSource
from cqs.caller_warnings import warn_caller
from cqs.second_pass.checks import MOST_SUM
from cqs.sources import ArrayInput, Input, NpyInput
from cqs.types import Array

__all__ = ["warn_of_unfit_lse"]

_FIRST, _LAST = 16, 4  # queries
_KEYS_PER_QUERY = 16  # of the call; with more keys than that, whole rows would add much to its time
_BLOCK = 256  # keys
_ROUNDING = 2**-6  # of the largest possible score: another kernel may have rounded its factors, and it, to bfloat16


def warn_of_unfit_lse(source: GradientSource, lse: Array, dlse: Array | None, is_causal: bool) -> None:
    """Warn if some weights of the first head are too large. The problem must have no other mask than `is_causal`.

    q and k must be arrays of NumPy or .npy files, so that no GPU waits for this, and their chunks are decoded once.
    """
    problem, inputs = source.problem, source.inputs
    are_cheap = isinstance(lse, np.ndarray) and all(isinstance(x, ArrayInput | NpyInput) for x in (inputs.q, inputs.k))
    if not are_cheap or lse.size == 0 or problem.n_keys == 0:
        return
    head, T = (0,) * (lse.ndim - 1), problem.n_queries
    ends = range(min(_FIRST, T)), range(max(T - _LAST, 0), T)
    rows, n_keys = np.array([*ends[0], *ends[1]]), min(problem.n_keys, T if is_causal else _KEYS_PER_QUERY * T)

    def rows_of(x: Input) -> Array:
        return np.concatenate([x.read(head, end.start, end.stop) for end in ends]).astype(lse.dtype, copy=False)

    def sums_of_weights(rounding: float) -> Array:
        q, sums = rows_of(inputs.q), np.zeros(len(rows), lse.dtype)
        for start in range(0, n_keys, _BLOCK):
            k = inputs.k.read(head, start, min(start + _BLOCK, n_keys)).astype(lse.dtype, copy=False)
            exponents = problem.scale * (q @ k.T) - lse[head][rows, None]
            if rounding:
                exponents -= rounding * abs(problem.scale) * (np.abs(q) @ np.abs(k).T)
            is_seen = np.arange(start, start + len(k)) <= rows[:, None] if is_causal else True
            sums += np.fmax(np.exp(exponents), 0).sum(axis=-1, where=is_seen)  # without NaN
        return sums

    with np.errstate(all="ignore"), single_threaded_blas():
        if sums_of_weights(0).max() <= MOST_SUM:
            return
        # padding may have any log-sum-exp if the loss does not depend on it
        is_used = rows_of(source.dout).any(axis=-1) | (dlse is not None and dlse[head][rows] != 0)
        least = sums_of_weights(_ROUNDING).max(where=is_used, initial=0)
    if least > MOST_SUM:
        message = f"`lse` does not fit these scores: the weights of a query sum to at least {least:.3g}, not to 1, "
        message += "so the gradients are wrong; repeat the options of its call, such as `is_causal`, `mask` and `scale`"
        warn_caller(message)
