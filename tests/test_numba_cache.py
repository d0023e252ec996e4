"""The cache of compiled code never mixes two versions of cqs."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
from numba import config, float64, int64
from numba.core.registry import cpu_target
from systems import needs_unix

import cqs
from cqs.kernels.compiled import loading
from cqs.kernels.compiled.decorators import compiled, linked

PACKAGE = Path(cqs.__file__).parent
PROBE = """
from numba import int64
from cqs.schedule.block_sizes import PANEL
from .decorators import compiled

@compiled(int64())
def panel():
    return PANEL
"""


@pytest.mark.lengthy
def test_a_function_is_compiled_again_if_only_a_file_that_it_imports_has_changed(tmp_path: Path) -> None:
    copy = shutil.copytree(PACKAGE, tmp_path / "cqs", ignore=shutil.ignore_patterns("__pycache__", "*.npz"))
    (copy / "kernels" / "compiled" / "probe.py").write_text(PROBE)
    code = "from cqs.kernels.compiled.probe import panel; print(panel(), len(panel.stats.cache_hits))"
    env = {**os.environ, "PYTHONPATH": str(tmp_path), "NUMBA_CACHE_DIR": str(tmp_path / "cache")}

    def answer_and_hits() -> list[str]:
        return subprocess.check_output([sys.executable, "-c", code], env=env, text=True).split()

    assert [answer_and_hits(), answer_and_hits()] == [["64", "0"], ["64", "1"]]
    with (copy / "schedule" / "block_sizes.py").open("a") as file:
        file.write("PANEL = 128\n")
    assert answer_and_hits() == ["128", "0"]
    assert sorted(path.suffix for path in tmp_path.glob("cache/*/*")) == [".nbc", ".nbi"]  # the old version is gone


@pytest.mark.lengthy
def test_a_function_is_compiled_again_if_a_zip_file_of_cqs_has_changed(tmp_path: Path) -> None:
    env = {**os.environ, "PYTHONPATH": str(tmp_path / "cqs.zip"), "XDG_CACHE_HOME": str(tmp_path)}
    code = "from cqs.kernels.compiled.probe import panel; print(panel())"
    for panel in (64, 128):
        with ZipFile(tmp_path / "cqs.zip", "w") as archive:
            archive.writestr("cqs/kernels/compiled/probe.py", PROBE)
            for path in PACKAGE.rglob("*.py"):
                change = f"PANEL = {panel}\n" if path.name == "block_sizes.py" else ""
                archive.writestr(path.relative_to(PACKAGE.parent).as_posix(), path.read_text("utf-8") + change)
        assert int(subprocess.check_output([sys.executable, "-c", code], env=env, cwd=tmp_path)) == panel


def test_the_version_covers_every_file_that_compiled_code_imports() -> None:
    code = "".join(path.read_text("utf-8") for path in PACKAGE.glob("kernels/compiled/*.py"))
    imported = {name.replace(".", "/") + ".py" for name in re.findall(r"^from cqs\.(\S+)", code, re.MULTILINE)}
    assert {"kernels/compiled/*.py", *imported} == set(loading._SOURCES)


def _cached_function(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(config, "CACHE_DIR", str(folder))
    return compiled(int64())(lambda: 7)


def test_processors_that_share_a_cache_share_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If both compile at once, each takes the first free number for its code, and one would run that of the other."""
    _cached_function(tmp_path, monkeypatch)
    codegen = cpu_target.target_context.codegen()
    system, _, features = codegen.magic_tuple()
    monkeypatch.setattr(type(codegen), "magic_tuple", lambda self: (system, "another", features))
    _cached_function(tmp_path, monkeypatch)
    assert sorted(path.suffix for path in tmp_path.glob("*/*")) == [".nbc", ".nbc", ".nbi", ".nbi"]


@pytest.mark.parametrize("suffix", ["nbi", "nbc"])
@pytest.mark.parametrize("n_bytes", [0, 40])
def test_a_file_that_was_cut_short_is_replaced(
    suffix: str, n_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _cached_function(tmp_path, monkeypatch)
    [file] = tmp_path.glob(f"*/*.{suffix}")
    os.truncate(file, n_bytes)
    functions = [_cached_function(tmp_path, monkeypatch) for _ in range(2)]
    assert [(function(), len(function.stats.cache_hits)) for function in functions] == [(7, 0), (7, 1)]


@needs_unix  # on Windows, Numba ignores this error itself
def test_an_index_of_another_user_is_passed_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def denied(_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("numba.core.caching.IndexDataCacheFile._load_index", denied)
    assert _cached_function(tmp_path, monkeypatch)() == 7
    assert "(Permission denied)" in caplog.text
    assert "NUMBA_CACHE_DIR" in caplog.text


@pytest.mark.parametrize(("suffix", "found"), [("nbc", (0x1234_5678).to_bytes(4, "little")), ("nbi", b"numba.core")])
def test_a_file_with_a_changed_byte_is_replaced(
    suffix: str, found: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "CACHE_DIR", str(tmp_path))
    functions = (compiled(int64(int64))(lambda x: x + 0x1234_5678) for _ in range(3))
    next(functions)
    [file] = tmp_path.glob(f"*/*.{suffix}")
    content = bytearray(file.read_bytes())
    content[content.index(found) if found in content else len(content) // 2] ^= 1  # ARM splits the constant
    file.write_bytes(content)
    assert [(f(0), len(f.stats.cache_hits)) for f in functions] == [(0x1234_5678, 0), (0x1234_5678, 1)]


def test_a_caller_has_no_copy_of_a_linked_function(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "CACHE_DIR", str(tmp_path))

    @linked(float64(int64, float64))
    def shifted(n: int, x: float) -> float:
        if n < 0:
            raise ValueError("negative")
        return (n + 123_456) * x

    caller = compiled(float64(int64))(lambda n: shifted(n, 2))  # which has to be converted
    assert caller(4) == shifted(4, 2) == 246_920
    assert ", 123456" not in caller.inspect_llvm((int64,))
    with pytest.raises(ValueError, match="negative"):
        caller(-1)
