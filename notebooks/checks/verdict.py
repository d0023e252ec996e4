"""Verdicts on answers, and the decorator that makes a checker."""

import functools
import linecache
import textwrap
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from checks.forms import Form, WrongFormError

__all__ = ["Verdict", "exercise"]


@dataclass(frozen=True, repr=False)
class Verdict:
    """Whether an answer is right, with an explanation."""

    is_right: bool
    text: str

    def __repr__(self) -> str:
        return textwrap.fill(self.text, width=120, break_long_words=False)


def exercise(hint: str, right: str, form: Form) -> Callable[[Callable[..., str | None]], Callable[..., Verdict]]:
    """Make a checker from a function that returns what is wrong with an answer, or None if it is right.

    Parameters
    ----------
    hint : str
        Text that is shown while the answer is still `...`.
    right : str
        Text that is shown for a right answer: why it is right, or what follows from it.
    form : Form
        Form of the expected answer. The function gets what `form.read` returns, and is not called for other answers.
    """

    def decorate(fault_of: Callable[..., str | None]) -> Callable[..., Verdict]:
        @functools.wraps(fault_of)
        def check(*answer: Any) -> Verdict:
            if any(part is ... for part in answer):
                text = f"Not answered yet. Put your answer in place of the three dots. Hint: {hint}"
                return Verdict(False, text)
            try:
                fault = fault_of(*map(form.read, answer))
            except WrongFormError as wrong:
                fault = f"The exercise wants {form.wants}, {wrong}."
            except Exception as error:  # an answer may raise anything
                fault = f"The exercise wants {form.wants}. {_explained(error, answer)}"
            return Verdict(True, f"Right. {right}") if fault is None else Verdict(False, f"Not yet. {fault}")

        return check

    return decorate


def _explained(error: Exception, answer: tuple[Any, ...]) -> str:
    """Say in which line of an answer an error was raised, or that it was raised outside of it."""
    reason = f"{type(error).__name__}: {str(error).removesuffix('.')}"
    codes = [part.__code__ for part in answer if hasattr(part, "__code__")]
    for frame, number in traceback.walk_tb(error.__traceback__):
        if frame.f_code in codes:
            line = linecache.getline(frame.f_code.co_filename, number).strip()
            return f"Yours raised {reason}, in `{line}`." if line else f"Yours raised {reason}."
    return f"Yours takes or returns something else ({reason})." if codes else f"Yours raised {reason}."
