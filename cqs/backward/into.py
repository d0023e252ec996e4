"""Arrays of the caller that the gradients are summed in, such as memory maps of files."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from cqs.backend.arrays import is_on_gpu, namespace_of
from cqs.backend.dlpack import BORROWED_TENSORS
from cqs.backward.gradients import Gradients, GradientsWithBias
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError
from cqs.problem import AttentionProblem, dtype_name
from cqs.scores import Relative, numbers_of
from cqs.sources import ArrayInput, Input, like_of, refuse_overlap
from cqs.sources.arrays import check_writeable
from cqs.sources.opening import in_memory
from cqs.sources.overlap import refuse_shared
from cqs.types import Array

__all__ = ["checked_into"]


def checked_into(
    into: Any, problem: AttentionProblem, read: Mapping[str, Input], trained: Array | Relative | None
) -> Gradients | GradientsWithBias:
    """Return the `into` of `cqs.attention_backward`, given all that the call reads, by name. Nothing is written yet.

    `trained` is the bias, if its gradient is asked for. There may then be a fourth array.

    Raises
    ------
    OptionError, ShapeError, DTypeError, BackendError
        If it is not writeable NumPy arrays for the sums, which share no memory or file with any other.
    """
    if is_on_gpu(like_of(read["q"])):
        remedy = "take the gradients that are returned; only NumPy arrays are written to"
        raise OptionError.of("into", "be left out for arrays on a GPU", type(into).__name__, remedy)
    shapes = problem.input_shapes | ({} if trained is None else {"the bias": tuple(numbers_of(trained).shape)})
    is_sequence = isinstance(into, tuple | list)
    if not is_sequence or len(into) not in (3, len(shapes)) or not all(isinstance(x, np.ndarray) for x in into):
        got = ", ".join(type(x).__name__ for x in (into if is_sequence else [into])) or "none"
        remedy = "for files, give what `np.lib.format.open_memmap(path, 'w+', dtype, shape)` returns"
        remedy += "; with `return_dbias=True`, a fourth may take dbias"
        raise OptionError.of("into", "be three NumPy arrays, for dq, dk and dv", got, remedy)
    if not isinstance(like_of(read["q"]), np.ndarray):
        got, remedy = type(like_of(read["q"])).__name__, f"give NumPy arrays, or {BORROWED_TENSORS}"
        raise BackendError.of("into", "be left out unless NumPy computes", f"q of {got}", remedy)
    others, dtype = dict(read), problem.accumulator_dtype
    for n, (x, (of, shape)) in enumerate(zip(into, shapes.items(), strict=False)):
        name = f"into[{n}]"
        namespace_of(**{name: x})
        if x.shape != shape:
            raise ShapeError.of(name, f"have the shape of {of}, {shape}", x.shape, "reallocate it")
        if dtype_name(x) != dtype:
            raise DTypeError.of(name, f"be of type {dtype}, in which gradients are summed", x.dtype, "reallocate it")
        check_writeable(x, name)
        refuse_overlap(x, name, **in_memory(others))
        refuse_shared(x, others, name)
        others[name] = ArrayInput(x)
    return Gradients(*into) if len(into) == 3 else GradientsWithBias(*into)
