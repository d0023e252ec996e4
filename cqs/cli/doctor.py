"""`cqs doctor`: the hardware and libraries of this machine, and advice on making cqs faster."""

import os
import platform
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from importlib import metadata
from importlib.util import find_spec

import numpy as np

import cqs
from cqs.backend.blas import BlasLibrary, blas_libraries
from cqs.cli.doctor_gpu import GpuFacts, gpu_facts, gpu_rows
from cqs.cli.options import Arguments, Parsers, add_command, add_common
from cqs.cli.terminal import print_json, print_table, print_text, print_verdict
from cqs.kernels.numba.modules import numba_remedy
from cqs.machine import available_cpus
from cqs.schedule import default_workers

__all__ = ["Facts", "add_parser", "advice", "command"]

_LONG = 1 << 20  # tokens; long enough that the default number of workers depends only on the CPUs
_AVX512 = {"X86_V4", "AVX512_SKX", "AVX512_CLX", "AVX512_CNL", "AVX512_ICL", "AVX512_SPR"}  # NumPy's names
_AVX2_KERNELS = {"haswell", "zen"}  # OpenBLAS's names

# module -> (distributions that may provide it, purpose, how to install it)
_OPTIONAL: dict[str, tuple[tuple[str, ...], str, str]] = {
    "ml_dtypes": (
        ("ml_dtypes",),
        "bfloat16 of NumPy, and of torch by its kernels",
        'pip install "cqs-attention[bfloat16]"',
    ),
    "numba": (("numba",), "the compiled kernel, 1.2 to 3 times as fast", 'pip install "cqs-attention[numba]"'),
    "torch": (("torch",), "torch tensors", 'pip install "cqs-attention[torch]"'),
    "jax": (("jax",), "JAX's arrays, and `cqs.jax`", 'pip install "cqs-attention[jax]"'),
    "cupy": (("cupy", "cupy-cuda13x", "cupy-cuda12x"), "GPUs", 'pip install "cqs-attention[cuda13]", or [cuda12]'),
    "zarr": (("zarr",), "Zarr arrays as inputs and outputs", 'pip install "cqs-attention[zarr]"'),
    "h5py": (("h5py",), "HDF5 datasets as inputs and outputs", "pip install h5py"),
    "matplotlib": (("matplotlib",), "pictures", 'pip install "cqs-attention[plot]"'),
    "array_api_strict": (("array-api-strict",), "tests of other libraries", "pip install array-api-strict"),
}


@dataclass(frozen=True, slots=True)
class Facts:
    """The hardware and libraries of a machine.

    Parameters
    ----------
    cqs, numpy, python, system : str
        Versions.
    blas : tuple of BlasLibrary
        BLAS libraries that are loaded.
    simd : tuple of str
        Instruction sets of the CPU, by NumPy's names.
    openblas_coretype : str or None
        Value of the environment variable OPENBLAS_CORETYPE.
    cpus, workers : int
        Number of CPUs that this process may use, and the default number of workers for a long sequence.
    packages : mapping of str to (str or None)
        Version of each optional package, None if it is not installed.
    gpu : GpuFacts or None
        The GPUs and their libraries; None if CuPy is not installed.
    has_amx : bool
        Whether the CPU has AMX; False if llvmlite is not installed.
    numba_remedy : str or None
        What to do if Numba is installed, and is switched off, cannot compile or cannot store compiled code.
    numba_cpu_name : str or None
        Value of the environment variable NUMBA_CPU_NAME.
    """

    cqs: str
    numpy: str
    python: str
    system: str
    blas: tuple[BlasLibrary, ...]
    simd: tuple[str, ...]
    openblas_coretype: str | None
    cpus: int
    workers: int
    packages: Mapping[str, str | None]
    gpu: GpuFacts | None = None
    has_amx: bool = False
    numba_remedy: str | None = None
    numba_cpu_name: str | None = None


def add_parser(parsers: Parsers) -> None:
    """Add the command to the parser."""
    parser = add_command(parsers, "doctor", "[options]", "show what cqs finds on this machine, and what to improve")
    add_common(parser, "json")
    parser.set_defaults(command=command)


def command(args: Arguments) -> int:
    """Run the command."""
    facts = _facts()
    remedies = advice(facts)
    if args.json:
        print_json(asdict(facts) | {"advice": remedies})
        return 0
    print_table("cqs doctor", _rows(facts))
    print_text("")
    print_verdict("\n".join(remedies) or "Nothing to improve.", good=not remedies)
    return 0


def advice(facts: Facts) -> list[str]:
    """Return advice on making cqs faster on this machine, most useful first.

    All kernels except the compiled one multiply matrices by BLAS. OpenBLAS selects its matrix kernels by CPU model. On
    some CPUs with AVX-512 it selects those for AVX2, which halves the speed of attention.
    """
    remedies = []
    if facts.packages.get("numba", "") is None:
        remedy = _OPTIONAL["numba"][2]
        remedies.append(f"Numba is not installed: {remedy} makes attention up to three times as fast.")
    if facts.numba_remedy is not None:
        remedies.append(f"Numba cannot be used, so a slower kernel computes: {facts.numba_remedy}.")
    if facts.numba_cpu_name == "generic":
        remedies.append("NUMBA_CPU_NAME=generic keeps the compiled kernel from using this CPU's vectors: unset it.")
    if facts.packages.get("torch") is not None and facts.packages.get("ml_dtypes", "") is None:
        remedy = _OPTIONAL["ml_dtypes"][2]
        remedies.append(f"ml_dtypes is not installed: {remedy} has torch's bfloat16 computed by the kernels for NumPy.")
    slow = [lib.architecture for lib in facts.blas if lib.architecture.lower() in _AVX2_KERNELS]
    if slow and _AVX512 & set(facts.simd):
        setting = f"OPENBLAS_CORETYPE={facts.openblas_coretype}"
        fault = f"This CPU has AVX-512, but OpenBLAS uses its AVX2 kernels ({slow[0]})"
        if not facts.openblas_coretype:
            remedies.append(f"{fault}: set the environment variable OPENBLAS_CORETYPE=SkylakeX before Python starts.")
        elif facts.openblas_coretype.lower() != "skylakex":
            remedies.append(f"{fault}, because {setting} is set: make it OPENBLAS_CORETYPE=SkylakeX.")
        else:
            remedies.append(
                f"{fault} although {setting} is set: it was built without the others; reinstall NumPy from PyPI."
            )
    if not facts.blas:
        remedies.append(
            "No known BLAS library is loaded, so its threads cannot be limited. Apple's Accelerate keeps to one thread "
            "if the environment variable VECLIB_MAXIMUM_THREADS=1 is set. Others may be several times slower than "
            "OpenBLAS, which NumPy from PyPI has, and conda with `libblas=*=*openblas`."
        )
    return remedies


def _rows(facts: Facts) -> list[tuple[str, str]]:
    rows = [
        ("cqs", facts.cqs),
        ("Python", f"{facts.python}, {facts.system}"),
        ("NumPy", facts.numpy),
        *(("BLAS", _describe(lib)) for lib in facts.blas),
        ("CPUs", f"{facts.cpus} available, {_units(facts)}"),
        ("workers", f"usually one task, which all CPUs share; {facts.workers} where each CPU has its own"),
    ]
    for name, version in facts.packages.items():
        _, purpose, remedy = _OPTIONAL[name]
        rows.append((name, f"{version}, for {purpose}" if version else f"not installed ({remedy}), for {purpose}"))
    return rows if facts.gpu is None else [*rows, *gpu_rows(facts.gpu)]


def _units(facts: Facts) -> str:
    if not _AVX512 & set(facts.simd):
        return "without AVX-512"
    return "with AVX-512" + (" and AMX, by which the compiled kernel multiplies on Linux" if facts.has_amx else "")


def _describe(lib: BlasLibrary) -> str:
    kernels = f", kernels for {lib.architecture}" if lib.architecture else ""
    return f"{lib.name} {lib.version}{kernels}, {lib.n_threads} thread{'s' if lib.n_threads > 1 else ''}"


def _facts() -> Facts:
    cpus = available_cpus()
    return Facts(
        cqs=cqs.__version__,
        numpy=np.__version__,
        python=platform.python_version(),
        system=f"{platform.system()} {platform.machine()}",
        blas=blas_libraries(),
        simd=_simd(),
        openblas_coretype=os.environ.get("OPENBLAS_CORETYPE"),
        cpus=cpus,
        workers=default_workers(_LONG, cpus),
        packages={name: _version(name, distributions) for name, (distributions, *_) in _OPTIONAL.items()},
        gpu=gpu_facts(),
        has_amx=_has_amx(),
        numba_remedy=numba_remedy(),
        numba_cpu_name=os.environ.get("NUMBA_CPU_NAME"),
    )


def _has_amx() -> bool:
    try:
        from llvmlite import binding  # Numba depends on it
    except ImportError, OSError:
        return False
    return bool(binding.get_host_cpu_features().get("amx-bf16"))


def _simd() -> tuple[str, ...]:
    config = np.show_config(mode="dicts") or {}
    extensions = config.get("SIMD Extensions", {})
    return (*extensions.get("baseline", ()), *extensions.get("found", ()))


def _version(module: str, distributions: tuple[str, ...]) -> str | None:
    """Return the version of a package without importing it."""
    if module not in sys.modules and find_spec(module) is None:
        return None
    for name in distributions:
        try:
            return metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return "unknown version"
