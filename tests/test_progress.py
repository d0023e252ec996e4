"""Progress bars and reports: they move within a task, show rate and remaining time, and cost nothing if not shown."""

import errno
import io
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine
from cqs.errors import OptionError
from cqs.events import ResultLoaded, TileAdvanced, TileDone
from cqs.masks import KeyLengths, Predicate
from cqs.progress import RunBar, reporting, run_bar
from cqs.trace import Recorder


class Row:
    """Stand-in for rich that records what is shown."""

    def __init__(self) -> None:
        self.shown: list[dict[str, Any]] = []
        self.total = 0

    def reset(self, row: int, total: int, **fields: str) -> None:
        self.total = total

    def update(self, row: int, **fields: Any) -> None:
        self.shown.append(fields)


@pytest.fixture
def row(monkeypatch: pytest.MonkeyPatch) -> Row:
    monkeypatch.setattr("cqs.progress._LEAST_SECONDS", 0.0)
    return Row()


def test_a_bar_moves_within_a_task_that_streams_its_keys(row: Row, tmp_path: Path) -> None:
    np.save(tmp_path / "q.npy", np.random.default_rng(0).standard_normal((1, 6000, 16), dtype=np.float32))
    inputs: Any = [tmp_path / "q.npy"] * 3
    options: Any = {"memory": "3 MiB", "strategy": "tiles", "kernel": "numpy", "out": tmp_path / "out.npy"}
    n_tasks = len(cqs.plan(*inputs, **options))
    cqs.attention(*inputs, **options, progress=RunBar(row, 0))
    completed = [shown["completed"] for shown in row.shown]
    assert len(set(completed)) >= 2 * n_tasks
    assert completed == sorted(completed)
    assert completed[-1] == row.total == 6000**2
    assert row.shown[-1]["tasks"] == f"{n_tasks}/{n_tasks} tasks"
    assert all(shown["rate"].endswith("FLOP/s") for shown in row.shown)


@pytest.mark.parametrize("kernel", ["numpy", "numba"])
@pytest.mark.parametrize("mask", [None, Predicate(lambda b, h, q, k: k <= q + h)], ids=["all", "by head"])
def test_a_bar_moves_within_a_kernel_call(
    row: Row, kernel: str, mask: Predicate | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.kernel_events._BETWEEN_EVENTS", 0.0)
    monkeypatch.setattr("cqs.kernels.numba.kernel.MOST_WORK", 1)
    x = np.random.default_rng(0).standard_normal((4, 700, 16), dtype=np.float32)
    cqs.attention(x, x, x, workers=1, kernel=kernel, mask=mask, progress=RunBar(row, 0))
    completed = [shown["completed"] for shown in row.shown]
    assert len(set(completed)) >= 4
    assert completed == sorted(completed)
    assert completed[-1] == row.total


def run_pass(name: str, x: np.ndarray, options: dict[str, Any], **reports: Any) -> None:
    """Run one of the passes, of 4 query heads that share 2 key heads. `name` may end in that of a kernel."""
    (kind, _, kernel), k = name.partition(" "), x[:, :2]
    out, lse = cqs.attention(x, k, k, return_lse=True, **options)
    if kind == "map":
        cqs.attention_map(x, k, lse, **options, **reports)
    elif kind == "gradients":
        cqs.attention_backward(x, x, k, k, out, lse, kernel=kernel or "auto", **options, **reports)
    else:
        cqs.attention(x, k, k, kernel=kernel or "auto", **options, **reports)


PASSES = ["attention", "attention numpy", "attention blockwise", "gradients", "gradients blockwise", "map"]
VARIED = {"alike": {"is_causal": True}, "by entry": {"mask": KeyLengths([30, 9, 600])}}
VARIED["by head"] = {"mask": Predicate(lambda b, h, q, k: k <= q + h)}


@pytest.mark.parametrize("name", PASSES)
@pytest.mark.parametrize("varied", VARIED)
@pytest.mark.parametrize("n_tokens", [600, 1100])
def test_every_row_is_counted_once(name: str, varied: str, n_tokens: int, monkeypatch: pytest.MonkeyPatch) -> None:
    x, counted = np.ones((3, 4, n_tokens, 4), np.float32), []
    monkeypatch.setattr("cqs.kernel_events.watched_by", lambda _: cqs.backend.threads.watched_by(counted.append))
    run_pass(name, x, {**VARIED[varied], "workers": 1, "engine": LocalEngine(3)}, on_event=Recorder())
    assert sum(counted) == pytest.approx(3 * 4 * n_tokens)


@pytest.mark.parametrize("name", ["gradients", "map"])
def test_second_passes_report_as_attention_does(row: Row, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernel_events._BETWEEN_EVENTS", 0.0)
    x, recorder, told = np.ones((1, 4, 700, 8), np.float32), Recorder(), []
    run_pass(name, x, {"workers": 7}, progress=lambda *done_and_total: told.append(done_and_total))
    assert told == [(n, 7) for n in range(1, 8)]
    run_pass(name, x, {"workers": 7, "engine": LocalEngine(1)}, progress=RunBar(row, 0), on_event=recorder)
    calls = [event for event in recorder.events if isinstance(event, TileDone)]
    assert row.shown[-1]["completed"] == row.total == 4 * sum(call.n_rows * call.n_columns for call in calls)
    assert any(isinstance(event, TileAdvanced) for event in recorder.events)
    with pytest.raises(OptionError, match="`progress`"):
        run_pass(name, x, {}, progress="yes")


@pytest.mark.parametrize(("name", "rate"), [("attention", "1.28 M"), ("gradients", "3.20 M"), ("map", "640.00 k")])
def test_rates_count_the_operations_of_each_pass(
    row: Row, name: str, rate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bar = RunBar(row, 0)
    monkeypatch.setattr("cqs.progress.perf_counter", lambda: float(row.total > 0))  # the run takes a second
    run_pass(name, np.ones((1, 4, 100, 8), np.float32), {}, progress=bar)
    assert row.shown[-1]["rate"] == f"{rate}FLOP/s"


@pytest.mark.parametrize("strategy", ["cqs", "tiles", "ring", "tree"])
@pytest.mark.parametrize("is_causal", [False, True])
def test_kernel_calls_add_up_to_the_whole(row: Row, strategy: str, is_causal: bool) -> None:
    q, recorder = np.ones((2, 4, 500, 8), np.float32), Recorder()
    options: Any = {"workers": 7, "strategy": strategy, "is_causal": is_causal}
    cqs.attention(q, q[:, :2], q[:, :2], **options, progress=RunBar(row, 0), on_event=recorder)
    calls = [event for event in recorder.events if isinstance(event, TileDone)]
    assert row.total == sum(call.n_rows * call.n_columns for call in calls) * 8
    assert row.shown[-1]["completed"] == row.total


def test_the_whole_of_very_many_tasks_is_estimated(row: Row) -> None:
    q = np.ones((1, 6000, 4), np.float32)
    plan = cqs.plan(q, q, q, workers=1500, strategy="tiles", is_causal=True)
    RunBar(row, 0).start(plan)
    area = sum(len(s.query) * sum(map(len, s.keys)) for task in plan.tasks() for s in task.strips)
    assert row.total == pytest.approx(area, rel=0.1)


def test_heads_of_their_own_blocks_are_counted(row: Row) -> None:
    q = np.ones((3, 800, 8), np.float32)
    out = np.empty_like(q)
    cqs.attention(q, q, q, memory="2 MiB", out=out, progress=RunBar(row, 0))
    assert row.shown[-1]["completed"] == row.total


def test_a_mask_that_is_a_function_is_not_evaluated_for_a_bar(row: Row) -> None:
    n_pairs = []

    def causal(b: Any, h: Any, q_idx: Any, k_idx: Any) -> Any:
        n_pairs.append(np.broadcast(q_idx, k_idx).size)
        return q_idx >= k_idx

    q = np.ones((1, 300, 4), np.float32)
    cqs.attention(q, q, q, mask=Predicate(causal))
    without = sum(n_pairs)
    n_pairs.clear()
    cqs.attention(q, q, q, mask=Predicate(causal), progress=RunBar(row, 0))
    assert sum(n_pairs) <= 1.5 * without
    assert row.shown[-1]["completed"] == row.total


def test_executors_move_a_bar_too(row: Row) -> None:
    q = np.ones((1, 300, 4), np.float32)
    with ThreadPoolExecutor(2) as pool:
        cqs.attention(q, q, q, workers=7, engine=pool, progress=RunBar(row, 0))
    assert row.shown[-1]["completed"] == row.total
    assert row.shown[-1]["tasks"] == "7/7 tasks"


@pytest.mark.parametrize("n_tokens", [0, 1])
def test_nothing_to_do_is_done(row: Row, n_tokens: int) -> None:
    q = np.ones((1, n_tokens, 4), np.float32)
    cqs.attention(q, q, q, progress=RunBar(row, 0))
    assert row.shown[-1]["completed"] == row.total == 1


def test_events_reach_the_listener_beside_the_bar(capsys: pytest.CaptureFixture[str]) -> None:
    q, recorder = np.ones((1, 100, 4), np.float32), Recorder()
    cqs.attention(q, q, q, workers=3, progress=True, on_event=recorder)
    assert recorder.counters.n_tasks == 3
    shown = capsys.readouterr().err
    for what in ("3/3 tasks", "100%", "FLOP/s"):
        assert what in shown


def test_nobody_is_told_where_nobody_listens() -> None:
    for progress in (None, False):
        with reporting(progress) as report:
            assert report.emit is None
            report(1, 1)
    with pytest.raises(OptionError, match="`progress`"), reporting("yes"):  # type: ignore[arg-type]
        pass


def test_a_quiet_bar_writes_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    q = np.ones((1, 100, 4), np.float32)
    with run_bar(is_quiet=True) as bar:
        cqs.attention(q, q, q, workers=3, progress=bar)
    captured = capsys.readouterr()
    assert (captured.out, captured.err) == ("", "")


def test_the_bar_of_a_call_leaves_stderr_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # so that rich takes it for a terminal
    x, seen = np.ones((1, 8, 2), np.float32), set()
    cqs.attention(x, x, x, progress=True, on_event=lambda _: seen.add(sys.stderr))
    assert seen == {sys.stderr}


def test_a_bar_in_a_terminal_shows_rate_and_remaining_time(monkeypatch: pytest.MonkeyPatch) -> None:
    import rich.console

    written, console = io.StringIO(), rich.console.Console

    def terminal(**options: Any) -> Any:
        return console(file=written, force_terminal=True, width=120)

    monkeypatch.setattr(rich.console, "Console", terminal)
    q = np.ones((2, 2000, 32), np.float32)
    with run_bar() as bar:
        cqs.attention(q, q, q, workers=13, progress=bar)
    assert "13/13 tasks" in written.getvalue()
    assert "FLOP/s" in written.getvalue()
    assert ":" in written.getvalue()  # a time


@pytest.mark.parametrize("call", ["attention", "work"])
def test_the_bar_of_a_job_counts_what_is_kept(
    qkv: Sequence[np.ndarray], job: Path, call: str, capsys: pytest.CaptureFixture[str]
) -> None:
    cqs.work(*qkv, workers=13, job=job, tasks=range(5))
    getattr(cqs, call)(*qkv, job=job, progress=True)
    said = capsys.readouterr().err
    assert "100%" in said
    assert ("13/13 tasks" if call == "attention" else "8/8 tasks") in said


@pytest.mark.parametrize("call", ["attention", "work"])
def test_a_bar_moves_by_what_is_loaded_and_counts_it_in_no_rate(
    row: Row, qkv: Sequence[np.ndarray], job: Path, call: str
) -> None:
    cqs.attention(*qkv, workers=7, progress=RunBar(row, 0))
    whole = row.total
    row.shown.clear()
    cqs.work(*qkv, workers=7, job=job, tasks=range(4))
    getattr(cqs, call)(*qkv, job=job, progress=RunBar(row, 0))
    if call == "work":
        assert row.total == whole * 3 // 7  # three of seven equal tasks are missing
        return
    assert row.total == whole
    loaded = [shown["completed"] for shown in row.shown if shown["rate"] == "0FLOP/s"]
    assert max(loaded) == pytest.approx(4 / 7 * whole, rel=0.02)
    assert {shown["time"] for shown in row.shown if shown["rate"] == "0FLOP/s"} == {""}


def test_the_remaining_time_goes_by_what_was_computed_and_not_loaded(row: Row, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr("cqs.progress.perf_counter", lambda: now)
    plan = cqs.plan(*[(1, 700, 4)] * 3, workers=7)
    lines: list[str] = []
    bar = RunBar(row, 0, lines.append)
    bar.start(plan)
    for i in range(4):
        bar.emit(ResultLoaded(task=i, start=now, n_bytes=1))
    now += 61  # meanwhile one of the three other tasks is computed
    bar.emit(TileDone(task=4, start=now, n_rows=300, n_columns=300))
    bar(5, 7)
    assert row.shown[-1]["time"] == "0:02:02 left"
    assert lines == [f"71%, 0/7 tasks, {row.shown[-1]['rate']}, 0:02:02 left"]  # one line a minute
    bar(7, 7)
    assert row.shown[-1]["time"] == "in 0:01:01"


def test_a_log_gets_a_line_now_and_then(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("cqs.progress._LEAST_SECONDS", 0.0)
    monkeypatch.setattr("cqs.progress._BETWEEN_LINES", 0.0)
    q = np.ones((1, 700, 8), np.float32)
    with run_bar() as bar:  # without a terminal, it writes lines instead
        cqs.attention(q, q, q, workers=7, progress=bar)
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) > 1
    assert all(line.startswith("computing: ") and "/7 tasks, " in line for line in lines)


def test_what_takes_time_is_said_on_a_terminal_only(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from cqs.cli.terminal import status

    for is_terminal in (False, True):
        monkeypatch.setenv("FORCE_COLOR", "1") if is_terminal else monkeypatch.delenv("FORCE_COLOR", raising=False)
        with status("compiling the kernel"):
            pass
        out, err = capsys.readouterr()
        assert out == ""
        assert ("compiling the kernel" in err) is is_terminal


@pytest.mark.parametrize(
    "error",
    [*(OSError(code, "failed") for code in (errno.EPIPE, errno.EIO, errno.ENOSPC)), ValueError("closed file")],
    ids=repr,
)
def test_a_bar_that_cannot_be_written_does_not_end_the_run(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    class Pipe(io.StringIO):
        def write(self, text: str) -> int:
            raise error

        def flush(self) -> None:
            raise error

    monkeypatch.setattr("sys.stderr", Pipe())
    monkeypatch.setattr("sys.stdout", io.StringIO())  # which rich would redirect to the null device
    x = np.ones((1, 8, 4), np.float32)
    assert np.array_equal(cqs.attention(x, x, x, progress=True), cqs.attention(x, x, x))


def test_a_time_limit_while_the_bar_is_written_ends_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(io.StringIO):
        def write(self, text: str) -> int:
            raise TimeoutError("time is up")

    monkeypatch.setattr("sys.stderr", Slow())
    x = np.ones((1, 8, 4), np.float32)
    with pytest.raises(TimeoutError, match="time is up"):
        cqs.attention(x, x, x, progress=True)
