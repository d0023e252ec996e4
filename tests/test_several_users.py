"""Users who share a directory, and systems that deny a process some of what it asks for."""

import errno
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
import zarr
from job_cases import kept
from systems import failing, needs_unix

import cqs
from cqs import machine
from cqs.cli import main
from cqs.errors import OptionError, OutputError, SourceError
from cqs.partial import merge_into
from cqs.sources import ZarrFileOutput, file_locks
from cqs.sources.unfinished import hold, try_hold
from cqs.sums import FileSums

pytestmark = needs_unix

X = np.random.default_rng(0).standard_normal((2, 60, 4), dtype=np.float32)
ALICE, BOB = 60_001, 60_002
ACCESS = "system.posix_acl_access"


@contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


@contextmanager
def acting_as(user: int, mask: int = 0o022) -> Iterator[None]:
    """Act as a user without privileges, who may be unable to import modules."""
    os.seteuid(user)
    try:
        with umask(mask):
            yield
    finally:
        os.seteuid(0)


@pytest.fixture
def shared() -> Iterator[Path]:
    """A directory that all users may write to."""
    if os.geteuid() != 0:
        pytest.skip("only root can act as other users")
    with TemporaryDirectory() as name:
        os.chmod(name, 0o777)
        try:
            with acting_as(ALICE):
                os.listdir(name)
        except OSError:
            pytest.skip("there are no other users, or they cannot reach the temporary directory")
        yield Path(name)


@pytest.fixture(params=[None, errno.EBADF, errno.ENOLCK], ids=["local", "NFS 4", "NFS 3"])
def locks(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS gives an exclusive lock only for a file that is open for writing."""
    import fcntl

    def flock(descriptor: int, how: int, real: Any = fcntl.flock) -> None:
        is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
        is_denied = how & fcntl.LOCK_EX and is_read_only and not os.path.isdir(descriptor)
        (failing(request.param) if is_denied else real)(descriptor, how)

    if request.param is not None:
        monkeypatch.setattr(fcntl, "flock", flock)


@pytest.mark.usefixtures("locks")
@pytest.mark.parametrize("is_directory", [False, True])
def test_what_another_user_writes_is_left_alone_until_that_run_is_killed(shared: Path, is_directory: bool) -> None:
    with acting_as(ALICE):
        first = hold(shared / "out", is_directory)
    with acting_as(BOB):
        assert try_hold(shared / "out", is_directory) is None
        for descriptor in {first.descriptor, first.lock} - {None}:
            os.close(descriptor)
        hold(shared / "out", is_directory).release()
    assert {path.name: path.stat().st_uid for path in shared.iterdir()} == {"out.unfinished": BOB}


@pytest.mark.parametrize(("mode", "mask"), [(0o1777, 0o000), (0o777, 0o077)], ids=["sticky", "private"])
@pytest.mark.parametrize("is_directory", [False, True])
def test_what_cannot_be_taken_over_is_named(shared: Path, is_directory: bool, mode: int, mask: int) -> None:
    """A directory that someone has put there must not get the output."""
    shared.chmod(mode)
    with acting_as(ALICE, mask):
        hold(shared / "out", is_directory).release()
    with acting_as(BOB), pytest.raises(OutputError, match=r"out\.unfinished belongs to another user"):
        hold(shared / "out", is_directory)
    assert os.listdir(shared) == ["out.unfinished"]


def test_an_old_array_that_cannot_be_removed_is_named(shared: Path, caplog: pytest.LogCaptureFixture) -> None:
    with umask(0o022):
        cqs.attention(X, X, X, out=shared / "out.zarr")
    (shared / "out.zarr").chmod(0o777)
    with acting_as(BOB):
        cqs.attention(X, X, X, out=shared / "out.zarr")
    (left,) = shared.glob("replaced-*")
    assert f"it is in {left}" in caplog.text
    assert left.stat().st_mode & 0o777 == 0o755  # so that its owner can empty it


def test_chunks_that_can_be_read_but_not_listed_are_refused(shared: Path) -> None:
    """Their changes would go unnoticed, and a job would give old results."""
    with umask(0o022):
        v = zarr.create_array(shared / "v.zarr", data=X)
    cqs.attention(X, X, v)
    (shared / "v.zarr/.snapshot").mkdir(0o711)
    with acting_as(BOB):
        cqs.attention(X, X, v)
    (shared / "v.zarr/c").chmod(0o711)
    with acting_as(BOB), pytest.raises(SourceError, match=r"v\.zarr/c cannot be listed"):
        cqs.attention(X, X, v)
    (shared / "v.zarr/zarr.json").chmod(0o600)
    with acting_as(BOB), pytest.raises(SourceError, match=r"zarr\.json cannot be read: .*; ask its owner"):
        cqs.attention(X, X, shared / "v.zarr")


def test_paths_in_a_closed_directory_are_refused(shared: Path, capsys: pytest.CaptureFixture[str]) -> None:
    np.save(shared / "x.npy", X)
    main(["plan", *[str(shared / "x.npy")] * 3])
    cqs.work(X, X, X, job=shared / "run.job")  # imports what is needed
    shared.chmod(0o700)
    with acting_as(BOB):
        with pytest.raises(OptionError, match=r"`out` must .*Permission denied"):
            cqs.attention(X, X, X, out=shared / "inner/out.npy")
        with pytest.raises(OptionError, match="`job` must be a directory that may be read"):
            cqs.attention(X, X, X, job=shared)
        assert main(["plan", *[str(shared / "x.npy")] * 3]) != 0
    assert "Permission denied" in " ".join(capsys.readouterr().err.split())


def test_a_job_that_cannot_save_results_is_refused_before_it_computes(job: Path, monkeypatch: Any) -> None:
    cqs.work(X, X, X, workers=3, job=job, tasks=[0])
    monkeypatch.setattr(os, "access", lambda path, _: path != job / "results")
    with pytest.raises(OptionError, match=r"change the permissions of .*results"):
        cqs.work(X, X, X, job=job, on_event=pytest.fail)


@pytest.mark.parametrize(("name", "target"), [("out", "mine.npy"), ("job", "mine")])
def test_a_link_that_the_system_does_not_follow_is_refused(
    name: str, target: str, tmp_path: Path, monkeypatch: Any
) -> None:
    """As Linux refuses one that another user has put in /tmp."""

    def protected(path: Any, real: Any = os.stat, **options: Any) -> Any:
        return (failing(errno.EACCES) if str(path) == str(planted) else real)(path, **options)

    (planted := tmp_path / "planted.npy").symlink_to(tmp_path / target)
    monkeypatch.setattr(os, "stat", protected)
    with pytest.raises(OptionError, match="Permission denied"):
        cqs.attention(X, X, X, **{name: planted})
    assert os.listdir(tmp_path) == ["planted.npy"]


def test_what_replaces_a_private_file_is_never_open_to_others(tmp_path: Path, monkeypatch: Any) -> None:
    modes = []
    monkeypatch.setattr(file_locks, "_lock", lambda descriptor: modes.append(os.stat(descriptor).st_mode & 0o777))
    with umask(0o022):
        cqs.attention(X, X, X, out=tmp_path / "out.npy")
        for mode in (0o640, 0o604, 0o664):
            (tmp_path / "out.npy").chmod(mode)
            cqs.attention(X, X, X, out=tmp_path / "out.npy")
    assert modes == [0o644, 0o600, 0o600, 0o644]


@pytest.mark.parametrize(("old", "new"), [(0o002, 0o077), (0o077, 0o002)])
def test_all_files_of_a_replaced_array_keep_their_permissions(tmp_path: Path, old: int, new: int) -> None:
    modes = []
    for mask in (old, new):
        with umask(mask):
            cqs.attention(X, X, X, out=tmp_path / "out.zarr")
        modes.append({path: stat.filemode(path.stat().st_mode) for path in tmp_path.rglob("*")})
    assert modes[0] == modes[1]


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
def test_a_link_in_an_unfinished_array_does_not_open_a_private_file(tmp_path: Path, link: Any) -> None:
    (private := tmp_path / "private").touch(0o600)
    with umask(0o002):
        cqs.attention(X, X, X, out=tmp_path / "out.zarr")
    with umask(0o022):
        output = ZarrFileOutput.create(tmp_path / "out.zarr", X.shape, X.dtype)
        link(tmp_path / "out.zarr.unfinished/planted", private)
        output.finish()
    assert [path.stat().st_mode & 0o777 for path in (private, tmp_path / "out.zarr/zarr.json")] == [0o600, 0o664]


def share_with_alice(path: Path, name: str = ACCESS, of_group: int = 0) -> bytes:
    """Do what `setfacl -m u:alice:rwx,g::-,o::-` does, and return the list."""
    entries = [(0x1, 7, -1), (0x2, 7, ALICE), (0x4, of_group, -1), (0x10, 7, -1), (0x20, 0, -1)]
    try:
        os.setxattr(path, name, struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries))
    except AttributeError, OSError:
        pytest.skip("needs access control lists")
    return os.getxattr(path, name)


@pytest.mark.parametrize("name", ["out.npy", "out.zarr"])
def test_an_output_that_is_shared_with_one_user_is_not_opened_to_a_group(tmp_path: Path, name: str) -> None:
    cqs.attention(X, X, X, out=(out := tmp_path / name))
    before = share_with_alice(out)
    cqs.attention(X, X, X, out=out)
    assert os.getxattr(out, ACCESS) == before
    with pytest.MonkeyPatch.context() as system:
        system.setattr(os, "setxattr", failing(errno.ENOSPC))
        cqs.attention(X, X, X, out=out)
    assert out.stat().st_mode & 0o077 == 0


def test_users_in_a_list_keep_their_rights_if_the_group_cannot_be_kept(shared: Path) -> None:
    cqs.attention(X, X, X, out=(out := shared / "out.npy"))
    os.chown(out, BOB, 60_003)
    without_group = share_with_alice(out)
    share_with_alice(out, of_group=6)
    with acting_as(BOB):
        cqs.attention(X, X, X, out=out)
    assert (out.stat().st_gid, os.getxattr(out, ACCESS)) == (os.getegid(), without_group)


def test_an_output_inherits_no_list_that_the_old_one_lacks(tmp_path: Path) -> None:
    cqs.attention(X, X, X, out=tmp_path / "out.npy")
    share_with_alice(tmp_path, "system.posix_acl_default")
    cqs.attention(X, X, X, out=tmp_path / "out.npy")
    assert ACCESS not in os.listxattr(tmp_path / "out.npy")


@pytest.mark.parametrize("code", [errno.EACCES, errno.EPERM])
def test_results_are_saved_where_a_security_policy_forbids_locks(job: Path, code: int, monkeypatch: Any) -> None:
    monkeypatch.setattr("fcntl.flock", failing(code))
    cqs.attention(X, X, X, workers=3, job=job, out=job.with_name("out.npy"))
    assert kept(job) == [0, 1, 2]


def test_a_sandbox_need_not_tell_its_cpus_and_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", failing(errno.EPERM), raising=False)
    monkeypatch.setattr(os, "sysconf", lambda name: -12345 if name == "SC_PHYS_PAGES" else 4096)
    assert machine.available_cpus() >= 1
    assert (machine.total_memory.__wrapped__() or 1) > 0


def test_scratch_without_a_temporary_directory_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.gettempdir", failing(errno.ENOENT))
    with pytest.raises(OutputError, match="set TMPDIR"):
        FileSums(merge_into, X.shape, X.dtype)
