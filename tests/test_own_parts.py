"""Kernels, tasks, masks and outputs that users write: right ones work, and usual mistakes are refused."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import array_api_strict
import numpy as np
import pytest
from problems import ON_NUMPY

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BackendError, OptionError, TileError
from cqs.kernels import KERNELS
from cqs.masks import Causal, Mask, SlidingWindow
from cqs.schedule import Bundle, Strip, Task, group
from cqs.sources import NpyOutput
from cqs.testing import assert_exact, assert_exact_gradients
from cqs.trace import TraceFile

N = 120
X = np.random.default_rng(0).standard_normal((2, N, 8), np.float32)
A, B, C = (group(i, 3, N) for i in range(3))
IDS = np.arange(N) // 50


def run(task: Task, **options: Any) -> Any:
    return cqs.Worker.of(cqs.plan(X, X, X), cqs.ArraySource(X, X, X), **options).run(task)


def test_a_kernel_runs_by_the_name_that_it_has_in_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    def attend(q: np.ndarray, chunks: Any, **options: Any) -> cqs.Partial:
        return cqs.Partial(np.full_like(q, 7), np.zeros_like(q[..., 0]))

    monkeypatch.setitem(KERNELS, "mine", replace(KERNELS["numpy"], attend=attend))
    assert (cqs.attention(X, X, X, kernel="mine") == 7).all()
    with pytest.raises(OptionError, match="reference, mine, got 'mien'"):
        cqs.attention(X, X, X, kernel="mien")


def test_each_strip_of_a_bundle_sees_only_its_own_keys() -> None:
    strips = Strip(B, (A,)), Strip(C, (B,))
    for strip, found in zip(strips, run(Task(0, (Bundle.of(strips),))).partials, strict=True):
        keys = X[:, strip.keys[0].tokens]
        assert_exact(found.out, X[:, strip.query.tokens], keys, keys)


MALFORMED = {
    "more tiles than strips": Bundle((Strip(B, (A,)), Strip(C, (B,))), (A, B), frozenset()),
    "no keys": Bundle.of([Strip(A, ())]),
    "no strips": Bundle.of([]),
    "negative tokens": Bundle.of([Strip(group(-1, 3, N), (A,))]),
    "keys out of order": Bundle.of([Strip(A, (group(3, 3, N), A))]),
    "keys twice": Bundle.of([Strip(A, (B, B))]),
    "strips out of order": Bundle.of([Strip(B, (A,)), Strip(A, (A,))]),
}


@pytest.mark.parametrize("fault", MALFORMED)
def test_a_malformed_bundle_is_refused(fault: str) -> None:
    with pytest.raises(OptionError, match=r"`task` must have bundles .* `Bundle.of\(strips\)`"):
        run(Task(0, (MALFORMED[fault],)))


def test_numbers_of_other_types_do_not_reach_later_plans() -> None:
    group(0, 9, 1234.0)
    assert type(group(0, 9, 1234).stop) is int
    plan = cqs.plan(X, X, X, workers=11, return_lse=np.True_)
    assert cqs.Plan.from_json(plan.to_json()) == plan


def test_a_task_with_integers_of_numpy_can_be_traced(tmp_path: Path) -> None:
    with TraceFile(tmp_path / "trace.json") as trace:
        run(Task(np.int64(5), (Bundle.of([Strip(A, (B,))]),)), emit=trace)
    assert any(entry["args"].get("task") == 5 for entry in json.loads((tmp_path / "trace.json").read_text()))


class Segments(Mask):
    """Its table has no entry for the key after the last."""

    def visible(self, q_idx: Any, k_idx: Any) -> Any:
        return IDS[q_idx] == IDS[k_idx]

    def edges(self, queries: Any) -> Any:
        return np.stack([IDS.searchsorted(IDS[queries], side) for side in ("left", "right")], axis=1)


class EvenKeys(Segments):
    """Its answer has no axis for queries."""

    has_edges = False

    def visible(self, q_idx: Any, k_idx: Any) -> Any:
        return k_idx % 2 == 0


class OffByOne(Segments):
    def edges(self, queries: Any) -> Any:
        return super().edges(queries) - [0, 1]


class Numbers(Segments):
    def visible(self, q_idx: Any, k_idx: Any) -> Any:
        return 1 * super().visible(q_idx, k_idx)


class Dilated(SlidingWindow):
    def visible(self, q_idx: Any, k_idx: Any) -> Any:
        return super().visible(q_idx, k_idx) & ((q_idx - k_idx) % 2 == 0)


@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("kernel", ON_NUMPY)
@pytest.mark.parametrize("kind", [Segments, EvenKeys])
def test_a_mask_of_another_class_is_exact(kind: type[Mask], kernel: str, workers: int) -> None:
    out = cqs.attention(X, X, X, mask=kind(), kernel=kernel, workers=workers)
    assert_exact(out, X, X, X, mask=kind().visible(*np.indices((N, N))))


@pytest.mark.parametrize(("mask", "rule"), [(OffByOne(), "agrees"), (Dilated(50), "agrees"), (Numbers(), "booleans")])
def test_a_mask_whose_methods_disagree_is_refused(mask: Mask, rule: str) -> None:
    for whole in (mask, ~mask, mask & Causal(), mask | Causal(-60)):
        with pytest.raises(OptionError, match=f"{rule}.*{type(mask).__name__}"):
            cqs.plan(X, X, X, mask=whole)


def test_the_path_of_an_output_need_not_be_a_place_for_scratch_files() -> None:
    out = np.empty_like(X)

    class Bucket:
        path, shape, dtype, finish, abandon = "s3://bucket/out", X.shape, X.dtype, out.copy, out.copy

        def write(self, lead: None, start: int, stop: int, rows: np.ndarray) -> None:
            out[:, start:stop] = rows

    plan = cqs.plan(X, X, X, workers=7, out=Bucket())
    plan = replace(plan, setting=replace(plan.setting, is_spilled=True))
    tiler = cqs.Tiler(plan, Bucket())
    for task in plan.tasks():
        tiler.add(run(task))
    assert_exact(tiler.result().out, X, X, X)


def test_a_tensor_with_one_element_says_where_the_only_bin_begins() -> None:
    rows = pytest.importorskip("torch").tensor([0])
    np.testing.assert_array_equal(cqs.attention_map(X, X, rows=rows), cqs.attention_map(X, X, rows=1))


WRONG_RESULTS = {
    "a pair": (lambda x: (x.out, x.lse), "a `Partial`, got tuple"),
    "nothing": (lambda x: None, "a `Partial`, got NoneType"),
    "one row": (lambda x: x.at(..., slice(1)), "`out` of shape"),
    "an axis more": (lambda x: cqs.Partial(x.out, x.lse[..., None]), "`out` of shape"),
    "no lse": (lambda x: cqs.Partial(x.out, None), "`out` of shape .* and None"),
    "another library": (lambda x: cqs.Partial(array_api_strict.asarray(x.out), x.lse), "arrays of the library of its"),
}


@pytest.mark.parametrize("options", [{}, {"workers": 3}, {"bias": cqs.scores.ALiBi([1, 2])}], ids=str)
@pytest.mark.parametrize("name", WRONG_RESULTS)
def test_a_kernel_is_told_what_it_must_return(name: str, options: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    (spoiled, message), right, x = WRONG_RESULTS[name], KERNELS["reference"], np.ones((2, 9, 4))
    monkeypatch.setitem(KERNELS, "mine", replace(right, attend=lambda *a, **k: spoiled(right.attend(*a, **k))))
    with pytest.raises(cqs.errors.CQSError, match=f"`kernel` must return {message}"):
        cqs.attention(x, x, x, kernel="mine", **options)


def converted(result: cqs.TaskResult, library: str, names: str = "out lse rest") -> cqs.TaskResult:
    xp = pytest.importorskip(library)
    partials = [replace(x, **{n: xp.asarray(getattr(x, n).copy()) for n in names.split()}) for x in result.partials]
    return replace(result, partials=partials)


@pytest.mark.parametrize("library", ["jax.numpy", "torch"])
@pytest.mark.parametrize("name", ["out", "lse", "rest"])
def test_results_of_another_library_are_not_merged_into_the_output(name: str, library: str) -> None:
    """Those of JAX would give wrong numbers: `view *= weights` makes a new array, and leaves the output as it is."""
    plan = cqs.plan(X, X, X, workers=3)
    worker, tiler = cqs.Worker.of(plan, cqs.ArraySource(X, X, X)), cqs.Tiler(plan, np.empty_like(X))
    tiler.add(worker.run(plan.task(0)))
    with pytest.raises(BackendError, match=f"of the library of the sums .*, got {library.partition('.')[0]}; convert"):
        tiler.add(converted(worker.run(plan.task(1)), library, name))


def test_parts_of_another_library_are_not_joined() -> None:
    plan = cqs.plan(X, X, X, workers=1)
    worker = cqs.Worker.of(plan, cqs.ArraySource(X, X, X))
    first, *others = map(worker.run, cqs.divide(plan.task(0), workers=3))
    with pytest.raises(BackendError, match="of the library of the sums"):
        worker.join(plan.task(0), [first, *(converted(x, "jax.numpy") for x in others)])


@pytest.mark.parametrize("workers", [1, 3])
def test_results_of_another_library_may_go_to_a_file(workers: int, tmp_path: Path) -> None:
    x = pytest.importorskip("torch").tensor(X)
    plan = cqs.plan(x, x, x, workers=workers, kernel="blockwise")
    tiler = cqs.Tiler(plan, NpyOutput.create(tmp_path / "out.npy", X.shape, X.dtype))
    for task in plan.tasks():
        tiler.add(cqs.Worker.of(plan, cqs.ArraySource(x, x, x)).run(task))
    tiler.result()
    assert_exact(np.load(tmp_path / "out.npy"), X, X, X)


def test_an_engine_may_return_gradients_as_arrays_of_jax() -> None:
    jnp = pytest.importorskip("jax.numpy")

    class Converting(LocalEngine):
        def run(self, plan: Any, worker: Any, accept: Any) -> None:
            super().run(plan, worker, lambda x: accept(replace(x, queries=list(map(jnp.asarray, x.queries)))))

    results = cqs.attention(X, X, X, return_lse=True)
    found = cqs.attention_backward(X, X, X, X, *results, workers=3, engine=Converting(1))
    assert_exact_gradients(found, X, X, X, X)


def test_the_tiler_says_what_a_result_is_made_of() -> None:
    plan = cqs.plan(X, X, X, workers=3)
    result, tiler = cqs.Worker.of(plan, cqs.ArraySource(X, X, X)).run(plan.task(0)), cqs.Tiler(plan, np.empty_like(X))
    with pytest.raises(TileError, match="must be a `Task`, got int"):
        tiler.add(replace(result, task=0))
    with pytest.raises(TileError, match="must each be a `Partial`, got tuple"):
        tiler.add(replace(result, partials=[(x.out, x.lse) for x in result.partials]))
    with pytest.raises(TileError, match="must each have an `lse`, got None"):
        tiler.add(replace(result, partials=[cqs.Partial(x.out, None) for x in result.partials]))


@pytest.mark.parametrize("threads", [None, 0, -1, 2.5])
def test_a_worker_refuses_what_is_no_number_of_threads(threads: Any) -> None:
    plan = cqs.plan(X, X, X)
    with pytest.raises(OptionError, match="`threads` must be a whole number of at least 1"):
        cqs.Worker.of(plan, cqs.ArraySource(X, X, X)).run(plan.task(0), threads)


def test_a_worker_joins_nothing_but_results() -> None:
    plan = cqs.plan(X, X, X)
    with pytest.raises(TileError, match="`parts` must each be a `TaskResult`, got Task"):
        cqs.Worker.of(plan, cqs.ArraySource(X, X, X)).join(plan.task(0), [plan.task(0)])


def test_a_scheduler_refuses_what_is_no_setting() -> None:
    with pytest.raises(OptionError, match="`setting` must be a `Setting`, got dict"):
        cqs.Scheduler(3, setting={"threads": 2})


@pytest.mark.parametrize("kernel", ["blockwise", "reference"])
def test_a_worker_views_arrays_of_jax_for_any_kernel(kernel: str) -> None:
    x = pytest.importorskip("jax.numpy").asarray(X)
    plan = cqs.plan(x, x, x, workers=3, is_causal=True, kernel=kernel, sink_logits=x[:, 0, 0])
    with pytest.raises(OptionError, match="those of JAX never are: give one of NumPy"):
        cqs.Tiler(plan, x, x[:, 0, :1])
    worker, tiler = cqs.Worker.of(plan, cqs.ArraySource(x, x, x)), cqs.Tiler(plan, np.empty_like(X), x[:, 0, :1])
    for task in plan.tasks():
        tiler.add(worker.run(task))
    assert_exact(tiler.result().out, X, X, X, is_causal=True, sink_logits=X[:, 0, 0])
