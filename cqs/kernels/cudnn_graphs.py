"""cuDNN's attention on CuPy arrays: graphs are built once for each layout, and run on CuPy's current stream.

All calls to cuDNN are in this module. Names and rules are those of `nvidia-cudnn-frontend`, whose Python class
`pygraph` describes a computation, and whose handle runs it.
"""

import importlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple

from cqs.backend.cuda_libraries import import_cupy, load_libraries, missing_library
from cqs.errors import BackendError
from cqs.kernels.band_parts import FULL, Shape
from cqs.kernels.tensor_cores import refusal_of_device
from cqs.locks import new_lock
from cqs.problem import dtype_name
from cqs.types import Array

__all__ = ["DTYPES", "Layout", "Spec", "build_graph", "missing", "missing_libraries", "sdpa"]

DTYPES = {"float16": "HALF", "bfloat16": "BFLOAT16"}  # names in `cudnn.data_type`

_INSTALL = "pip install -U nvidia-cudnn-frontend nvidia-cudnn-cu13 (or -cu12, as CuPy)"
_PACKAGES = ("nvidia-cudnn-cu12", "nvidia-cudnn-cu13")  # whose files have the same paths
_OLDEST_FRONTEND, _OLDEST_CUDNN = (1, 28), 91900  # the oldest versions that built every graph
_NEEDS_BINDINGS = (1, 35)  # frontends that import `cuda.bindings` when they build a graph
# PyTorch found older versions wrong for single queries there: https://github.com/pytorch/pytorch/issues/193893
_BLACKWELL, _MENDED = range(100, 120), 92501
# cuDNN reads keys in place of values there if D <= 128 < E: https://github.com/NVIDIA/cudnn-frontend/issues/2401
_NARROW = 128
_MOST_HEADS = 65535  # and most batch entries: cuDNN builds graphs for more, but cannot launch them
_MOST_GRAPHS = 512  # maximum number of graphs that a handle caches
_Q, _K, _V, _OUT, _LSE = range(1, 6)  # tensor IDs in a graph


class Layout(NamedTuple):
    """Shape `(B, H, T, D)` of an array, and its strides in elements."""

    dims: tuple[int, ...]
    strides: tuple[int, ...]

    @classmethod
    def of(cls, array: Array) -> Layout:
        """Return the layout of an array; an axis of length 1 gets the stride of a contiguous array."""
        strides, contiguous = [], 1
        for n, stride in zip(array.shape[::-1], array.strides[::-1], strict=True):
            strides.append(contiguous if n == 1 else stride // array.itemsize)
            contiguous = strides[-1] * n
        return cls(tuple(array.shape), tuple(strides[::-1]))


class Spec(NamedTuple):
    """Everything that is fixed in a graph. Its outputs are contiguous."""

    dtype: str
    q: Layout
    k: Layout
    v: Layout
    scale: float
    shape: Shape


def missing(device: int | None = None, widths: tuple[int, int] = (64, 64)) -> str | None:
    """Return what is missing to run cuDNN on a device, with a remedy; None if nothing is.

    Parameters
    ----------
    device : int, optional
        Device number; by default the current device.
    widths : tuple of int
        Widths of keys and of values.
    """
    lacking = missing_libraries()
    if lacking is not None:
        return lacking
    try:
        capability = int(import_cupy().cuda.Device(device).compute_capability)
    except RuntimeError as error:
        return f"there is no CUDA device ({error})"
    if (reason := refusal_of_device(capability)) is not None:
        return reason
    if capability in _BLACKWELL and (backend := _load().backend_version()) < _MENDED:
        return f"cuDNN must be {_dotted(_MENDED)} or later on this device, not {_dotted(backend)}; {_remedy()}"
    if capability in _BLACKWELL and widths[0] <= _NARROW < widths[1]:
        return f"may be wrong on this device for values wider than {_NARROW} and keys that are not; use another kernel"
    return None


@cache
def missing_libraries() -> str | None:
    """Return which libraries are missing, whatever the device, with a remedy; None if none is."""
    lacking = missing_library()
    if lacking is not None:
        return "; ".join(lacking)
    try:
        cudnn = _load()
        frontend, backend = tuple(int(part) for part in cudnn.__version__.split(".")[:2]), cudnn.backend_version()
        if frontend >= _NEEDS_BINDINGS:
            importlib.import_module("cuda.bindings.driver")
    except (ImportError, OSError, RuntimeError, AssertionError) as error:  # the last if two cuDNNs are found
        is_absent = isinstance(error, ModuleNotFoundError) and error.name == "cudnn"
        problem = "is not installed" if is_absent else f"cannot be loaded ({error})"
        return f"nvidia-cudnn-frontend {problem}; {_INSTALL if is_absent else _remedy()}"
    if frontend < _OLDEST_FRONTEND:
        oldest = ".".join(map(str, _OLDEST_FRONTEND))
        return f"nvidia-cudnn-frontend must be {oldest} or later, not {cudnn.__version__}; {_remedy()}"
    if backend < _OLDEST_CUDNN:
        return f"cuDNN must be {_dotted(_OLDEST_CUDNN)} or later, not {_dotted(backend)}; {_remedy()}"
    return None


def _remedy() -> str:
    """Return how to get a cuDNN that works. Upgrading does not bring back files that another package overwrote."""
    from importlib.metadata import distributions

    if all(any(distributions(name=name)) for name in _PACKAGES):
        cause = f"{' and '.join(_PACKAGES)} overwrite each other"
        command = 'pip install "cqs-attention[cuda13,torch]"'
        return f"{cause}: install CuPy and torch for the same CUDA in a new environment, as by {command}"
    return _INSTALL


def sdpa(q: Array, k: Array, v: Array, *, scale: float, shape: Shape) -> tuple[Array, Array]:
    """Compute attention on CuPy's current stream of the current device.

    Parameters
    ----------
    q, k, v : CuPy array, `(B, H, n, D)`, `(B, G, s, D)` and `(B, G, s, E)`
        float16 or bfloat16, and `cqs.kernels.tensor_cores.is_readable`.
    scale : float
        Factor that scores are multiplied by; positive.
    shape : Shape
        Shape of the visible pairs. Every row sees at least one key, so it does not matter what cuDNN writes for rows
        that see none.

    Returns
    -------
    out, lse : contiguous CuPy array, `(B, H, n, E)` and `(B, H, n)`
        The output in the dtype of the inputs, see `build_graph`, and the log-sum-exp in float32.
    """
    cupy, rows = import_cupy(), q.shape[:-1]
    out, lse = cupy.empty((*rows, v.shape[-1]), dtype=q.dtype), cupy.empty(rows, dtype=cupy.float32)
    if max(q.shape[:2]) > _MOST_HEADS:
        for own, keys in _halves(q, k):
            half = sdpa(q[own], k[keys], v[keys], scale=scale, shape=shape)
            out.view(cupy.uint16)[own], lse[own] = half[0].view(cupy.uint16), half[1]
        return out, lse
    spec = Spec(dtype_name(q), Layout.of(q), Layout.of(k), Layout.of(v), float(scale), shape)
    with _lent(cupy) as (cudnn, runner):
        cudnn.set_stream(handle=runner.handle, stream=cupy.cuda.get_current_stream().ptr)
        graph = runner.graph(cupy, cudnn, spec)
        # CuPy's pools are stream-ordered, so the workspace may be freed before the kernel has run
        workspace = cupy.empty(max(graph.get_workspace_size(), 1), dtype=cupy.uint8)
        pointers = {_Q: q.data.ptr, _K: k.data.ptr, _V: v.data.ptr, _OUT: out.data.ptr, _LSE: lse.data.ptr}
        graph.execute(pointers, workspace.data.ptr, handle=runner.handle)
    return out, lse


def build_graph(cudnn: Any, spec: Spec, **where: Any) -> Any:
    """Build the graph of one attention, with the plan that cuDNN's heuristics rank first. Takes about half a second.

    Its output has the dtype of the inputs. cuDNN's default implementation refuses float32. The composite one accepts
    it, but most of its kernels then write bfloat16 all the same.

    Parameters
    ----------
    cudnn : module
        The frontend.
    spec : Spec
        Layouts, dtype, scale and mask. Shapes are fixed, because the attention engines of cuDNN 9.28 do not support
        dynamic ones.
    **where
        Arguments of `cudnn.pygraph`: `handle`, or the properties of a device that is not present.
    """
    of_type, f32 = getattr(cudnn.data_type, DTYPES[spec.dtype]), cudnn.data_type.FLOAT
    graph = cudnn.pygraph(io_data_type=of_type, intermediate_data_type=f32, compute_data_type=f32, **where)
    q, k, v = (
        graph.tensor(name=name, dim=list(at.dims), stride=list(at.strides), data_type=of_type, uid=uid)
        for name, at, uid in (("q", spec.q, _Q), ("k", spec.k, _K), ("v", spec.v, _V))
    )
    out, lse = graph.sdpa(q=q, k=k, v=v, attn_scale=spec.scale, generate_stats=True, **_mask_options(cudnn, spec))
    B, H, n, _ = spec.q.dims
    for tensor, uid, dtype, width in ((out, _OUT, of_type, spec.v.dims[-1]), (lse, _LSE, f32, 1)):
        tensor.set_output(True)
        tensor.set_data_type(dtype)
        tensor.set_uid(uid)
        tensor.set_dim([B, H, n, width])
        tensor.set_stride([H * n * width, n * width, width, 1])
    try:
        graph.validate()
        graph.build_operation_graph()
        graph.create_execution_plans([cudnn.heur_mode.A])
        _build_plan(cudnn, graph)
    except cudnn.cudnnGraphNotSupportedError as error:
        remedy = "take kernel='gemm', or another version of cuDNN"
        raise BackendError.of("kernel", "be computed by cuDNN", str(error), remedy) from error
    return graph


def _build_plan(cudnn: Any, graph: Any) -> None:
    """Build the first plan of cuDNN itself that can be built. The frontend also ranks kernels of its own, in Python."""
    reasons = []
    for index in range(len(graph.plans)):
        graph.select_plan(index)
        if graph.selected_engine is None:
            try:
                graph.check_support()
                graph.build_plans()
                return
            except cudnn.cudnnGraphNotSupportedError as error:
                reasons.append(str(error))
    own = f"only kernels of nvidia-cudnn-frontend {cudnn.__version__} itself"
    raise cudnn.cudnnGraphNotSupportedError(reasons[0] if reasons else own)


def _mask_options(cudnn: Any, spec: Spec) -> dict[str, Any]:
    """Return cuDNN's options for a shape.

    With top-left alignment, row r sees column c if r - left_bound < c <= r + right_bound. With bottom-right alignment,
    r is counted from s - n, and n must not exceed s. That is used if it makes the right bound 0, as in causal
    attention, but not for a square, where both are the same and cuDNN has supported top-left for longer.
    """
    if spec.shape == FULL:
        return {}
    (first, last), n, s = spec.shape, spec.q.dims[2], spec.k.dims[2]
    shift = s - n if last == s - n else 0
    alignment = cudnn.diagonal_alignment.BOTTOM_RIGHT if shift else cudnn.diagonal_alignment.TOP_LEFT
    left = {} if first is None else {"diagonal_band_left_bound": shift - first + 1}
    right = {} if last is None else {"diagonal_band_right_bound": last - shift}
    return {"diagonal_alignment": alignment} | left | right


@dataclass(slots=True)
class _Runner:
    """A cuDNN handle and its graphs, used by one thread at a time."""

    handle: Any
    graphs: dict[Spec, Any] = field(default_factory=dict)

    def graph(self, cupy: Any, cudnn: Any, spec: Spec) -> Any:
        """Return the graph for a spec, which is built when first needed, and kept until many others were used."""
        graph = self.graphs.pop(spec, None)
        if graph is None:
            if len(self.graphs) >= _MOST_GRAPHS:
                cupy.cuda.Device().synchronize()  # a graph must not be running while its code is unloaded
                del self.graphs[next(iter(self.graphs))]
            graph = build_graph(cudnn, spec, handle=self.handle)
        self.graphs[spec] = graph  # the last one used comes last
        return graph


_idle: dict[int, list[_Runner]] = {}  # by device; there are never more runners than threads that ran at once
_lock = new_lock()


@contextmanager
def _lent(cupy: Any) -> Iterator[tuple[Any, _Runner]]:
    """Lend a runner of the current device to this thread, because two threads must not share a handle.

    Runners are reused by later threads, since creating a handle and building graphs is slow.
    """
    cudnn, device = _load(), cupy.cuda.Device().id
    with _lock:
        idle = _idle.setdefault(device, [])
        runner = idle.pop() if idle else None
    if runner is None:
        runner = _Runner(cudnn.create_handle())
    try:
        yield cudnn, runner
    finally:
        cudnn.set_stream(handle=runner.handle, stream=0)  # a new stream might get the address of a destroyed one
        with _lock:
            idle.append(runner)


def _load() -> Any:
    """Import the frontend, after the libraries that it cannot find by itself: NVRTC and the CUDA runtime."""
    load_libraries()
    import_cupy().cuda.get_local_runtime_version()  # loads the CUDA runtime
    return importlib.import_module("cudnn")


def _halves(q: Array, k: Array) -> Iterator[tuple[tuple[slice, ...], tuple[slice, ...]]]:
    """Halve the batch entries or the heads, whichever are more; yield indices into the queries and into their keys."""
    axis = int(q.shape[1] > q.shape[0])
    n, shared, before = q.shape[axis], q.shape[axis] // k.shape[axis], (slice(None),) * axis
    middle = k.shape[axis] // 2 * shared or n // 2
    for start, stop in ((0, middle), (middle, n)):
        yield (*before, slice(start, stop)), (*before, slice(start // shared, -(-stop // shared)))


def _dotted(version: int) -> str:
    """Return a version number in dotted form, such as 9.15.0 for 91500."""
    return f"{version // 10_000}.{version // 100 % 100}.{version % 100}"
