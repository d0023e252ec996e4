"""Opening the inputs and the output that a caller passes: arrays, paths, or arrays on disk."""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
from array_api_compat import is_dask_array

from cqs.backend.arrays import namespace_of
from cqs.backend.dlpack import BORROWED_TENSORS
from cqs.backend.views import can_compute
from cqs.errors import BackendError, OptionError, SourceError
from cqs.problem import AttentionProblem, dtype_name
from cqs.sources.arrays import ArrayInput, ArrayOutput, allocate_out, check_out, refuse_overlap
from cqs.sources.files import output_path, refuse_pipe, refuse_url
from cqs.sources.lazy_arrays import refuse_lazy_output
from cqs.sources.npy import NpyInput
from cqs.sources.npy_output import NpyOutput
from cqs.sources.output import Output, check_output
from cqs.sources.overlap import refuse_shared
from cqs.sources.slices import SliceInput, SliceOutput, cached_bytes, check_sliceable, is_sliceable
from cqs.sources.source import Input, InputSource, chunk_of, heads_of_a_token
from cqs.sources.tokens_first import SwappedOutput, TokensFirst
from cqs.sources.unfinished import unfinished_of
from cqs.sources.zarr_output import ZarrFileOutput, ZarrOutput, file_write_bytes, may_replace, output_chunks
from cqs.sources.zarr_stores import is_zarr, is_zarr_path
from cqs.sources.zarrs import ZarrInput
from cqs.types import Array

__all__ = [
    "NOWHERE",
    "Target",
    "file_dtype",
    "in_memory",
    "like_of",
    "open_input",
    "open_inputs",
    "open_output",
    "opened_input",
]

NOWHERE = object()  # `out` of a run that only saves results of tasks; another run writes the output to a file

PathLike = str | os.PathLike[str]
_OTHER_FORMATS = {  # and how to open them
    ".npz": "load it with `np.load(path)` and give its arrays, or save them as .npy files",
    ".safetensors": "give its tensors, as in `safetensors.safe_open(path, 'pt').get_tensor(name)`",
    **dict.fromkeys((".pt", ".pth"), "give its tensors, which `torch.load(path, mmap=True)` maps into memory"),
    **dict.fromkeys(
        (".h5", ".hdf5", ".he5", ".nc"),
        "open it with `h5py.File(path)` and give its datasets, or save them as .npy files",
    ),
}


def open_inputs(q: Any, k: Any, v: Any) -> InputSource:
    """Open queries, keys and values, each given as an array, a path, or an array on disk.

    The `close` of the source closes the files that were given by their paths.

    Raises
    ------
    BackendError
        If an argument is none of these, or if arrays belong to different libraries or devices.
    SourceError
        If a file is missing or damaged.
    """
    opened: dict[str, Input] = {}
    files: list[NpyInput] = []
    try:
        for name, x in (("q", q), ("k", k), ("v", v)):
            opened[name] = open_input(name, x)
            files += _files_opened(opened[name], x)
        namespace_of(**{name: like_of(x) for name, x in opened.items()})
    except BaseException:
        for file in files:
            file.close()
        raise
    return InputSource(**opened, files=tuple(files))


@contextmanager
def opened_input(name: str, x: Any) -> Iterator[Input]:
    """Open one input, and close its file at the end, unless the caller had opened it."""
    opened = open_input(name, x)
    try:
        yield opened
    finally:
        for file in _files_opened(opened, x):
            file.close()


def _files_opened(opened: Input, given: Any) -> list[NpyInput]:
    """Return what `open_input` has opened, and must therefore be closed."""
    return [opened] if isinstance(opened, NpyInput) and opened is not given else []


def like_of(x: Input) -> Array:
    """Return an array of the same library, and on the same device, as the arrays that are read from an input."""
    if isinstance(x, ArrayInput):
        return x.array
    return np.empty(0)


def open_input(name: str, x: Any) -> Input:
    """Open one input. See `open_inputs`."""
    if isinstance(x, (str, os.PathLike)):
        return _open_path(name, x)
    if hasattr(x, "read") and isinstance(x, Input):  # the second check is slow
        return x
    if is_zarr(x):
        return ZarrInput.of(x, name)
    if is_dask_array(x):  # computed slice by slice
        return SliceInput.of(x, name)
    return SliceInput.of(x, name) if _goes_by_slices(name, x) else ArrayInput(x)


def _goes_by_slices(name: str, x: Any) -> bool:
    """Whether an object is read or written like an array on disk. Raise an error if it is no array either."""
    try:
        namespace_of(**{name: x})
    except BackendError:
        if not is_sliceable(x) or isinstance(x, np.ndarray):
            raise
    else:
        if can_compute(x):
            return False
    check_sliceable(name, x)
    return True


def _open_path(name: str, path: PathLike) -> Input:
    refuse_url(name, path, "open it with `zarr.open_array`, and give the array")
    refuse_pipe(name, path)
    remedy = _OTHER_FORMATS.get(Path(path).suffix)
    if remedy is not None:
        raise OptionError.of(name, "be an array, a .npy file or a Zarr array", os.fspath(path), remedy)
    if is_zarr_path(path):
        return ZarrInput.open(path)
    if Path(path).suffix == ".unfinished":  # which has its full size, and zeros where nothing is written yet
        raise SourceError(f"{path} is the output of a run that has not ended, or was broken off; run it again")
    return NpyInput(path)


@dataclass(frozen=True, slots=True)
class Target:
    """A destination for the output that has been checked, but not opened yet.

    Parameters
    ----------
    kind : {"new", "given", "written"}
        Kind of destination, see `Setting.output`.
    dtype : str
        Dtype of the output.
    open : function
        Function that allocates or creates the output.
    write_bytes : int
        Bytes that writing may need beyond the rows that are written.
    cached_bytes : int
        Bytes of chunks that stay in memory between writes.
    chunk : tuple of int
        Shape of the parts that can only be written as a whole; see `Setting.out_chunk`.
    stored : ZarrOutput or None
        The output, if it is a Zarr array that exists already.
    view : array or None
        The output, if it is an array of the caller; or the first token of an array that it wraps.
    """

    kind: Literal["new", "given", "written"]
    dtype: str
    open: Callable[[], Output]
    write_bytes: int = 0
    cached_bytes: int = 0
    chunk: tuple[int, ...] = ()
    stored: ZarrOutput | None = None
    view: Array | None = field(default=None, compare=False, repr=False)


def open_output(out: Any, problem: AttentionProblem, source: InputSource, threads: int = 1) -> Target:
    """Check an `out` argument: None, an array, a path, an array on disk, or an `Output`. Nothing is written yet.

    `threads` are those of an `ArrayOutput`.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError
        If `out` does not fit the problem, is also an input, belongs to another library, or cannot be created.
    """
    like = like_of(source.q)
    if out is NOWHERE:
        return Target("written", file_dtype(problem), _refuse_to_open)
    if isinstance(out, TokensFirst):
        return _by_tokens(out.path, problem)
    if out is None:
        return Target(
            "new", problem.dtype, lambda: ArrayOutput(allocate_out(problem, like), is_new=True, threads=threads)
        )
    if isinstance(out, (str, os.PathLike)):
        return _file(out, problem, source)
    if isinstance(out, Output):
        return _written(out, problem, source, lambda: out)
    if is_zarr(out):
        zarr_output = ZarrOutput.of(out, **_by_name(source))
        return replace(_written(zarr_output, problem, source, zarr_output.begin), stored=zarr_output)
    if not is_dask_array(out) and _goes_by_slices("out", out):
        refuse_lazy_output(out)
        slice_output = SliceOutput(out)
        target = _written(slice_output, problem, source, slice_output.begin)
        if (first := slice_output.first) is not None:  # it may wrap an array, as xarray does
            refuse_overlap(first, **in_memory(_by_name(source)))
            refuse_shared(first, _by_name(source))
        return replace(target, view=first)
    check_out(out, problem, **in_memory(_by_name(source)))
    namespace_of(q=like, out=out)
    refuse_shared(out, _by_name(source))
    return Target("given", dtype_name(out), lambda: ArrayOutput(out, threads=threads), view=out)


def _written(output: Output, problem: AttentionProblem, source: InputSource, begin: Callable[[], Output]) -> Target:
    _check_library(source)
    check_output(output, problem)
    refuse_shared(getattr(output, "array", output), _by_name(source))
    write_bytes = getattr(output, "write_bytes", 0)
    return Target("written", dtype_name(output), begin, write_bytes, cached_bytes([output]), chunk_of(output))


def _file(path: PathLike, problem: AttentionProblem, source: InputSource) -> Target:
    _check_library(source)
    kinds: dict[str, type[NpyOutput] | type[ZarrFileOutput]] = {".npy": NpyOutput, ".zarr": ZarrFileOutput}
    if Path(path).suffix not in kinds and is_zarr_path(path) and not os.path.isdir(path):
        remedy = "for a member of a Zarr group, give an array, as made by `group.create_array`"
        raise OptionError.of("out", "end in .npy or .zarr", os.fspath(path), remedy)
    target = output_path("out", path, tuple(kinds))
    kind = kinds[target.suffix]
    if kind is ZarrFileOutput and not may_replace(target):
        rule = "be new, or a Zarr array, which it then replaces"
        raise OptionError.of("out", rule, os.fspath(path), "write to another directory")
    for written in (target, unfinished_of(target)):
        refuse_shared(written, _by_name(source))
    dtype, shape = np.dtype(file_dtype(problem)), problem.out_shape
    create = partial(kind.create, target, shape, dtype)
    if kind is NpyOutput:
        return Target("written", dtype.name, create)
    chunk = output_chunks(shape, dtype.itemsize)[:-1]
    return Target("written", dtype.name, create, file_write_bytes(shape, dtype.itemsize), chunk=chunk)


def _by_tokens(path: Path | None, problem: AttentionProblem) -> Target:
    dtype = file_dtype(problem)
    create = _refuse_to_open if path is None else partial(SwappedOutput, path, problem.out_shape, dtype)
    return Target("written", dtype, create, chunk=heads_of_a_token(problem.out_shape))


def _by_name(source: InputSource) -> dict[str, Input]:
    return {"q": source.q, "k": source.k, "v": source.v}


def in_memory(inputs: Mapping[str, Input]) -> dict[str, Array]:
    """Return what an output must not overlap: the arrays in memory, and the first tokens of inputs that wrap one."""
    views = {name: x.first for name, x in inputs.items() if isinstance(x, SliceInput)}
    arrays = {name: x.array for name, x in inputs.items() if isinstance(x, ArrayInput)}
    return arrays | {name: first for name, first in views.items() if first is not None}


def file_dtype(problem: AttentionProblem) -> str:
    """Return the dtype of an output file: that of the inputs or, because files cannot hold bfloat16, float32."""
    return problem.accumulator_dtype if problem.dtype == "bfloat16" else problem.dtype


def _refuse_to_open() -> Output:
    raise AssertionError("nothing is written")


def _check_library(source: InputSource) -> None:
    like = like_of(source.q)
    if not isinstance(like, np.ndarray):
        got = f"{type(like).__module__}.{type(like).__name__}"
        remedy = f"leave `out` out and write what comes back, or give NumPy arrays, or {BORROWED_TENSORS}"
        raise BackendError.of("out", "be an array of the inputs' library, as files take NumPy arrays", got, remedy)
