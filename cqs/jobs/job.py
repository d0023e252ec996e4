"""A job: a call that saves the results of its tasks, so that the same call can continue from there."""

import sys
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import numpy as np

from cqs.backend.dlpack import BORROWED_TENSORS
from cqs.errors import BackendError, BudgetError, OptionError
from cqs.jobs.directory import JobDirectory
from cqs.jobs.identity import contents_of, differences, file_of, identity_of
from cqs.jobs.manifest import Manifest
from cqs.kernels.numba.modules import numba_remedy, unusable
from cqs.problem import AttentionProblem
from cqs.schedule import Plan, Scheduler, Setting
from cqs.scores import Scores
from cqs.sources import InputSource, like_of

__all__ = ["Job", "check_identity", "plan_as_begun"]

_INPUTS = ("q", "k", "v")


@dataclass(frozen=True, slots=True, eq=False)
class Job:
    """A call, and the directory with its results. Use `Job.of` to make one.

    Parameters
    ----------
    directory : JobDirectory
        Directory in which results are saved.
    identity : dict
        Options that determine the results, see `cqs.jobs.identity`.
    source : InputSource
        The inputs.
    manifest : Manifest or None
        Manifest in the directory, written by the call that began the job. None if the job has not begun.
    """

    directory: JobDirectory
    identity: dict[str, Any]
    source: InputSource
    manifest: Manifest | None

    @classmethod
    def of(
        cls, path: Any, problem: AttentionProblem, scores: Scores | None, source: InputSource, is_run: bool = True
    ) -> Self:
        """Return the job of a directory, which need not exist yet. Nothing is written, and no input is read.

        If `is_run` is False, arrays in masks and biases are not read either, and are assumed to be unchanged.

        Raises
        ------
        OptionError
            If the job was begun by a different call, an option contains a function, or the path is taken.
        BackendError
            If inputs are arrays of another library than NumPy, because results are saved as NumPy arrays.
        """
        like = like_of(source.q)
        if not isinstance(like, np.ndarray):
            got = f"{type(like).__module__}.{type(like).__name__}"
            remedy = f"give NumPy arrays or files, or {BORROWED_TENSORS}; with backend='cupy' a GPU computes"
            raise BackendError.of("job", "be left out unless inputs are NumPy arrays or files", got, remedy)
        directory = JobDirectory(path)
        directory.check_place()
        job = cls(directory, identity_of(problem, scores, reads=is_run), source, directory.manifest())
        check_identity(job.identity, job.manifest)
        return job

    def kernel(self, name: str, on_gpu: bool, is_run: bool) -> str:
        """Return the kernel to use: the one that the job was begun with or, if it has not begun, the requested one.

        Parameters
        ----------
        name : str
            Name of the requested kernel.
        on_gpu : bool
            Whether tasks run on a GPU.
        is_run : bool
            Whether the call will compute. Only then is Numba tried for a new job, which may have to compile.

        Raises
        ------
        OptionError
            If another kernel was requested, or if the job's kernel needs a GPU or Numba, and there is none.
        """
        if self.manifest is None:
            return "numpy" if is_run and name == "auto" and not on_gpu and unusable() else name
        begun = self.manifest.kernel
        if Setting(kernel=begun).is_for_gpu and not on_gpu:
            rule, got = "be 'cupy', as when the job was started", f"none, and `{begun}` is a kernel for GPUs"
            raise OptionError.of("backend", rule, got, "give backend='cupy', or start another job")
        lacking = unusable() if begun == "numba" else None
        if lacking is not None:
            remedy = f"{numba_remedy() or 'install it'}, or start another job with `kernel` 'numpy'"
            raise OptionError.of("kernel", "be 'numba', as when the job was started", f"none ({lacking})", remedy)
        return str(_same("kernel", None if name == "auto" else name, begun))

    def plan(self, scheduler: Scheduler, problem: AttentionProblem) -> Plan:
        """Return a plan for the scheduler's current setting that cuts the problem as when the job was started.

        Raises
        ------
        OptionError
            If another number of workers or another strategy was requested.
        BudgetError
            If tasks of that size do not fit the budget; or, if none is left to compute, the merging of their results.
        """
        if self.manifest is None:
            return scheduler.plan(problem)
        try:
            return plan_as_begun(scheduler, problem, self.manifest)
        except BudgetError:  # `cqs.work` may have left no room for the output of this call
            if self.missing(range(self.manifest.n_tasks)):
                raise
        merging = replace(scheduler, setting=replace(scheduler.setting, only_merges=True))
        return plan_as_begun(merging, problem, self.manifest)

    def begin(self, plan: Plan, out: Path | None = None) -> Job:
        """Create the directory, or check that the inputs are those that the job was begun with. O(N D).

        The returned job has a manifest. If another run began the job in the meantime, its plan may differ from `plan`,
        and must be used instead. Input files that are unchanged since the job was begun are not read. `out` is the
        path of an output that is about to take space, perhaps on the same disk.

        Raises
        ------
        OptionError
            If an input has different numbers, the other run made a different call, or missing results may not be saved.
        OutputError
            If the directory cannot be written to, or the disk has no room for the missing results.
        """
        n_missing, earlier = len(self.missing(range(len(plan)))), self.manifest
        if n_missing:
            self.directory.check_writable()
        if plan.is_counted or plan.grain.gap is not None:  # then only the keys are in doubt
            traffic = plan.traffic
            self.directory.check_room(traffic.results * n_missing // max(len(plan), 1), out, traffic.written)
        inputs = {name: self._contents(name, earlier.inputs[name] if earlier else {}, plan.setting) for name in _INPUTS}
        manifest = Manifest(self.identity, inputs, len(plan), plan.setting.kernel, plan.cut)
        begun = self.directory.create(earlier or manifest)
        job = replace(self, manifest=begun)
        check_identity(job.identity, begun)
        for name in _INPUTS:
            if begun.inputs[name]["sha256"] != inputs[name]["sha256"]:
                rule = f"be of this call: it was started with another `{name}`"
                raise OptionError.of("job", rule, str(self.directory.path), "give the same, or start another job")
        return job

    def missing(self, tasks: Sequence[int]) -> Sequence[int]:
        """Return the given tasks without those whose results are already saved. They take 8 bytes each."""
        if self.manifest is None:
            return tasks
        done = self.directory.done(self.manifest)
        return array("q", (i for i in tasks if not done[i]))

    def _contents(self, name: str, earlier: dict[str, Any], setting: Setting) -> dict[str, Any]:
        """Return the hash and the file's fingerprint of an input. An unchanged file is not read again."""
        x = getattr(self.source, name)
        file = file_of(x)
        if file is not None and earlier.get("file") == file:
            return earlier
        memory = sys.maxsize if setting.memory is None or setting.devices else setting.memory
        return {"sha256": contents_of(x, memory - setting.read_bytes - setting.cached_bytes), "file": file}


def check_identity(identity: dict[str, Any], begun: Manifest | None) -> None:
    """Raise an `OptionError` if a job was begun by a call with another identity."""
    for name, ours, theirs in differences(identity, identity if begun is None else begun.identity):
        rule = f"be of this call: it was started with `{name}` {theirs}"
        raise OptionError.of("job", rule, ours, "make the same call, or start another job")


def plan_as_begun(scheduler: Scheduler, problem: AttentionProblem, begun: Manifest) -> Plan:
    """Return the plan of a job that has begun; see `Job.plan`."""
    _same("workers", scheduler.workers, begun.cut.workers)
    _same("strategy", None if scheduler.strategy == "auto" else scheduler.strategy, begun.cut.strategy)
    return scheduler.plan_cut(problem, begun.cut)


def _same(name: str, requested: Any, begun: Any) -> Any:
    if requested is not None and requested != begun:
        remedy = "leave it out, or start another job"
        raise OptionError.of(name, f"be {begun!r}, as when the job was started", repr(requested), remedy)
    return begun
