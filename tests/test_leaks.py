"""Arrays are freed when a call has ended, also by an exception, and under checkpoints."""

import errno
import gc
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine
from cqs.functions.trials import ignoring_errors
from cqs.sources.files import tolerated


@pytest.fixture
def without_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def is_freed_soon(reference: Callable[[], object]) -> bool:
    """A thread of a pool may still be returning."""
    deadline = time.monotonic() + 10
    while reference() is not None and time.monotonic() < deadline:
        time.sleep(0.01)
    return reference() is None


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize(("workers", "has_executor"), [(1, False), (7, False), (7, True)])
def test_errors_in_other_threads_do_not_keep_the_inputs(workers: int, has_executor: bool) -> None:
    caller, has_failed = threading.get_ident(), threading.Event()

    def failing(scores: Any, *_: object) -> Any:
        if threading.get_ident() != caller:
            has_failed.set()
            raise ZeroDivisionError
        if scores.size > 20_000:  # not a trial
            has_failed.wait(10)
        return scores

    x = np.ones((4, 2000, 16), np.float32)
    reference = weakref.ref(x)
    with ThreadPoolExecutor(2) as pool, suppress(ZeroDivisionError):
        cqs.attention(x, x, x, score_mod=failing, workers=workers, engine=pool if has_executor else LocalEngine(2))
    del x
    assert has_failed.is_set()
    assert is_freed_soon(reference)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("name", ["out.npy", "out.zarr"])
def test_an_output_in_a_file_and_its_inputs_are_not_kept(name: str, tmp_path: Path) -> None:
    for _ in range(2):  # the first call imports modules, which may keep its frames
        x = np.ones((1, 9, 4), np.float32)
        references = weakref.ref(x), weakref.ref(cqs.attention(x, x, x, out=tmp_path / name))
    del x
    assert all(map(is_freed_soon, references))


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("suppressing", [tolerated, ignoring_errors])
def test_a_suppressed_error_does_not_keep_the_arrays_of_callers(suppressing: Callable[[], Any]) -> None:
    def fail(x: Any) -> weakref.ref[Any]:
        with suppressing():
            raise OSError(errno.ENOENT, "missing")
        return weakref.ref(x)

    reference = fail(np.ones(3))  # pytest would keep the parts of an assertion
    assert reference() is None


@pytest.mark.parametrize("with_tangents", [False, True])
def test_a_checkpoint_that_ends_with_attention_keeps_nothing(with_tangents: bool) -> None:
    torch = pytest.importorskip("torch")
    checkpoint = pytest.importorskip("torch.utils.checkpoint").checkpoint
    forward_ad = torch.autograd.forward_ad

    def layer(x: Any) -> Any:
        if not with_tangents:
            return x + cqs.autograd.attention(x, x, x)
        with forward_ad.dual_level():
            return forward_ad.unpack_dual(cqs.autograd.attention(forward_ad.make_dual(x, x + 1), x, x)).tangent

    for _ in range(2):  # the first call imports modules, which may keep its frames
        x = torch.randn(2, 50, 8, requires_grad=True)
        checkpoint(layer, x, use_reentrant=False).sum().backward()
    reference = weakref.ref(x)
    del x
    gc.collect()
    assert reference() is None


def test_a_score_mod_keeps_no_block_that_the_backward_pass_does_not_reach() -> None:
    torch, references = pytest.importorskip("torch"), []

    def gated(scores: Any, *_: object) -> Any:
        references.append(weakref.ref(gate := scores.sigmoid()))
        return scores * gate.detach()

    x = torch.randn(2, 50, 8, requires_grad=True)
    cqs.autograd.attention(x, x, x, score_mod=gated).sum().backward()
    gc.collect()
    assert not [1 for reference in references if reference() is not None]
