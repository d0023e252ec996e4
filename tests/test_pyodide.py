"""cqs runs in Pyodide, the Python that lessons use in a browser. Here, Pyodide runs in Node.

The test is skipped unless `build/pyodide` has npm's package `pyodide` and a wheel of NumPy for it; `.ci/run` installs
both. Packages without compiled code are those of this Python.
"""

import json
import shutil
import subprocess
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PYODIDE = ROOT / "build" / "pyodide"

IN_NODE = """
import { readFileSync } from "node:fs";
import { loadPyodide } from "pyodide";
const { wheel, folders, code } = JSON.parse(readFileSync(0));
const python = await loadPyodide({ env: { PYTHONDONTWRITEBYTECODE: "1", PYTEST_DISABLE_PLUGIN_AUTOLOAD: "1" } });
python.unpackArchive(new Uint8Array(readFileSync(wheel)), "wheel");
for (const [name, root] of Object.entries(folders)) {
  python.FS.mkdirTree(name);
  python.FS.mount(python.FS.filesystems.NODEFS, { root }, name);
}
try {
  process.exitCode = python.runPython(code);
} catch (error) {
  console.log(error.message);
  process.exitCode = 1;
}
"""

IN_PYODIDE = """
import sys
from importlib import import_module
from pathlib import Path

sys.path += ["/project", "/project/notebooks", "/packages"]
sys.modules |= dict.fromkeys(["ml_dtypes", "numba"])  # compiled for another system
import pytest
from checks.solutions import SOLUTIONS

modules = [import_module(f"checks.{path.stem}") for path in Path("/project/notebooks/checks").glob("[a-z]*.py")]
for name, answer in SOLUTIONS.items():
    (checker,) = {getattr(module, name) for module in modules if hasattr(module, name)}
    assert checker(answer).is_right, name

options = "--noconftest", "--config-file=/dev/null", "-p", "no:cacheprovider"
int(pytest.main([*options, "/project/tests/test_in_browser.py", "/project/tests/test_32_bits.py"]))
"""


def test_attention_and_the_checkers_of_lessons_work_there() -> None:
    node, wheels = shutil.which("node"), list(PYODIDE.glob("numpy-*.whl"))
    if node is None or not wheels or not (PYODIDE / "node_modules" / "pyodide").exists():
        pytest.skip("no Node, or nothing in build/pyodide: see .ci/run")
    folders = {"/project": str(ROOT), "/packages": sysconfig.get_path("purelib")}
    given = json.dumps({"wheel": str(wheels[0]), "folders": folders, "code": IN_PYODIDE})
    command = [node, "--input-type=module", "--eval", IN_NODE]
    done = subprocess.run(command, cwd=PYODIDE, input=given, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
