"""Engines that run a plan on the threads of this machine, or on any `concurrent.futures.Executor`."""

import multiprocessing
import os
import platform
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from contextvars import Context, copy_context
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from time import perf_counter, time
from typing import Any, NamedTuple, Protocol, TypedDict, cast

from cqs.backend.arrays import is_on_gpu, limit_torch, usual_threads
from cqs.backend.lending import Lender
from cqs.backend.modes import Modes
from cqs.backend.threads import borrowing_from, compute_threads, own_threads, stopped_by
from cqs.checks import whole_number
from cqs.engines.executors import explained_pickling, has_method, n_workers_of, result_of
from cqs.engines.turns import Accept, Turns
from cqs.errors import OptionError
from cqs.feeds import Feed, ReadAhead
from cqs.functions.global_values import Samples, difference_in_globals, samples_of
from cqs.machine import available_cpus
from cqs.masks.samples import code_of_caller
from cqs.schedule import Plan, Setting, Task
from cqs.schedule.teams import stages
from cqs.sources.hdf5 import holds_hdf5_lock, refuse_other_threads
from cqs.types import Array
from cqs.worker import TaskResult, Worker

__all__ = ["Accept", "Engine", "ExecutorEngine", "LocalEngine", "as_engine", "concurrency"]

_IMPORTED_BY = os.getpid()
_HELPING_TEAMS = 3  # most teams that help one task


class Engine(Protocol):
    """Anything that runs the tasks of a plan."""

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        """Run each task once and pass its result to `accept`, in any order, also from several threads at the same time.

        Return only when `accept` has returned for every result.

        Parameters
        ----------
        plan : Plan
            The plan that the tasks belong to.
        worker : Worker
            The worker that computes each task.
        accept : function
            Callback that takes one result.
        tasks : sequence of int, optional
            Indices of the tasks to run, in increasing order. By default all tasks.
        """


@dataclass(frozen=True, slots=True)
class LocalEngine:
    """Engine that runs tasks on threads of this process.

    Parameters
    ----------
    threads : int
        Number of threads. By default the number of CPUs that this process may use, which `OMP_NUM_THREADS` limits.
        If no engine is given, calls with PyTorch tensors use `torch.get_num_threads()` threads.
    """

    threads: int = field(default_factory=available_cpus)

    def __post_init__(self) -> None:
        object.__setattr__(self, "threads", whole_number("threads", self.threads, 1, "leave it out for one a CPU"))

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        """Run tasks and pass on their results in the plan's order, holding at most two for each task that runs.

        If the plan runs one task at a time, each task uses all threads, and the next inputs are read meanwhile.
        Otherwise the threads form equal teams, one for each task in flight, and larger ones for the last tasks.
        A team that has no task left helps those that are slower.
        Threads beyond those of the plan form more teams, unless it has a budget or reads its inputs into memory.
        """
        tasks, setting = range(len(plan)) if tasks is None else tasks, plan.setting
        threads = self.threads if setting.is_advice else min(self.threads, max(setting.threads, setting.in_flight))
        if holds_hdf5_lock():  # other threads must not read inputs, nor call functions, which may read the file too
            self._one_by_one(plan, worker, accept, tasks, 1 if _may_call_functions(plan) else threads)
            return
        if setting.is_one_by_one and threads <= setting.threads:
            self._one_by_one(plan, worker, accept, tasks, threads)
            return
        in_flight = max(setting.in_flight, setting.in_flight * threads // setting.threads)  # more than planned for
        with compute_threads() as of_kernels, borrowing_from(None):  # this may run inside a task of another call
            of_kernels.reserve(threads)
            for n_tasks, at_once in stages(len(tasks), threads, in_flight, setting.most_sharing):
                team = threads // at_once
                lender = of_kernels.lender(most_borrowed=min(at_once - 1, _HELPING_TEAMS) * team)
                self._in_teams(plan, worker, accept, tasks[:n_tasks], at_once, team, lender)
                tasks = tasks[n_tasks:]

    @staticmethod
    def _in_teams(
        plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int], n_teams: int, team: int, lender: Lender
    ) -> None:
        """Run several tasks at a time. The thread that computes the next result passes it on, and wakes no other."""
        if n_teams == 1:
            for i in tasks:
                accept(worker.run(plan.task(i), team))
            return
        turns, stop = Turns(accept, tasks, most_ahead=n_teams), threading.Event()
        may_need_help = tasks[-2 * n_teams :]  # `turns` lets no team finish while an earlier task runs
        n_left = count(len(tasks) - 1, -1)

        def run(i: int) -> TaskResult:
            with borrowing_from(lender if i >= may_need_help[0] else None):
                return worker.run(plan.task(i), team)

        def work(i: int, _: object) -> None:
            try:
                with stopped_by(stop):
                    turns.add(run(i))
                if next(n_left) < n_teams:
                    lender.lend(team)
            except BaseException:
                turns.close()
                raise

        with own_threads() as threads:  # not those of kernels, as a source may call `attention`
            try:
                threads.share(tasks, work, n_teams)
            finally:
                stop.set()
                turns.close()

    @staticmethod
    def _one_by_one(plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int], threads: int) -> None:
        """Run one task after the other, each on all threads. Inputs that must be read into memory are read ahead."""
        with compute_threads(), borrowing_from(None), ExitStack() as reading:
            feed: Feed | None = None
            if plan.setting.is_staged:
                ahead = ReadAhead(worker.source, plan.reads(tasks), plan.footprint.inputs, worker.emit)
                feed = reading.enter_context(ahead.running())
            for i in tasks:
                accept(worker.run(plan.task(i), threads, feed))


def _may_call_functions(plan: Plan) -> bool:
    """Whether there is a `score_mod`, or a mask that is evaluated pair by pair, such as a `Predicate`."""
    return (plan.setting.changes_scores and not plan.setting.only_caps_and_biases) or not plan.problem.mask.has_edges


@dataclass(frozen=True, slots=True)
class ExecutorEngine:
    """Engine that submits tasks to any `concurrent.futures.Executor`: threads, processes, Dask, MPI.

    If the executor runs tasks in other processes, each is pickled with the tokens that it reads; see `Worker.for_task`.

    Parameters
    ----------
    executor : Executor
        The executor to submit to, or a `Client` of Dask. It is not shut down.
    in_flight : int, optional
        Maximum number of tasks that are submitted but not yet merged. It bounds the memory of waiting results. By
        default two for each worker of the executor, including workers that join Dask during a run without a budget.
    threads : int
        Number of threads that each task computes on. More than one is useful if the executor has one worker for each
        machine, and not for each CPU. A budget counts the buffers of one thread; each other needs up to 16 MiB more.
    """

    executor: Executor
    in_flight: int = None  # type: ignore[assignment]  # replaced by two for each worker
    threads: int = 1
    _may_grow: bool = field(init=False, default=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_may_grow", self.in_flight is None)
        if has_method(self.executor, "get_executor"):  # Dask's `Client`; pure tasks are hashed, and shared among calls
            object.__setattr__(self, "executor", self.executor.get_executor(pure=False))  # type: ignore[attr-defined]
        if not has_method(self.executor, "submit"):
            rule, remedy = "be a `concurrent.futures.Executor`", "as in `ExecutorEngine(ThreadPoolExecutor(4))`"
            raise OptionError.of("executor", rule, repr(self.executor), remedy)
        module = sys.modules.get("concurrent.futures.interpreter")  # imported by whoever has made such a pool
        if module is not None and isinstance(self.executor, module.InterpreterPoolExecutor):
            rule, remedy = "not use subinterpreters, which cannot import NumPy", "use a pool of threads or processes"
            raise OptionError.of("executor", rule, type(self.executor).__name__, remedy)
        in_flight = 2 * (n_workers_of(self.executor) or available_cpus()) if self.in_flight is None else self.in_flight
        object.__setattr__(self, "in_flight", whole_number("in_flight", in_flight, 1, "leave it out for two a worker"))
        remedy = "leave it out if the executor has a worker for each CPU"
        object.__setattr__(self, "threads", whole_number("threads", self.threads, 1, remedy))

    @property
    def n_workers(self) -> int:
        """Number of tasks that are computed at the same time; half of `in_flight` if the executor does not tell."""
        return min(n_workers_of(self.executor) or -(-self.in_flight // 2), self.in_flight)

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        """Run tasks and pass on their results in the plan's order. Events of a task are emitted when it is done.

        After an error, tasks that have not begun are cancelled. Those of a `ThreadPoolExecutor` read the caller's own
        arrays, so they are also stopped, and waited for.
        """
        functions = _functions_of(worker)
        refuse_other_threads(worker, has_functions=any(x is not None for x in functions))
        pending: deque[Future[list[_Outcome]]] = deque()
        emit, stop = worker.emit, _LocalEvent()
        state = _this_process(), Modes.of_this_thread(), samples_of(functions)
        # a listener cannot be sent to another process, but events can be returned with the result
        sent = worker if emit is None else replace(worker, emit=None, records=True)

        def pass_on() -> None:
            with explained_pickling():
                result, warning = result_of(pending[0], self.executor).pop()
            pending.popleft()
            if warning is not None:
                warnings.warn(warning, RuntimeWarning, stacklevel=1)
            if emit is not None:
                for event in result.events:
                    emit(event)
            accept(result)

        try:
            for i in range(len(plan)) if tasks is None else tasks:
                task = plan.task(i)
                run = partial(_run_on_own_threads, *state, stop, sent.for_task(task))
                with explained_pickling():  # Dask pickles here, other executors later
                    pending.append(self.executor.submit(_InContext(run, copy_context()), task, self.threads))
                most = self._most_in_flight(plan.setting)  # asks Dask's scheduler
                while len(pending) >= most:
                    pass_on()
            while pending:
                pass_on()
        finally:
            running = [future for future in pending if not future.cancel()]
            stop.set()
            if isinstance(self.executor, ThreadPoolExecutor):
                wait(running)
            pending.clear()  # futures hold errors, whose tracebacks hold this frame
            del running

    def _most_in_flight(self, setting: Setting) -> int:
        in_flight = min(self.in_flight, max(setting.in_flight, setting.threads * setting.is_advice))
        may_grow = self._may_grow and setting.memory is None
        return max(in_flight, 2 * n_workers_of(self.executor)) if may_grow else in_flight


class _Outcome(NamedTuple):
    """The result of a task, and a warning for the caller, who may not see those of another process."""

    result: TaskResult
    warning: str | None


class _LocalEvent(threading.Event):
    """An event that can be sent to another process, where it is never set."""

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()


@dataclass(frozen=True, slots=True)
class _InContext:
    """A function that sees the caller's context variables, unless it is sent to another process.

    Its result comes in a list, for the caller to take out: a thread of the executor may keep the future for a while.
    """

    function: Callable[..., _Outcome]
    context: Context | None = None

    __name__ = "attention"  # Dask names a task without one by its `repr`, which formats all its arrays

    def __call__(self, *arguments: Any) -> list[_Outcome]:
        return [self.function(*arguments) if self.context is None else self.context.run(self.function, *arguments)]

    def __reduce__(self) -> tuple[type, tuple[object]]:
        return type(self), (self.function,)


class _Process(NamedTuple):
    """A process of a machine, and the time of day at which its `perf_counter` was 0."""

    machine: str
    pid: int
    zero: float


def _this_process() -> _Process:
    return _Process(platform.node(), os.getpid(), time() - perf_counter())


def _functions_of(worker: Worker) -> list[object]:
    """Return what may hold functions of the caller. A worker of the caller's own class need not show any."""
    problem, scores = (getattr(worker, name, None) for name in ("problem", "scores"))
    return [*code_of_caller(getattr(problem, "mask", None)), getattr(scores, "score_mod", None)]


def _run_on_own_threads(
    caller: _Process, modes: Modes, values: Samples, stop: threading.Event, worker: Worker, task: Task, threads: int
) -> _Outcome:
    """Run a task. In another process than the caller's, PyTorch gets no more threads than the task has.

    After a fork it gets one, or it would wait for ever for threads that are gone; also when it pickles the result.
    """
    here = _this_process()
    is_caller = (here.machine, here.pid) == (caller.machine, caller.pid)
    if not is_caller:
        is_forked = multiprocessing.parent_process() and multiprocessing.get_start_method(allow_none=True) == "fork"
        limit_torch(1 if is_forked or here.pid != _IMPORTED_BY else threads)
    functions = [] if is_caller or not values else _functions_of(worker)
    before = samples_of(functions)
    with stopped_by(stop), modes.entered():
        result = worker.run(task, threads)
    warning = difference_in_globals(values, functions, before)
    if is_caller or not result.events:
        return _Outcome(result, warning)
    name = f"{here.machine} {here.pid}"  # since each process has a "MainThread"
    # processes of one machine share its counter, whereas the time of day may jump, as after sleep
    shift = 0.0 if here.machine == caller.machine else here.zero - caller.zero
    events = (replace(x, lane=f"{name}: {x.lane}", start=x.start + shift, stop=x.stop + shift) for x in result.events)
    return _Outcome(replace(result, events=tuple(events)), warning)


def as_engine(engine: Engine | Executor | None, q: Any = None) -> Engine:
    """Return the engine for an `engine=` argument of a call with these queries, as the caller gave them.

    None means a `LocalEngine`, which has as many threads as PyTorch if the queries are its tensor. A Dask client means
    its executor.

    Raises
    ------
    OptionError
        If the argument is neither an engine nor an executor.
    """
    if engine is None:
        return LocalEngine(usual_threads(q))
    if (
        isinstance(engine, Executor)
        or has_method(engine, "get_executor")
        or (has_method(engine, "submit") and not has_method(engine, "run"))
    ):
        return ExecutorEngine(cast(Executor, engine))
    if not has_method(engine, "run"):
        rule = "be an engine from `cqs.engines` or a `concurrent.futures.Executor`"
        is_cluster = has_method(engine, "get_client")  # of Dask
        remedy = "give its `get_client()`" if is_cluster else "leave it out to use this machine's threads"
        raise OptionError.of("engine", rule, repr(engine), remedy)
    return engine


class Concurrency(TypedDict):
    """The fields of a `Setting` that an engine decides."""

    threads: int
    in_flight: int
    executor_workers: int


def concurrency(engine: Engine, like: Array, needs_little: bool = False) -> Concurrency:
    """Return the number of threads that an engine computes on, and the number of tasks that it runs at a time.

    Parameters
    ----------
    engine : Engine
        An engine, see `as_engine`.
    like : array
        An array of the library and device that the tasks compute with.
    needs_little : bool
        Whether to save memory by running one task at a time on all threads of this process, instead of one per thread.

    Raises
    ------
    OptionError
        If the engine uses an executor and the arrays are on a GPU.
    """
    if is_on_gpu(like):
        if isinstance(engine, ExecutorEngine):  # its threads have another current device and stream
            rule, remedy = "not be an executor for arrays on a GPU", "leave it out, or give NumPy arrays and `devices`"
            raise OptionError.of("engine", rule, repr(engine.executor), remedy)
        return Concurrency(threads=1, in_flight=1, executor_workers=0)  # one thread at a time uses the GPU
    if isinstance(engine, ExecutorEngine):
        return Concurrency(threads=1, in_flight=engine.in_flight, executor_workers=engine.n_workers)
    threads = engine.threads if isinstance(engine, LocalEngine) else available_cpus()
    return Concurrency(threads=threads, in_flight=1 if needs_little else threads, executor_workers=0)
