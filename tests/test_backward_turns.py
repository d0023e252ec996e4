"""Threads that share a key head take turns at its gradients: with the same bits, no copies, and no waiting for ever."""

import time
from tracemalloc import get_traced_memory
from typing import Any

import numpy as np
import pytest
from budgets import MIB, plans, tracing

import cqs
from cqs.backend.workspace import Workspace
from cqs.backward.numba import Call
from cqs.backward.units import Part
from cqs.engines import LocalEngine
from cqs.masks import Causal, Random
from cqs.scores import ALiBi
from cqs.testing import assert_exact_gradients

pytest.importorskip("numba")
pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def arguments(H: int, G: int, T: int = 1100, **options: Any) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    dout, *qkv = (rng.standard_normal((heads, T, 32), dtype=np.float32) for heads in (H, H, G, G))
    return [dout, *qkv, *cqs.attention(*qkv, return_lse=True, **options)]


def gradients(arrays: list[np.ndarray], threads: int, **options: Any) -> Any:
    return cqs.attention_backward(*arrays, workers=1, engine=LocalEngine(threads), **options)


def delay_first_turn(monkeypatch: pytest.MonkeyPatch, error: type[BaseException] | None = None) -> list[Part]:
    """Let the others finish before the first turn begins, or fails. The list gets all parts that have turns."""
    run, parts = Call._run_part, []

    def late(self: Call, part: Part, work: Workspace) -> Any:
        if part.turn is not None:
            parts.append(part)
            if part.blocks[0].start == part.heads[0, 2] == 0:
                time.sleep(0.05)
                if error is not None:
                    raise error
        return run(self, part, work)

    monkeypatch.setattr(Call, "_run_part", late)
    return parts


@pytest.mark.parametrize(
    ("H", "G", "options"),
    [
        (1, 1, {}),
        (2, 1, {"mask": Causal()}),
        (8, 2, {"mask": Causal()}),
        (4, 1, {"bias": ALiBi.standard(4)}),
        (4, 1, {"mask": Random(0.8, 1)}),
    ],
)
@pytest.mark.lengthy_in_part
def test_a_slow_thread_changes_no_bit(H: int, G: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.backward.numba.MOST_SUMMED", 512)
    arrays, parts = arguments(H, G, **options), delay_first_turn(monkeypatch)
    alone = gradients(arrays, 1, **options)
    assert_exact_gradients(alone, *arrays[:4], **options)
    for threads in 3, 8:
        assert all(map(np.array_equal, gradients(arrays, threads, **options), alone, strict=True))
    assert parts


def test_array_code_takes_the_turn_of_rows_that_are_not_finite(monkeypatch: pytest.MonkeyPatch) -> None:
    arrays, parts = arguments(4, 1, is_causal=True), delay_first_turn(monkeypatch)
    arrays[0][2, 30] = np.nan
    for alone, shared in zip(*(gradients(arrays, n, is_causal=True) for n in (1, 4)), strict=True):
        np.testing.assert_array_equal(shared, alone)
        assert np.isfinite(shared[:, 31:]).all()
    assert parts


@pytest.mark.parametrize("error", [MemoryError, KeyboardInterrupt])
def test_an_error_ends_those_that_wait(error: type[BaseException], monkeypatch: pytest.MonkeyPatch) -> None:
    delay_first_turn(monkeypatch, error)
    with pytest.raises(error):
        gradients(arguments(8, 1), 4)


@pytest.mark.parametrize("threads", [1, 2])
def test_one_head_needs_its_gradients_and_the_sums_of_each_thread(threads: int) -> None:
    q, k = np.ones((1, 1024, 32), np.float32), np.ones((1, 1 << 15, 32), np.float32)
    gradients(arguments(1, 1, 9), 1)  # loads the kernel
    with tracing():
        gradients([q, q, k, k, q, 20 * q[..., 0]], threads)
        assert get_traced_memory()[1] < (1.5 + threads) * 2 * k.nbytes


def test_few_queries_of_many_heads_get_no_more_sums_than_key_heads(monkeypatch: pytest.MonkeyPatch) -> None:
    q, k = np.ones((16, 256, 16), np.float32), np.ones((4, 8192, 16), np.float32)
    parts = delay_first_turn(monkeypatch)
    gradients([q, q, k, k, q, 20 * q[..., 0]], 16)
    assert not parts


@pytest.mark.parametrize("memory", [12 * MIB, 16 * MIB, 24 * MIB])
@pytest.mark.lengthy_in_part
def test_a_small_budget_is_spent_on_large_kernel_calls(memory: int) -> None:
    arrays = arguments(1, 1, 1 << 14, is_causal=True)
    into = list(map(np.empty_like, arrays[1:4]))
    with plans() as chosen:
        cqs.attention_backward(*arrays, is_causal=True, memory=memory, into=into, engine=LocalEngine(2))
    assert chosen[0].setting.threads == 2
    assert min(chosen[0].sizes.call_rows, chosen[0].sizes.call_keys) >= 1024
