"""Exercises of notebook 04: the Workers."""

import math
from collections.abc import Callable, Sequence

import numpy as np

from checks.forms import function, whole_number
from checks.verdict import exercise

__all__ = ["check_lse", "check_overflow"]


@exercise(
    hint="the sum is 1000 exp(x). A float32 ends at `np.finfo(np.float32).max`, and its logarithm is 88.7.",
    right="log(3.4e38 / 1000) = 81.8. A trained model without the scale 1/sqrt(D) comes near it: see notebook 09.",
    form=whole_number(),
)
def check_overflow(score: int) -> str | None:
    """Check the largest whole score of 1000 keys whose exponentials have a finite sum in float32."""
    mistakes = {
        88: "exp(88) = 1.65e38 is still a float32, if barely. But here are a thousand of them.",
        82: "1000 exp(82) = 4.09e38, and a float32 ends at 3.40e38. That is nearly it.",
        702: "That is where float64 ends. The question is about float32, with 8 bits for the exponent.",
        4: "That is where float16 ends. float32 reaches further.",
    }
    if score in mistakes:
        return mistakes[score]
    limit = math.log(np.finfo(np.float32).max / 1000)
    if score > limit:
        return f"1000 exp({score}) is infinite in float32, and 1000 exp({score - 1}), too."
    return (
        f"1000 exp({score + 1}) is {1000 * math.exp(score + 1):.2e}, which float32 has." if score + 1 < limit else None
    )


@exercise(
    hint="with t the largest score, it is t + log(sum of exp(s - t)). What if t is -inf, or there is no t?",
    right="No exponent is above 0, so nothing overflows; the largest term is 1, so the sum cannot vanish.",
    form=function("a function of a list of floats that returns a float"),
)
def check_lse(lse: Callable[[Sequence[float]], float]) -> str | None:
    """Check a function that returns the log-sum-exp of a list, which may be empty or have large or infinite scores."""
    cases = [
        ([math.log(2), math.log(3)], math.log(5), "the exponentials are 2 and 3, and their sum is 5."),
        ([math.log(2), math.log(3), math.log(5)], math.log(10), "the exponentials are 2, 3 and 5: their sum is 10."),
        ([1000.0, 1000.0], 1000 + math.log(2), "exp(1000) overflows. Subtract the largest score before exp."),
        ([-1000.0, -1001.0], -1000 + math.log1p(math.exp(-1)), "exp(-1000) is 0. Subtract the largest score."),
        ([1000.0, -1000.0], 1000.0, "take the largest score for t, not the first, the last or the mean."),
        ([-1000.0, 1000.0], 1000.0, "take the largest score for t, not the first, the last or the mean."),
        ([0.0, 1000.0, 0.0], 1000.0, "take the largest score for t, wherever it is."),
        ([2.0, -math.inf], 2.0, "a hidden key has score -inf and adds exp(-inf) = 0."),
        ([-math.inf, 2.0], 2.0, "the first key may be hidden while others are seen, as under a window."),
        ([-math.inf, -math.inf], -math.inf, "a query that sees no key: -inf - (-inf) is NaN. Treat this t apart."),
        ([], -math.inf, "an empty sum is 0, and log 0 = -inf: this is the identity of merging."),
    ]
    for scores, expected, remark in cases:
        try:
            with np.errstate(all="ignore"):
                answer = lse(list(scores))
        except Exception as error:  # an answer may raise anything
            return f"On the scores {scores} it raised {type(error).__name__}: {error}. About this case: {remark}"
        if answer is None:
            return "Your function returns nothing: end it with `return`."
        if not math.isclose(answer, expected, rel_tol=1e-6, abs_tol=1e-9):  # float32 is exact enough
            return f"Of the scores {scores} it made {answer}, and not {expected:.6g}. About this case: {remark}"
    return None
