"""Lazy imports of Python 3.15, of a caller's globals or of everything, change neither results nor warnings."""

import sys
from pathlib import Path

import pytest
from fresh_python import printed

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")

ALL_LAZY = "-X", "lazy_imports=all"


def test_no_import_of_cqs_is_left_for_the_middle_of_a_call() -> None:
    code = """
import cqs, sys, types
cqs.attention, cqs.attention_backward
modules = [module for name, module in sys.modules.items() if name.startswith("cqs.")]
lazy = {m.__name__ for m in modules for x in vars(m).values() if type(x) is types.LazyImportType}
print(len(modules) > 50, lazy - {"cqs.eager_imports"}, "concurrent.futures.thread" in sys.modules)
"""
    assert printed(*ALL_LAZY, "-c", code) == "True set() True\n"


def test_imports_of_the_program_stay_as_it_has_set_them() -> None:
    code = """
import cqs, sys
sys.set_lazy_imports_filter(lambda importer, name, names: name != "wave")
cqs.attention
import wave, turtle
print("wave" in sys.modules, "turtle" in sys.modules)
"""
    assert printed(*ALL_LAZY, "-c", code) == "True False\n"
    assert printed("-c", "import cqs, sys; cqs.attention; print(sys.get_lazy_imports_filter())") == "None\n"


@pytest.mark.lengthy
def test_the_compiled_kernel_is_compiled_and_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba")
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))
    code = """
import cqs, numpy as np, sys
x = np.random.default_rng(0).standard_normal((2, 600, 16), np.float32)
cqs.attention
sys.set_lazy_imports_filter(None)
cqs.testing.assert_exact(cqs.attention(x, x, x, workers=7, kernel="numba"), x, x, x)
"""
    for _ in ("compiled", "loaded"):
        printed(*ALL_LAZY, "-W", "error::RuntimeWarning", "-c", code, seconds=600)
        assert any(tmp_path.rglob("loops.*.nbc"))


def test_a_mask_may_be_the_first_to_see_what_jax_traces() -> None:
    pytest.importorskip("jax")
    code = """
import cqs, jax
x = jax.numpy.arange(6.0).reshape(1, 6, 1)
def first(offset):
    mask = cqs.masks.Causal(offset)
    return cqs.jax.attention(0 * x, x, x, mask=mask)[0, 0, 0]
print(jax.jit(first)(3))
"""
    assert printed(*ALL_LAZY, "-c", code) == "1.5\n"


def test_another_value_of_a_lazy_global_is_warned_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONSAFEPATH")
    (tmp_path / "settings.py").write_text("WIDTH = 3")
    (tmp_path / "main.py").write_text("""
import concurrent.futures, multiprocessing, warnings, cqs, numpy as np
lazy from settings import WIDTH

def near(b, h, i, j):
    return abs(i - j) <= WIDTH

if __name__ == "__main__":
    WIDTH, x = 9, np.ones((1, 30, 4))
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        with warnings.catch_warnings(record=True) as caught:
            cqs.attention(x, x, x, mask=cqs.masks.Predicate(near), workers=1, kernel="numpy", engine=pool)
    print(*(warning.message for warning in caught))
""")
    assert "reads the global `WIDTH`, for which a worker has 3 in place of 9" in printed(tmp_path / "main.py")
