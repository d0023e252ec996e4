"""`cqs doctor`: its findings and its advice."""

import json
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from command_line import Run

import cqs
from cqs.backend.blas import BlasLibrary
from cqs.cli.doctor import Facts, _facts, advice
from cqs.kernels.numba import modules
from cqs.kernels.numba.modules import numba_remedy


def facts(architecture: str = "Haswell", simd: tuple[str, ...] = ("X86_V4",), coretype: str | None = None) -> Facts:
    blas = (BlasLibrary("openblas", "0.3.30", architecture, 8),)
    return Facts("0.1.0", "2.4.0", "3.13.1", "Linux x86_64", blas, simd, coretype, 8, 13, {"torch": None})


@pytest.mark.parametrize("architecture", ["Haswell", "Zen", "haswell"])
@pytest.mark.parametrize("simd", [("SSE42", "AVX2", "AVX512_SKX"), ("X86_V2", "X86_V3", "X86_V4")])
def test_doctor_sees_avx2_kernels_on_a_cpu_with_avx512(architecture: str, simd: tuple[str, ...]) -> None:
    (remedy,) = advice(facts(architecture, simd))
    assert "OPENBLAS_CORETYPE=SkylakeX" in remedy
    assert architecture in remedy


def test_doctor_sees_who_asked_for_the_slow_kernels() -> None:
    (remedy,) = advice(facts(coretype="Haswell"))
    assert "because OPENBLAS_CORETYPE=Haswell is set" in remedy
    (remedy,) = advice(facts(coretype="SkylakeX"))
    assert "although OPENBLAS_CORETYPE=SkylakeX is set" in remedy


def test_doctor_advises_the_compiled_kernel() -> None:
    (remedy,) = advice(replace(facts("SkylakeX"), packages={"numba": None}))
    assert 'pip install "cqs-attention[numba]"' in remedy
    assert advice(replace(facts("SkylakeX"), packages={"numba": "0.66.0"})) == []


def test_doctor_advises_the_type_that_torch_has_and_numpy_lacks() -> None:
    packages = {"torch": "2.13.0", "ml_dtypes": None}
    (remedy,) = advice(replace(facts("SkylakeX"), packages=packages))
    assert "ml_dtypes is not installed: " in remedy
    assert "pip install" in remedy
    assert advice(replace(facts("SkylakeX"), packages=packages | {"ml_dtypes": "0.5.4"})) == []


def test_doctor_is_content() -> None:
    assert advice(facts("SkylakeX")) == []
    assert advice(facts("Haswell", ("X86_V2", "X86_V3"))) == []
    assert advice(facts("Zen", ("SSE42", "AVX2", "AVX512F"))) == []  # lacks AVX-512 features that SkylakeX needs


def test_doctor(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.cli.doctor._facts", lambda: facts("SkylakeX"))
    code, out, err = cli("doctor")
    assert (code, err) == (0, "")
    assert "openblas 0.3.30, kernels for SkylakeX, 8 threads" in out
    assert 'not installed (pip install "cqs-attention[torch]"), for torch tensors' in out
    assert out.splitlines()[-1] == "Nothing to improve."


def test_doctor_sees_what_multiplies(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.cli.doctor._facts", lambda: replace(facts(), has_amx=True))
    assert "8 available, with AVX-512 and AMX, by which the compiled kernel multiplies on Linux" in cli("doctor")[1]
    monkeypatch.setattr("cqs.cli.doctor._facts", facts)
    assert "8 available, with AVX-512\n" in cli("doctor")[1]


def test_doctor_json(cli: Run) -> None:
    code, out, _ = cli("doctor --json")
    values = json.loads(out)
    assert code == 0
    assert values["cqs"] == cqs.__version__
    assert values["numpy"] == np.__version__
    packages = {"ml_dtypes", "numba", "torch", "jax", "cupy", "zarr", "h5py", "matplotlib", "array_api_strict"}
    assert set(values["packages"]) == packages
    assert values["packages"]["ml_dtypes"] is not None
    assert isinstance(values["advice"], list)


@pytest.mark.skipif(find_spec("numba") is None, reason="needs Numba")
def test_it_notices_that_numba_can_store_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    from numba import config
    from numba.core.caching import CacheImpl

    assert numba_remedy() is None
    monkeypatch.setattr(config, "CACHE_DIR", "")
    monkeypatch.setattr(CacheImpl, "_locator_classes", [])  # as where no folder may be written to
    remedy = numba_remedy()
    assert remedy is not None
    assert "NUMBA_CACHE_DIR" in remedy
    assert any(remedy in line for line in advice(replace(facts(), numba_remedy=remedy)))


def test_it_tries_the_folder_in_which_the_compiled_code_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another user may have made it, in a cache that all may write to."""
    numba, folders = pytest.importorskip("numba"), []
    monkeypatch.setattr(numba, "njit", lambda *_, **__: lambda f: folders.append(Path(f.__code__.co_filename).parent))
    numba_remedy()
    assert folders[0] == Path(modules.__file__).parent.parent / "compiled"


def test_it_reports_a_numba_that_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba")
    monkeypatch.delattr("numba.njit")
    monkeypatch.delattr("llvmlite.binding")
    monkeypatch.setitem(sys.modules, "llvmlite.binding", None)
    assert any('"cqs-attention[numba]" -U' in line for line in advice(_facts()))


def test_it_reports_a_numba_that_is_imported_but_cannot_compile(monkeypatch: pytest.MonkeyPatch) -> None:
    """As Numba 0.63.0b1 beside NumPy 2.6."""
    pytest.importorskip("numba")

    def fail(*_: object) -> None:
        raise AttributeError("module 'numpy' has no attribute 'row_stack'")

    monkeypatch.setattr("numba.core.dispatcher.Dispatcher.compile", fail)
    assert any('"cqs-attention[numba]" -U' in line for line in advice(_facts()))


def test_it_knows_that_no_folder_helps_in_an_archive(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba")
    monkeypatch.setattr(modules, "__file__", "app.pyz/cqs/kernels/numba/modules.py")
    assert "unpack" in str(numba_remedy())


@pytest.mark.parametrize(("name", "value"), [("NUMBA_DISABLE_JIT", "1"), ("NUMBA_CPU_NAME", "generic")])
def test_it_names_a_variable_that_slows_numba_down(name: str, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba")
    monkeypatch.setenv(name, value)
    monkeypatch.setattr("numba.njit", lambda f=None, **_: f or (lambda f: f))  # which would read the variable again
    assert any(name in line for line in advice(_facts()))
