"""Inputs of the backward pass: the inputs of attention, its output, and the gradient of the output."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from cqs.backend.arrays import dtype_of, namespace_of, row_dots
from cqs.backward.kernel import QueryRows
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError
from cqs.kernels import KeyChunk
from cqs.masks import NoMask
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import Group, HeadBlock, Task
from cqs.sources import ArrayInput, Input, InputSource
from cqs.sources.excerpts import rows_of_task, source_of_task
from cqs.sources.source import read_group
from cqs.types import Array, Namespace

__all__ = ["GradientSource", "check_dlse", "defined_dlse"]


def check_dlse(dlse: Array, lse: Array) -> None:
    """Check that an array can be the gradient of a log-sum-exp."""
    if not hasattr(dlse, "shape") or not hasattr(dlse, "dtype"):
        raise BackendError.of("dlse", "be an array", type(dlse).__name__, "leave it out if nothing depends on `lse`")
    namespace_of(lse=lse, dlse=dlse)
    if tuple(dlse.shape) != tuple(lse.shape):
        raise ShapeError.of("dlse", f"have the shape of `lse`, {tuple(lse.shape)}", tuple(dlse.shape), "check its axes")
    if dlse.dtype != lse.dtype:
        raise DTypeError.of("dlse", f"have the type of `lse`, {dtype_name(lse)}", dtype_name(dlse), "convert it first")


def defined_dlse(xp: Namespace, dlse: Array, lse: Array) -> Array:
    """Replace the gradients of rows that see no key by 0: they are undefined, for example NaN after a merge."""
    return xp.where(lse == -xp.inf, xp.zeros_like(dlse), dlse)


@dataclass(frozen=True, slots=True, eq=False)
class GradientSource:
    """Inputs and results of attention.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of the forward pass.
    inputs : InputSource
        Queries, keys and values.
    out, dout : Input, `(*B, H, T, E)`
        The output and its gradient.
    lse : Input, `(*B, H, T, 1)`
        The log-sum-exp, in the accumulator dtype.
    dlse : Input, `(*B, H, T, 1)`, optional
        The gradient of the log-sum-exp, if the loss depends on it.
    rest : Input, `(*B, H, T, 1)`, optional
        The rounding error of the log-sum-exp: the `rest` of `Tiler.result`. Without it, gradients are wrong for rows
        with a huge log-sum-exp, as under a bias of -1e9. `cqs.attention_backward` recovers it; these steps do not.

    Raises
    ------
    OptionError, ShapeError
        If these are not inputs, or do not have the shapes of the problem.
    """

    problem: AttentionProblem
    inputs: InputSource
    out: Input
    dout: Input
    lse: Input
    dlse: Input | None = None
    rest: Input | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.inputs, InputSource):
            remedy = "for arrays give `cqs.ArraySource(q, k, v)`"
            raise OptionError.of("inputs", "be an `InputSource`", type(self.inputs).__name__, remedy)
        self.inputs.check_fits(self.problem)
        for name in ("out", "dout"):
            _check_input(name, getattr(self, name), self.problem.out_shape, name)
        for name in ("lse", "dlse", "rest"):
            if name == "lse" or getattr(self, name) is not None:
                _check_input(name, getattr(self, name), (*self.problem.lse_shape, 1), f"{name}[..., None]")

    def rows(self, group: Group, heads: HeadBlock | None = None, dots: Callable[..., Array] = row_dots) -> QueryRows:
        """Return the rows of some queries, and compute their delta, the dot product of output and output gradient.

        The derivative of the log-sum-exp with respect to a score is the weight of that score. So the gradient of a
        score is `weight * (dout @ value - delta + dlse)`: the gradient of the log-sum-exp is subtracted from delta.
        Weights that are computed without the `rest` are too large by `exp(rest)`. All gradients are linear in `dout`
        and delta, so these are divided by it instead. `dots` does what `row_dots` does.
        """
        lead = None if heads is None else heads.of_queries
        inputs = {"q": self.inputs.q, "out": self.out, "dout": self.dout, "lse": self.lse}
        q, out, dout, lse = (read_group(name, x, lead, group) for name, x in inputs.items())
        xp = namespace_of(dout=dout)
        dtype = dtype_of(xp, self.problem.accumulator_dtype)
        delta = dots(dout, out, dtype)
        if self.dlse is not None:
            dlse = self.dlse.read(lead, group.start, group.stop)
            delta = delta - defined_dlse(xp, dlse, lse)[..., 0]
        if self.rest is not None:
            factor = xp.exp(-self.rest.read(lead, group.start, group.stop))
            dout, delta = xp.astype(dout, dtype, copy=True), delta * factor[..., 0]
            dout *= factor
        return QueryRows(q, dout, lse[..., 0], delta)

    def keys(self, group: Group, heads: HeadBlock | None = None) -> KeyChunk:
        """Return some keys and values."""
        return self.inputs.keys(group, heads)

    def with_rows(self, dlse: Array | None, rest: Array | None) -> GradientSource:
        """Return a source that has these arrays, `(*B, H, T)`."""
        dlse, rest = (None if x is None else ArrayInput(x[..., None]) for x in (dlse, rest))
        return replace(self, dlse=dlse, rest=rest)

    def for_task(self, task: Task) -> GradientSource:
        """Return a source with only what a task reads."""
        out, dout, lse = (rows_of_task(x, task) for x in (self.out, self.dout, self.lse))
        dlse, rest = (None if x is None else rows_of_task(x, task) for x in (self.dlse, self.rest))
        problem = replace(self.problem, mask=NoMask())  # which is not read here, and may be large
        return GradientSource(problem, source_of_task(self.inputs, task), out, dout, lse, dlse, rest)


def _check_input(name: str, x: Input, shape: tuple[int, ...], array: str) -> None:
    remedy = f"give `cqs.sources.ArrayInput({array})`, for the queries of this problem"
    if not hasattr(x, "read"):
        raise OptionError.of(name, "be an `Input`", type(x).__name__, remedy)
    if tuple(x.shape) != shape:
        raise ShapeError.of(name, f"have the shape {shape}", tuple(x.shape), remedy)
