"""Zarr arrays as outputs: failures, other runs and older handles spoil neither the result nor the user's data."""

import asyncio
import errno
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import dask
import dask.array as da
import numpy as np
import pytest
import zarr
from fresh_python import printed

import cqs
from cqs.backend.interrupts import delayed_interrupts
from cqs.errors import OptionError, OutputError, SourceError
from cqs.sources import ZarrFileOutput
from cqs.sources.zarrs import layout_of

X = np.random.default_rng(0).standard_normal((2, 60, 4), dtype=np.float32)

needs_unix = pytest.mark.skipif(os.name != "posix", reason="needs signals and locks of Unix")


def stored(path: Path, **options: Any) -> zarr.Array:
    return zarr.create_array(path, data=X, chunks=(1, 20, 4), **options)


class Wrapping(zarr.storage.WrapperStore):
    """A store that is not Zarr's own, and so counts as remote."""


def test_no_request_outlives_a_call_that_fails(tmp_path: Path) -> None:
    pending, begun = set(), set()

    class Failing(Wrapping):
        async def set(self, key: str, value: Any) -> None:
            if key.startswith("c/"):
                pending.add(key), begun.add(key)
                await asyncio.sleep(0.1 if key == "c/0/0/0" else 0.3)
                pending.remove(key)
            if key == "c/0/0/0":
                raise OSError("503 Slow Down")
            await self._store.set(key, value)

    with pytest.raises(OutputError, match="503 Slow Down; run again"):
        cqs.attention(X, X, X, out=zarr.open_array(Failing(stored(tmp_path / "out").store)))
    assert len(begun) > 1
    assert not pending


@needs_unix
@pytest.mark.usefixtures("ctrl_c_is_heard")
def test_no_chunk_is_written_after_ctrl_c(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write, written = zarr.storage.LocalStore.set, []

    async def interrupted(store: Any, key: str, value: Any) -> None:
        if key.startswith("c/"):
            os.kill(os.getpid(), signal.SIGINT)
            await asyncio.sleep(0.2)
        await write(store, key, value)
        written.append(key)

    monkeypatch.setattr(zarr.storage.LocalStore, "set", interrupted)
    with pytest.raises(KeyboardInterrupt):
        cqs.attention(X, X, X, out=tmp_path / "out.zarr")
    assert "c/0/0/0" in written
    assert os.listdir(tmp_path) == []


@pytest.mark.usefixtures("ctrl_c_is_heard")
def test_a_second_ctrl_c_does_not_wait() -> None:
    def press(steps: list[int]) -> None:
        with delayed_interrupts():
            for step in range(3):
                steps.append(step)
                signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        press(steps := [])
    assert steps == [0, 1]


@pytest.mark.usefixtures("ctrl_c_is_heard")
def test_other_threads_do_not_write_the_handler_of_ctrl_c(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would undo what the main thread has set since they read it."""

    def sigaction(number: int, new: object, old: object) -> int:
        written.append(new)
        return 0

    written: list[object] = []
    monkeypatch.setattr("cqs.backend.interrupts._sigaction", lambda: sigaction)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(delayed_interrupts()(lambda: None)).result()
    assert written == [None]  # it was only read


@needs_unix
@pytest.mark.parametrize("name", ["out", "job"])
def test_another_library_keeps_its_handler_of_ctrl_c(name: str, tmp_path: Path) -> None:
    """That of faulthandler is in front of Python's, as those of Polars and R are.

    It needs a fresh process: once any library has used AMX, its stack is too small to pass a signal on.
    """
    code = f"""
import cqs, faulthandler, numpy as np, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
faulthandler.register(signal.SIGINT, sys.stdout, all_threads=False, chain=True)
x = np.random.default_rng(0).standard_normal((2, 60, 4), dtype=np.float32)
cqs.attention(x, x, x, {name}=sys.argv[1])
try:
    signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    print("interrupted")
"""
    heard = printed("-c", code, tmp_path / "a.zarr")
    assert heard.startswith("Stack")
    assert heard.endswith("interrupted\n")


@pytest.mark.parametrize("writes_more", [False, True])
def test_an_unfinished_array_that_was_removed_replaces_nothing(tmp_path: Path, writes_more: bool) -> None:
    stored(tmp_path / "out.zarr")
    output = ZarrFileOutput.create(tmp_path / "out.zarr", X.shape, X.dtype)
    output.write(None, 0, 30, -X[:, :30])
    shutil.rmtree(tmp_path / "out.zarr.unfinished")
    with pytest.raises(OutputError, match="was removed or replaced"):
        output.write(None, 30, 60, -X[:, 30:]) if writes_more else output.finish()
    output.abandon()
    assert os.listdir(tmp_path) == ["out.zarr"]
    assert np.array_equal(zarr.open_array(tmp_path / "out.zarr")[...], X)


@needs_unix
def test_without_locks_two_runs_do_not_mix_their_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def flock(*_: object) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr("fcntl.flock", flock)
    first, second = (ZarrFileOutput.create(tmp_path / "out.zarr", X.shape, X.dtype) for _ in range(2))
    second.write(None, 0, 60, X)
    with pytest.raises(OutputError, match="perhaps by another run"):
        first.write(None, 0, 60, -X)
    with pytest.raises(OutputError, match="perhaps by another run"):
        first.finish()
    assert np.array_equal(second.finish()[...], X)


@pytest.mark.parametrize("version", [2, 3])
def test_attributes_that_were_set_by_another_handle_are_kept(tmp_path: Path, version: int) -> None:
    out = stored(tmp_path / "out", zarr_format=version, fill_value=np.nan)
    zarr.open_array(tmp_path / "out").attrs["before"] = 1
    cqs.attention(X, X, X, out=out, on_event=lambda _: zarr.open_array(tmp_path / "out").attrs.update(during=2))
    attributes = dict(zarr.open_array(tmp_path / "out").attrs)
    assert attributes == dict(out.attrs) == {"before": 1, "during": 2, "cqs": '{"complete": true}'}


@pytest.mark.parametrize("version", [2, 3])
def test_an_array_that_has_grown_since_it_was_opened_is_not_cut(tmp_path: Path, version: int) -> None:
    out = stored(tmp_path / "out", zarr_format=version)
    zarr.open_array(tmp_path / "out").append(-X)
    with pytest.raises(OutputError, match="was resized or replaced since it was opened; open it again"):
        cqs.attention(X, X, X, out=out)
    assert np.array_equal(zarr.open_array(tmp_path / "out")[...], np.concatenate([X, -X]))


@pytest.mark.parametrize("way", ["inlined", "inlined by from_array", "optimised"])
def test_an_input_is_found_inside_the_tasks_of_dask(tmp_path: Path, way: str) -> None:
    x = stored(tmp_path / "x")
    lazy = {
        "inlined": lambda: da.from_zarr(x, inline_array=True),
        "inlined by from_array": lambda: da.from_array(x, inline_array=True),
        "optimised": lambda: dask.optimize(da.from_zarr(x) * 2)[0],
    }[way]()
    with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
        cqs.attention(X, lazy, X, out=x)


def test_an_unfinished_output_is_refused_inside_dask(tmp_path: Path) -> None:
    with pytest.raises(SourceError, match="`k` must be complete"):
        cqs.attention(X, da.from_zarr(stored(tmp_path / "x", attributes={"cqs": {"complete": False}})), X)


def test_a_path_does_not_replace_an_input_behind_another_store(tmp_path: Path) -> None:
    x = zarr.open_array(Wrapping(stored(tmp_path / "x.zarr").store))
    with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
        cqs.attention(X, x, X, out=tmp_path / "x.zarr")


def test_a_request_that_fails_lets_no_input_pass_as_output(tmp_path: Path) -> None:
    out = stored(tmp_path / "x", attributes={"mine": 1})

    class Elsewhere(zarr.storage.MemoryStore):
        """Another address of the output, which does not answer once that is marked."""

        async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
            if "cqs" in out.attrs:
                raise OSError("503 Slow Down")
            return await out.store.get(key, *arguments, **options)

    with pytest.raises(SourceError, match="`k` cannot be read: 503 Slow Down; run again"):
        cqs.attention(X, zarr.open_array(Elsewhere(), mode="r"), X, out=out)
    current = zarr.open_array(tmp_path / "x")
    assert dict(current.attrs) == {"mine": 1}
    assert np.array_equal(current[...], X)


def test_an_input_is_not_read_by_the_metadata_of_an_array_that_it_has_replaced(tmp_path: Path) -> None:
    old = stored(tmp_path / "x")
    stored(tmp_path / "x", overwrite=True, chunk_key_encoding={"name": "default", "separator": "."})
    with pytest.raises(SourceError, match="`k` was resized or replaced since it was opened"):
        cqs.attention(X, old, X)


@pytest.mark.skipif(os.name == "nt", reason="Windows has no such permissions")
@pytest.mark.parametrize(("name", "mode"), [("out.npy", 0o600), ("out.zarr", 0o700), ("out.zarr", 0o2770)])
def test_an_output_keeps_the_permissions_of_the_one_that_it_replaces(tmp_path: Path, name: str, mode: int) -> None:
    x, out = np.ones((1, 9, 4), np.float32), tmp_path / name
    cqs.attention(x, x, x, out=out)
    out.chmod(mode)
    cqs.attention(x, x, x, out=out)
    assert out.stat().st_mode & 0o7777 == mode


def test_the_tables_of_a_high_level_of_zstandard_count() -> None:
    arrays = (
        zarr.create_array({}, shape=(1, 4096, 64), chunks=(1, 4096, 64), dtype="float32", compressors=codec)
        for codec in (zarr.codecs.ZstdCodec(), zarr.codecs.ZstdCodec(level=19))
    )
    usual, high = (layout_of(x, "out").write_bytes for x in arrays)
    assert high - usual == 16 << 20


@pytest.mark.skipif(os.name == "nt", reason="links need privileges on Windows")
def test_a_link_to_a_file_of_no_known_format_is_explained(tmp_path: Path) -> None:
    x, link = np.ones((1, 9, 4), np.float32), tmp_path / "link.npy"
    link.symlink_to(tmp_path / "plain")
    with pytest.raises(cqs.errors.OptionError, match=r"link.npy, a link to .*plain; write .*plain.npy"):
        cqs.attention(x, x, x, out=link)
