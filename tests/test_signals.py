"""What a signal handler raises ends a call: it is not taken for the error of a function or of a file."""

import os
import signal
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from systems import needs_unix

import cqs
from cqs.errors import ShapeError
from cqs.masks import Predicate
from cqs.signals import is_interrupt

X = np.ones((2, 2, 20, 4), np.float32)
pytestmark = needs_unix


class Limit:
    def __call__(self, *_: object) -> None:
        raise TimeoutError

    def ring(self, *_: object) -> None:
        raise TimeoutError


@pytest.fixture
def ring() -> Iterator[Callable[..., None]]:
    earlier = signal.signal(signal.SIGUSR1, Limit())
    yield lambda *_: signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, earlier)


@pytest.mark.parametrize("handler", [Limit(), Limit().ring, Limit.ring, partial(Limit.ring, None)], ids=type)
def test_any_kind_of_handler_is_recognised(handler: Any, ring: Any) -> None:
    signal.signal(signal.SIGUSR1, handler)
    with pytest.raises(TimeoutError) as caught:
        ring()
    assert is_interrupt(caught.value)
    with pytest.raises(FileNotFoundError) as other:
        Path("nowhere").read_text()
    assert not is_interrupt(other.value)


@pytest.mark.parametrize("name", ["mask", "score_mod"])
def test_a_limit_in_any_trial_of_a_function_ends_the_call(name: str, ring: Any) -> None:
    def is_reached(n_before: int) -> bool:
        calls = count()

        def function(*arguments: Any) -> Any:
            if next(calls) == n_before:
                ring()
            return arguments[0] if name == "score_mod" else arguments[2] >= arguments[3]

        options = {name: Predicate(function) if name == "mask" else function}
        try:
            cqs.attention(X, X, X, engine=cqs.engines.LocalEngine(1), **options)
        except TimeoutError:
            return True
        assert next(calls) <= n_before, "the limit was swallowed"
        return False

    assert next(n for n in count() if not is_reached(n)) > 1


@pytest.mark.parametrize("step", ["file_locks.is_at", "unfinished.copy_permissions", "npy_output._claim"])
def test_a_limit_is_no_error_of_the_output_and_leaves_it_free(step: str, ring: Any, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"cqs.sources.{step}", ring)
        with pytest.raises(TimeoutError):
            cqs.attention(X, X, X, out=tmp_path / "out.npy")
    np.testing.assert_allclose(cqs.attention(X, X, X, out=tmp_path / "out.npy"), X, rtol=1e-6)
    assert os.listdir(tmp_path) == ["out.npy"]


def test_a_handler_may_remove_itself_and_share_a_decorator(ring: Any) -> None:
    @np.errstate(all="ignore")
    def once(number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)
        raise TimeoutError

    signal.signal(signal.SIGUSR1, once)
    with pytest.raises(FileNotFoundError) as other:
        np.errstate(all="ignore")(Path("nowhere").read_text)()
    assert not is_interrupt(other.value)
    with pytest.raises(TimeoutError) as caught:
        ring()
    assert is_interrupt(caught.value)


def test_an_earlier_limit_does_not_replace_an_error(ring: Any) -> None:
    try:
        ring()
    except TimeoutError:
        with pytest.raises(ShapeError):
            cqs.attention(X, X[..., :3], X)
