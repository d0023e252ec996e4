"""The directory of a job: a manifest, and one file per result. Any number of runs may write to it at the same time."""

import errno
import os
import re
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cqs.errors import OptionError, OutputError
from cqs.jobs.manifest import Manifest, OtherVersionError
from cqs.jobs.records import is_whole, read_result, write_result
from cqs.schedule import Task
from cqs.sources.files import free_bytes, is_there, refresh, refuse_url, size_of
from cqs.sources.unfinished import unfinished_of
from cqs.units import format_bytes
from cqs.worker import TaskResult

__all__ = ["MANIFEST", "JobDirectory"]

MANIFEST, _RESULTS, _NAME = "job.json", "results", re.compile(r"([1-9][0-9]*)?[0-9]{6}\.npz")
_CLUTTER = (".DS_Store", "desktop.ini", "Thumbs.db", ".gitkeep")  # found in directories that look empty
_NO_LINKS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK, errno.EINVAL)
_PATIENCE = 5.0  # seconds to wait for another run to write its manifest


@dataclass(frozen=True, slots=True)
class JobDirectory:
    """A directory in which the result of each task is saved as soon as it is computed.

    Parameters
    ----------
    path : Path
        Path of the directory, which need not exist yet.

    Raises
    ------
    OptionError
        If `path` is not a valid path.
    """

    path: Path

    def __post_init__(self) -> None:
        remedy = "as in `job='run.job'`, a directory"
        if not isinstance(self.path, str | os.PathLike) or not os.fspath(self.path):
            raise OptionError.of("job", "be a path", repr(self.path), remedy)
        refuse_url("job", self.path, remedy)
        try:
            path = Path(os.path.realpath(self.path))
            is_there(Path(self.path))  # the system may refuse to follow a link of another user
        except (ValueError, OSError) as error:  # such as a name that is too long
            raise OptionError.of("job", "be a path", f"{self.path!r} ({error})", remedy) from None
        object.__setattr__(self, "path", path)

    def check_place(self) -> None:
        """Raise an `OptionError` if the path is taken by something else, or no job can be begun there."""
        path, text = self.path, os.fspath(self.path)
        if path.exists():
            try:  # in this order, since another run may write the manifest in between
                is_usable = path.is_dir() and (all(map(_is_harmless, path.iterdir())) or self._manifest.exists())
            except PermissionError:
                raise OptionError.of("job", "be a directory that may be read", text, "ask its owner") from None
            if not is_usable:
                raise OptionError.of("job", "be new, or the directory of a job", text, "choose another name")
        elif not path.parent.is_dir():
            raise OptionError.of("job", "be in a directory that exists", text, f"make {path.parent} first")
        if not os.path.exists(self._manifest):  # else all results may be there, and only have to be read
            self.check_writable()

    def check_writable(self) -> None:
        """Raise an `OptionError` if results cannot be saved."""
        place = next((x for x in (self._results, self.path) if os.path.exists(x)), self.path.parent)
        if not os.access(place, os.W_OK | os.X_OK):
            remedy = f"change the permissions of {place}, or choose another place"
            raise OptionError.of("job", "be where it may be written to", os.fspath(self.path), remedy)

    def manifest(self) -> Manifest | None:
        """Return the manifest that `create` has written, or None if there is none yet.

        Raises
        ------
        OptionError
            If the manifest cannot be read.
        """
        try:
            text = self._manifest.read_text(encoding="utf-8")
            end = time.monotonic() + _PATIENCE
            while not text and time.monotonic() < end:  # see `_claim`
                time.sleep(0.01)
                text = self._manifest.read_text(encoding="utf-8")
            return Manifest.from_json(text)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OtherVersionError as error:
            reason, remedy = str(error), "finish it with the version of cqs that began it, or choose another name"
        except ValueError as error:
            reason, remedy = str(error), "choose another name, or remove the directory if it holds nothing but a job"
        except OSError as error:
            reason, remedy = error.strerror or str(error), "check the disk and your permissions, and run again"
        raise OptionError.of("job", f"have a {MANIFEST} that can be read", f"{self.path}: {reason}", remedy)

    def create(self, manifest: Manifest) -> Manifest:
        """Write the manifest, unless there is one already, and return the manifest in the directory.

        It differs from the given one if another run began the job first.

        Raises
        ------
        OutputError
            If the directory cannot be written to.
        """
        unfinished = self.path / f".{MANIFEST}.{uuid.uuid4().hex}"
        try:
            self._results.mkdir(parents=True, exist_ok=True)  # results may have been deleted
            if not self._manifest.exists():
                try:
                    unfinished.write_text(manifest.to_json(), encoding="utf-8")
                    self._claim(unfinished)
                finally:
                    unfinished.unlink(missing_ok=True)
        except OSError as error:
            raise OutputError(
                f"{self.path} cannot be written: {error.strerror or error}; choose another `job`"
            ) from None
        current = self.manifest()
        assert current is not None
        return current

    def done(self, manifest: Manifest) -> bytearray:
        """Return a flag for each task: 1 if its result is saved, otherwise 0. O(number of results)."""
        flags = bytearray(manifest.n_tasks)
        for i in self._numbers(manifest.n_tasks):
            flags[i] = self.has(manifest, i)
        return flags

    def has(self, manifest: Manifest, i: int) -> bool:
        """Whether the result of a task is saved."""
        try:
            return is_whole(self._of(i), _owner(manifest, i))
        except OSError:
            return False

    def n_bytes(self, n_tasks: int) -> int:
        """Return the total size in bytes of the results of a job that has so many tasks."""
        return sum(self._of(i).stat().st_size for i in self._numbers(n_tasks))

    def save(self, manifest: Manifest, result: TaskResult) -> int:
        """Save a result, and return its size in bytes. See `cqs.jobs.records`.

        Raises
        ------
        OutputError
            If the result cannot be written, or the directory now belongs to another job.
        """
        self._check_owner(manifest)
        i = result.task.index
        return write_result(self._of(i), _owner(manifest, i), result)

    def load(self, manifest: Manifest, task: Task, changes_scores: bool) -> tuple[TaskResult, int]:
        """Return the saved result of a task, and its size in bytes."""
        return read_result(self._of(task.index), _owner(manifest, task.index), task, changes_scores)

    def drop_damaged(self, manifest: Manifest) -> list[int]:
        """Verify the checksums of all results, remove damaged ones, and return the indices of their tasks.

        Results that cannot be read, for example because access is denied, may be good, and stay.

        Raises
        ------
        OutputError
            If the directory now belongs to another job. Nothing is removed then.
        """
        self._check_owner(manifest)
        damaged = []
        for i in list(self._numbers(manifest.n_tasks)):
            with suppress(OSError):
                if not is_whole(self._of(i), _owner(manifest, i), is_read=True):
                    self._of(i).unlink(missing_ok=True)
                    damaged.append(i)
        return damaged

    def check_room(self, n_bytes: int, out: Path | None = None, out_bytes: int = 0) -> None:
        """Raise an `OutputError` unless the disk has `n_bytes` of free space, beside an output if that is on it."""
        place, beside = self.path if self.path.exists() else self.path.parent, ""
        free = free_bytes(place)
        if out is not None and out.parent.stat().st_dev == place.stat().st_dev:
            taken = size_of(unfinished_of(out))  # left by a killed run, and taken over
            free, beside = max(free + taken - out_bytes, 0), " beside the output"
        if free < n_bytes:
            got = f"{format_bytes(free)} are free{beside}"
            remedy = "free some, choose another place for `job`, or take fewer workers"
            raise OutputError(f"{self.path} needs {format_bytes(n_bytes)} for results, {got}; {remedy}")

    def _check_owner(self, manifest: Manifest) -> None:
        refresh(reversed(self._manifest.parents))  # another machine may have moved the job, or made it anew
        current = self.manifest()
        if current is None or current.key != manifest.key:
            rule = "it was removed, belongs to another job now, or is not visible from this machine"
            raise OutputError(f"{self.path} cannot be written to: {rule}; run again where all workers see it")

    def _claim(self, unfinished: Path) -> None:
        """Give a file the manifest's name, unless there is a manifest. Of several runs, only the first succeeds."""
        try:
            os.link(unfinished, self._manifest)
        except FileExistsError:
            pass
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            try:  # other runs wait while it is empty
                os.close(os.open(self._manifest, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o666))
            except FileExistsError:
                return
            unfinished.replace(self._manifest)

    def _numbers(self, n_tasks: int) -> Iterator[int]:
        """Yield the indices of tasks that have a result file. No list is built, because there may be very many."""
        if self._results.is_dir():
            with os.scandir(self._results) as entries:
                numbers = (int(x.name[:-4]) for x in entries if _NAME.fullmatch(x.name) and x.is_file())
                yield from (i for i in numbers if i < n_tasks)

    def _of(self, i: int) -> Path:
        return self._results / f"{i:06}.npz"

    @property
    def _manifest(self) -> Path:
        return self.path / MANIFEST

    @property
    def _results(self) -> Path:
        return self.path / _RESULTS


def _owner(manifest: Manifest, i: int) -> str:
    """Return the text that marks a result as belonging to a task of this job."""
    return f"task {i} of cqs job {manifest.key}"


def _is_harmless(path: Path) -> bool:
    """Whether a file or directory was left by a run that was killed before it could begin the job, or is clutter."""
    is_empty_results = path.name == _RESULTS and path.is_dir() and not any(path.iterdir())
    return is_empty_results or path.name.startswith(f".{MANIFEST}.") or path.name in _CLUTTER
