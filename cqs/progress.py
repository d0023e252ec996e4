"""Progress of a run: a bar in the terminal, lines in a log, or calls of a function."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from math import prod
from time import perf_counter
from typing import Any, Protocol, TextIO

from cqs.checks import check_listener
from cqs.errors import OptionError
from cqs.events import Emit, Event, ResultLoaded, TileAdvanced, TileDone
from cqs.locks import new_lock
from cqs.machine import has_threads
from cqs.schedule import Plan, Task
from cqs.schedule.settings import head_block
from cqs.schedule.traffic import some_tasks
from cqs.sources.files import tolerated
from cqs.units import format_count

__all__ = ["Progress", "Report", "RunBar", "counting", "progress_bar", "reporting", "run_bar"]

_MOST_COUNTED = 500  # tasks; the work of larger plans is estimated from a sample
_SAMPLE = 16  # tasks
_LABEL = "computing"
_LEAST_SECONDS = 0.05  # seconds between updates of the bar
_BETWEEN_LINES = 60.0  # seconds between lines in a log


class Report(Protocol):
    """Receiver of the progress and the events of a call."""

    @property
    def emit(self) -> Emit:
        """The function to call with events, if any."""

    def start(self, plan: Plan, n_tasks: int | None = None, effort: float = 1.0) -> None:
        """Note that a run starts, with all tasks of a plan or `n_tasks` of them.

        It takes `effort` times the operations of attention for each pair.
        """

    def __call__(self, done: int, total: int) -> None:
        """Note that `done` of `total` tasks are complete."""


# None or False: no output. True: a bar on stderr. A function: called with (tasks done, total tasks).
type Progress = bool | Callable[[int, int], object] | RunBar | None


@dataclass(frozen=True, slots=True)
class _FunctionReport:
    """Report that calls a function after each task, and passes events on."""

    call: Callable[[int, int], object]
    emit: Emit

    def start(self, plan: Plan, n_tasks: int | None = None, effort: float = 1.0) -> None:
        """Do nothing."""

    def __call__(self, done: int, total: int) -> None:
        """Call the function."""
        self.call(done, total)


def reporting(progress: Progress, on_event: Emit = None) -> AbstractContextManager[Report]:
    """Return a context manager that yields the report for these arguments of `cqs.attention`.

    Raises
    ------
    OptionError
        If `progress` is neither None, a bool nor a function, or `on_event` is not a function.
    """
    check_listener("on_event", on_event)
    if not (progress is None or isinstance(progress, bool | RunBar) or callable(progress)):
        rule = "be True, False or a function of (tasks done, tasks in all)"
        raise OptionError.of("progress", rule, repr(progress), "use `progress=True` for a bar")
    return _reporting(progress, on_event)


@contextmanager
def _reporting(progress: Progress, emit: Emit) -> Iterator[Report]:
    if isinstance(progress, RunBar):
        progress.listener = emit
        yield progress
    elif callable(progress):
        yield _FunctionReport(progress, emit)
    elif progress:
        with run_bar(is_lasting=True) as bar:
            bar.listener = emit
            yield bar
    else:
        yield _FunctionReport(lambda done, total: None, emit)


def counting[Result](report: Report, n_tasks: int, accept: Callable[[Result], object]) -> Callable[[Result], None]:
    """Return a function for any thread that passes the result of a task on, and then reports how many there were."""
    lock, n_done = new_lock(), count(1)  # so that progress is reported in order

    def counted(result: Result) -> None:
        with lock:
            accept(result)
            report(next(n_done), n_tasks)

    return counted


class RunBar:
    """Progress bar that advances during kernel calls and shows tasks, rate and remaining time. Use `run_bar`.

    Parameters
    ----------
    bar, row
        Progress display of `rich`, and the identifier of its row.
    write : function, optional
        Function that writes a line to a log. It is called once a minute.
    """

    def __init__(self, bar: Any, row: Any, write: Callable[[str], None] | None = None) -> None:
        self.listener: Emit = None
        self._bar, self._row, self._write = bar, row, write
        self._lock = new_lock()
        self._work: _Work | None = None
        self._tasks = ""
        self._done = self._resumed = 0
        self._partly: dict[int, int] = {}  # what is done of the current kernel call of each task
        self._started = self._shown = self._written = perf_counter()

    def start(self, plan: Plan, n_tasks: int | None = None, effort: float = 1.0) -> None:
        """Measure the work of the plan, and start the clock."""
        n_tasks = len(plan) if n_tasks is None else n_tasks
        self._work = _Work.of(plan, n_tasks, effort)
        self._tasks = f"0/{n_tasks:,} tasks"
        self._done, self._resumed = 0, 0
        self._started = self._written = perf_counter()
        self._bar.reset(self._row, total=max(self._work.total, 1), tasks=self._tasks, rate="", time="")

    def emit(self, event: Event) -> None:
        """Advance the bar during and after a kernel call, and for a loaded result, and pass the event on."""
        if isinstance(event, TileAdvanced) and self._work is not None:
            done = int(self._work.of_call(event) * event.share)
            with self._lock:  # threads may report in another order than they were counted
                self._partly[event.task] = max(done, self._partly.get(event.task, 0))
            self._show()
        if isinstance(event, TileDone | ResultLoaded) and self._work is not None:
            done = self._work.of_call(event) if isinstance(event, TileDone) else self._work.of_task(event.task)
            with self._lock:
                self._partly.pop(event.task, None)
                self._done = min(self._done + done, self._work.total)
                self._resumed += done if isinstance(event, ResultLoaded) else 0
            self._show()
        if self.listener is not None:
            self.listener(event)

    def __call__(self, done: int, total: int) -> None:
        """Update the number of completed tasks."""
        with self._lock:
            self._tasks = f"{done:,}/{total:,} tasks"
            if self._work is not None and done == total:
                self._done = self._work.total
        self._show(is_last=done == total)

    def _show(self, is_last: bool = False) -> None:
        now = perf_counter()
        with self._lock:
            if self._work is None or (now - self._shown < _LEAST_SECONDS and not is_last):
                return
            done = min(self._done + sum(self._partly.values()), self._work.total)
            self._shown, total, tasks = now, max(self._work.total, 1), self._tasks
            seconds, computed = max(now - self._started, 1e-9), done - self._resumed
            rate = f"{format_count(computed * self._work.flops / total / seconds)}FLOP/s"
            is_written = self._write is not None and now - self._written >= _BETWEEN_LINES and not is_last
            self._written = now if is_written else self._written
            if is_last:
                time = f"in {_clock(seconds)}"
            else:
                time = f"{_clock(seconds * (total - done) / computed)} left" if computed else ""
            self._bar.update(self._row, completed=max(done, 1) if is_last else done, tasks=tasks, rate=rate, time=time)
        if is_written and self._write is not None:
            self._write(f"{done / total:.0%}, {tasks}, {rate}, {time}")


def _clock(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))


@dataclass(frozen=True, slots=True)
class _Work:
    """Amount of work in a plan: (query, key) pairs of kernel calls over all heads, and floating-point operations."""

    plan: Plan
    total: int
    flops: int

    @classmethod
    def of(cls, plan: Plan, n_tasks: int, effort: float) -> _Work:
        """Measure `n_tasks` tasks of a plan. For plans with many tasks, this is an estimate from a sample."""
        p, W, n = plan.problem, plan.workers, plan.n_different
        chosen = range(n) if n <= _MOST_COUNTED else some_tasks(_SAMPLE, W, n // W)
        area = sum(_area(plan.task(i)) for i in chosen)
        total = area * W // max(len(chosen), 1) * p.n_batch_heads
        is_counted = p.mask.hides_nothing or p.mask.has_edges  # else counting evaluates the mask for every pair
        flops = p.flops(p.n_pairs) if is_counted else 2 * total * (p.width + p.value_width)
        n = max(len(plan), 1)
        return cls(plan, total * n_tasks // n, round(effort * flops) * n_tasks // n)

    def of_call(self, event: TileDone | TileAdvanced) -> int:
        """Return the number of pairs of one kernel call."""
        return event.n_rows * event.n_columns * self._n_heads(event.task)

    def of_task(self, i: int) -> int:
        """Return the number of pairs of all kernel calls of a task."""
        return _area(self.plan.task(i)) * self._n_heads(i)

    def _n_heads(self, i: int) -> int:
        heads = head_block(self.plan.problem, self.plan.grain, i // self.plan.workers)
        return self.plan.problem.n_batch_heads if heads is None else prod(heads.shape)


def _area(task: Task) -> int:
    return sum(prod(bundle.shape) for bundle in task.bundles)


@contextmanager
def run_bar(*, is_lasting: bool = False, is_quiet: bool = False) -> Iterator[RunBar]:
    """Show a bar for one call on stderr inside the `with` block.

    If stderr is not a terminal, one line per minute is written instead.

    Parameters
    ----------
    is_lasting : bool
        Whether to keep the finished bar on the screen, and to write it even if stderr is not a terminal.
    is_quiet : bool
        Whether to show nothing.
    """
    from rich.progress import BarColumn, TaskProgressColumn, TextColumn

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        TaskProgressColumn(),
        TextColumn("{task.fields[tasks]}"),
        TextColumn("{task.fields[rate]}"),
        TextColumn("{task.fields[time]}"),
    )

    def write(line: str) -> None:
        bar.console.print(f"{_LABEL}: {line}", markup=False, highlight=False, soft_wrap=True)

    with _bar(columns, is_lasting, is_quiet) as bar:
        is_logged = not is_quiet and not bar.console.is_terminal
        row = bar.add_task(_LABEL, total=None, tasks="", rate="", time="")
        yield RunBar(bar, row, write if is_logged else None)


@contextmanager
def progress_bar(label: str, total: int | None = None) -> Iterator[Callable[[int, int], None]]:
    """Show a bar inside the `with` block if stderr is a terminal; yield the function (done, total) that updates it.

    Parameters
    ----------
    label : str
        Text before the bar.
    total : int, optional
        Total count, if it is known before the first update.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn

    time = TimeRemainingColumn(elapsed_when_finished=True)
    with _bar((TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), time)) as bar:
        row = bar.add_task(label, total=total)
        yield lambda done, total: bar.update(row, completed=done, total=total)


class _Dispensable:
    """A stream that drops what cannot be written, so that no run ends because its terminal is gone or its log is full.

    For a broken pipe, rich would also discard the caller's stdout, and exit.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> None:
        with tolerated(), suppress(ValueError):  # the second if it is closed
            self._stream.write(text)

    def flush(self) -> None:
        with tolerated(), suppress(ValueError):
            self._stream.flush()


@contextmanager
def _bar(columns: tuple[Any, ...], is_lasting: bool = False, is_quiet: bool = False) -> Iterator[Any]:
    from rich.console import Console
    from rich.progress import Progress as Bar

    console: Any = Console(stderr=True)
    console.file = _Dispensable(console.file)
    is_hidden = is_quiet or not (is_lasting or console.is_terminal)
    # refresh in a thread if there are any; do not redirect stdout, which may be a pipe that is in use
    bar = Bar(
        *columns,
        console=console,
        auto_refresh=has_threads(),
        transient=not is_lasting,
        redirect_stdout=False,
        redirect_stderr=not is_lasting,  # a caller's stderr stays its own: forked workers could hang in rich's lock
        disable=is_hidden,
    )
    with nullcontext() if is_hidden else bar:  # before rich 14.3, a disabled bar prints an empty line
        yield bar
