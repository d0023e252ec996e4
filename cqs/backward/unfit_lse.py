"""A warning for a backward pass that lacks an option of its forward pass, such as `is_causal`.

A query's weights sum to at most 1, whatever sinks or keys of other calls its log-sum-exp includes. So a larger sum over
a few keys shows that the log-sum-exp belongs to other scores. The first queries tell most: if attention was causal,
they saw the fewest keys.
"""

import numpy as np

from cqs.caller_warnings import warn_caller
from cqs.problem import AttentionProblem
from cqs.second_pass.checks import MOST_SUM
from cqs.sources import ArrayInput, InputSource, NpyInput
from cqs.types import Array

__all__ = ["warn_of_unfit_lse"]

_TOKENS = 16
_ROUNDING = 2**-6  # of the largest possible score: another kernel may have rounded its factors, and it, to bfloat16


def warn_of_unfit_lse(problem: AttentionProblem, inputs: InputSource, lse: Array, is_causal: bool) -> None:
    """Warn if the first weights of the first head are too large. The problem must have no other mask than `is_causal`.

    Only arrays of NumPy and .npy files are looked at, so that no GPU waits for this, and no chunk is decoded twice.
    """
    are_cheap = isinstance(lse, np.ndarray) and all(isinstance(x, ArrayInput | NpyInput) for x in (inputs.q, inputs.k))
    if not are_cheap or lse.size == 0 or problem.n_keys == 0:
        return
    head = (0,) * (lse.ndim - 1)
    q, k = (x.read(head, 0, min(x.shape[-2], _TOKENS)).astype(lse.dtype, copy=False) for x in (inputs.q, inputs.k))
    with np.errstate(all="ignore"):
        exponents = problem.scale * (q @ k.T) - lse[head][: len(q), None]
        is_seen = np.tri(len(q), len(k), dtype=np.bool_) if is_causal else np.True_
        if not (np.exp(exponents).sum(axis=-1, where=is_seen) > MOST_SUM).any():
            return
        exponents -= _ROUNDING * abs(problem.scale) * (np.abs(q) @ np.abs(k).T)
        least = np.fmax.reduce(np.exp(exponents).sum(axis=-1, where=is_seen))
    if least > MOST_SUM:
        message = f"`lse` does not fit these scores: the weights of a query sum to at least {least:.3g}, not to 1, "
        message += "so the gradients are wrong; repeat the options of its call, such as `is_causal` and `scale`"
        warn_caller(message)
