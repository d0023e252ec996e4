"""Warnings for a backward pass that lacks an option of its forward pass, such as `is_causal`, or some of its keys.

A query's weights sum to at most 1, whatever sinks or keys of other calls its log-sum-exp includes. So a larger sum
shows that the log-sum-exp belongs to other scores. Queries at both ends tell most: a causal mask hid the most keys from
the first ones, and a window from the last ones.
"""

from math import exp, log

import numpy as np

from cqs.backend.arrays import namespace_of, plain_arithmetic
from cqs.backend.blas import single_threaded_blas
from cqs.backward.source import GradientSource
from cqs.caller_warnings import warn_caller
from cqs.second_pass.checks import MOST_SUM
from cqs.sources import ArrayInput, Input, NpyInput
from cqs.types import Array

__all__ = ["warn_of_incomplete_lse", "warn_of_unfit_lse"]

_FIRST, _LAST = 16, 4  # queries
_KEYS_PER_QUERY = 16  # of the call; with more keys than that, whole rows would add much to its time
_BLOCK = 256  # keys
_MOST_SPANS = 8  # of the keys of a query; each is compared with every block
_ROUNDING = 2**-6  # of the largest possible score: another kernel may have rounded its factors, and it, to bfloat16
_ULPS = 128  # of a log-sum-exp, by which two passes may differ


def warn_of_unfit_lse(source: GradientSource, lse: Array, dlse: Array | None) -> None:
    """Warn if some weights of the first head are too large. Scores must not be changed by a bias or the like.

    q and k must be arrays of NumPy or .npy files, so that no GPU waits for this, and their chunks are decoded once.
    The mask must be a rule with few spans, so that it is cheap to ask, and no function of the caller is called.
    """
    problem, inputs = source.problem, source.inputs
    are_cheap = isinstance(lse, np.ndarray) and all(isinstance(x, ArrayInput | NpyInput) for x in (inputs.q, inputs.k))
    if not are_cheap or lse.size == 0 or problem.n_keys == 0 or not 0 < problem.mask.most_spans <= _MOST_SPANS:
        return
    head, T = (0,) * (lse.ndim - 1), problem.n_queries
    ends = range(min(_FIRST, T)), range(max(T - _LAST, 0), T)
    rows, n_keys = np.array([*ends[0], *ends[1]]), min(problem.n_keys, _KEYS_PER_QUERY * T)
    starts, stops = problem.mask.at(head).all_spans(rows, range(n_keys))[..., None]

    def rows_of(x: Input) -> Array:
        return np.concatenate([x.read(head, end.start, end.stop) for end in ends]).astype(lse.dtype, copy=False)

    def sums_of_weights(rounding: float) -> Array:
        q, sums = rows_of(inputs.q), np.zeros(len(rows), lse.dtype)
        for start in range(0, n_keys, _BLOCK):
            stop = min(start + _BLOCK, n_keys)
            keys = np.arange(start, stop)
            is_seen = ((starts <= keys) & (keys < stops)).any(axis=0)
            if not is_seen.any():
                continue
            k = inputs.k.read(head, start, stop).astype(lse.dtype, copy=False)
            exponents = problem.scale * (q @ k.T) - lse[head][rows, None]
            if rounding:
                exponents -= rounding * abs(problem.scale) * (np.abs(q) @ np.abs(k).T)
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


def warn_of_incomplete_lse(lse: Array, rest: Array) -> None:
    """Warn if weights were normalised for `is_complete` by more than rounding. `rest` is the logarithm of their sum."""
    xp = namespace_of(lse=lse)
    with plain_arithmetic():
        rounding = _ULPS * xp.finfo(lse.dtype).eps * xp.abs(lse)
        is_short = rest + rounding < -log(MOST_SUM)
    if xp.any(is_short):
        least = exp(float(xp.min(xp.where(is_short, rest, xp.zeros_like(rest)))))
        message = f"`is_complete=True`, but the weights of a query sum to {least:.3g}, not to 1. If `lse` includes "
        message += "keys of another call or huge sink logits, the gradients are wrong; leave out `is_complete` then"
        warn_caller(message)
