"""Exercises of notebook 11: what a language model looks at."""

from collections.abc import Callable, Sequence

from checks.forms import function, number, whole_number
from checks.verdict import exercise

__all__ = ["check_copy", "check_equal_share", "check_sinks"]

_SHARE = (1 + 1 / 2 + 1 / 3 + 1 / 4) / 4


@exercise(
    hint="token 0 gives all of its attention to itself, token 1 gives it a half. Take the mean over the four queries.",
    right="(1 + 1/2 + 1/3 + 1/4) / 4 = 25/48. With 600 tokens the same sum gives 1.2 %.",
    form=number(),
)
def check_equal_share(share: float) -> str | None:
    """Check the share of attention that the first of four tokens gets if all visible tokens get equal weights."""
    if abs(share - _SHARE) < 0.005:
        return None
    if abs(share - 100 * _SHARE) < 0.5:
        return "That is in percent. A share is a number from 0 to 1."
    if abs(share - 4 * _SHARE) < 0.02:
        return "That is the sum over the four queries. Each query has one unit of attention to give, so take the mean."
    if share == 0.25:
        return "That would be right if every token saw all four. But token 0 only sees itself."
    return f"{share:g} is not the mean of what the four queries give to token 0: 1, 1/2, and so on."


@exercise(
    hint="a sink is a token that gets only its own value from attention. What does token 1 get here?",
    right=(
        "All values that these tokens see are equal, and so is any weighted mean of them. So the three stay equal in "
        "every layer, and share the attention. Try it with the model."
    ),
    form=whole_number(),
)
def check_sinks(n_sinks: int) -> str | None:
    """Check the number of attention sinks of a text that starts with the same token three times."""
    if n_sinks == 3:
        return None
    if n_sinks == 1:
        return "Token 1 sees two keys, but their values are equal. What is a weighted mean of two equal values?"
    if n_sinks == 2:
        return "What is true for token 1 is also true for token 2."
    if n_sinks < 1:
        return "The first token sees nothing but itself, so there is at least one."
    return f"Only the first tokens are equal. Token {n_sinks - 1} sees values that differ from its own."


@exercise(
    hint="find the last place before the end that has the same token as the end, and return the token after it.",
    right="This needs no knowledge of the language: it works for names that the model has never seen.",
    form=function("a function of a list of tokens that returns a token, or None"),
)
def check_copy(predict: Callable[[Sequence[str]], str | None]) -> str | None:
    """Check a function that predicts the next token as an induction head does."""
    cases = {
        "the cat sat on the": ("cat", "the token after the earlier `the`"),
        "a b a c a": ("c", "the last earlier `a` counts, and not the first"),
        "one two three": (None, "`three` has not occurred before"),
        "x a c a c a b a": ("b", "the last earlier `a` counts, however often another token has followed it"),
        "a b a c": (None, "only the last token counts, and `c` has not occurred before"),
        "then came the": (None, "`then` is another token than `the`"),
        "no no": ("no", "after the first `no` comes a `no`"),
        "tick": (None, "there is nothing before it"),
    }
    for text, (expected, remark) in cases.items():
        prediction = predict(text.split())
        if prediction != expected:
            return f"After {text.split()} your function returns {prediction!r}, and not {expected!r}: {remark}."
    return None
