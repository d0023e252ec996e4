"""The CUDA kernels of the package in NumPy: the same statements, for all rows at once.

Importing this module registers them with the fake CuPy. The functions in `ON_CPU` run the CUDA sources themselves
instead, compiled by g++; put them into the `kernels` of a fake machine to use them.
"""

from collections.abc import Callable
from typing import Any

import cuda_on_cpu
import fake_cupy
import numpy as np
from numpy.lib.stride_tricks import as_strided

from cqs.kernels.band_parts import Shape

_NAMED_ALIKE = "attend_rows", "attend_tiles", "merge_rows", "scan_values"  # the others are in softmax_block.cu


def _at(first: np.ndarray, shape: tuple[int, ...], steps: tuple[int, ...]) -> np.ndarray:
    """View memory that starts at the first element of an array, as a kernel does; steps are in elements."""
    return as_strided(first, tuple(map(int, shape)), tuple(int(step) * first.itemsize for step in steps))


def _seen_by(n_rows: int, n_columns: int, bounds: Any, bits: Any, bits_pitch: int) -> np.ndarray:
    """Return which columns each row sees, `(n_rows, n_columns)`."""
    column = np.arange(n_columns)
    if bounds is not None:
        both = _at(bounds, (2, n_rows, 1), (n_rows, 1, 1))
        return (column >= both[0]) & (column < both[1])
    if bits is None:
        return np.ones((n_rows, n_columns), dtype=bool)
    return (_at(bits, (n_rows, bits_pitch), (bits_pitch, 1))[:, column >> 3] >> (column & 7) & 1).astype(bool)


@fake_cupy.kernel("softmax_block", writes=(0, 4, 5, 6, 9), launch=True)
def softmax_block(
    scores: Any, pitch: int, n_rows: int, n_columns: int,
    top: Any, total: Any,
    out: Any, out_step: int, width: int, hold: Any,
    bounds: Any, bits: Any, bits_pitch: int,
    facts: Any, factor: Any, is_first: int,
    grid: Any, **_: Any,
) -> None:  # fmt: skip
    heads = grid[0] // n_rows
    sees = _seen_by(n_rows, n_columns, bounds, bits, bits_pitch)
    own = _at(scores, (heads, n_rows, n_columns), (n_rows * pitch, pitch, 1))
    top, total = (_at(x, (heads, n_rows), (n_rows, 1)) for x in (top, total))

    largest = np.fmax.reduce(np.where(sees, own, -np.inf), axis=-1, initial=-np.inf)

    old_top = np.full_like(top, -np.inf) if is_first else top.copy()
    new_top = np.fmax(old_top, largest)
    shift = np.where(new_top == -np.inf, 0, new_top)
    scale = factor if facts[1] else own.dtype.type(1)
    weight = np.where(sees, np.exp(own - shift[..., None]), 0).astype(own.dtype)
    sums_of_weights = weight.sum(axis=-1)
    own[...] = weight * scale

    rescale = np.where(old_top == new_top, 1, np.exp(old_top - new_top)).astype(own.dtype)
    sums = _at(out, (heads, n_rows, width), (out_step, width, 1))
    if not is_first:
        np.multiply(sums, rescale[..., None], out=sums, where=(rescale != 1)[..., None])
    if hold is not None and facts[0]:
        _at(hold, sums.shape, (n_rows * width, width, 1))[...] = 0 if is_first else sums
    top[...] = new_top
    total[...] = (0 if is_first else total * rescale) + sums_of_weights


@fake_cupy.kernel("repair_values", writes=(9,))
def repair_values(
    weights: Any, weights_step: int, pitch: int, n_matrices: int, n_rows: int, n_columns: int,
    values: Any, values_step: int, values_pitch: int,
    out: Any, out_step: int, width: int, hold: Any, hold_step: int,
    bounds: Any, bits: Any, bits_pitch: int,
    facts: Any,
) -> None:  # fmt: skip
    if not facts[0]:
        return
    sees = _seen_by(n_rows, n_columns, bounds, bits, bits_pitch)
    own = _at(weights, (n_matrices, n_rows, n_columns), (weights_step, pitch, 1))
    value = _at(values, (n_matrices, n_columns, width), (values_step, values_pitch, 1))
    sums = _at(out, (n_matrices, n_rows, width), (out_step, width, 1))
    held = _at(hold, sums.shape, (hold_step, width, 1))
    for matrix, row, e in np.argwhere(~np.isfinite(sums)):
        terms = (own[matrix, row] * value[matrix, :, e])[sees[row]]
        sums[matrix, row, e] = held[matrix, row, e] + terms.sum(dtype=own.dtype)


@fake_cupy.kernel("finish_rows", writes=(0, 5), launch=True)
def finish_rows(
    out: Any, out_step: int, width: int, top: Any, total: Any,
    lse: Any, lse_step: int, n_rows: int, facts: Any, factor: Any,
    grid: Any, **_: Any,
) -> None:  # fmt: skip
    heads = grid[0] // n_rows
    top, total = (_at(x, (heads, n_rows), (n_rows, 1)) for x in (top, total))
    divisor = np.where(total == 0, 1, total).astype(out.dtype)
    scaled = divisor * factor if facts[1] else divisor
    _at(out, (heads, n_rows, width), (out_step, width, 1))[...] /= scaled[..., None]
    lses = np.where(total == 0, -np.inf, top + np.log(divisor))
    _at(lse, (heads, n_rows), (lse_step, 1))[...] = lses


@fake_cupy.kernel("scan_values", writes=(9,))
def scan_values(
    values: Any, n_matrices: int, n_rows: int, width: int,
    matrix_step: int, row_step: int, column_step: int,
    exponent: Any, large: Any, facts: Any,
) -> None:  # fmt: skip
    word = np.dtype(f"u{values.itemsize}").type
    elements = _at(values, (n_matrices, n_rows, width), (matrix_step, row_step, column_step))
    bits = elements.copy().view(word) & word(exponent)
    is_infinite = bits == word(exponent)
    is_large = ~is_infinite & (bits >= word(large))
    if is_infinite.any():
        facts[0] = 1
    if is_large.any():
        facts[1] = 1


def _inputs(arguments: tuple[Any, ...], rows: tuple[int, ...], keys: tuple[int, ...], E: int) -> list[np.ndarray]:
    """Return q, k and v in float32, given each with its three steps in bytes. Heads of keys are repeated."""
    found = []
    for n, shape in enumerate(((*rows, keys[-1]), keys, (*keys[:-1], E))):
        first, *steps = arguments[4 * n : 4 * n + 4]
        assert not any(x % 16 for x in (first.ctypes.data, *(x for x, m in zip(steps, shape, strict=False) if m > 1)))
        view = as_strided(first.view(f"u{first.itemsize}"), tuple(map(int, shape)), (*map(int, steps), first.itemsize))
        found.append(np.repeat(view.view(first.dtype).astype(np.float32), rows[1] // shape[1], axis=1))
    return found


def _in_spans(spans: Any, n_spans: int, n_tokens: int, n_columns: int) -> np.ndarray:
    """Return which columns each token sees, `(n_tokens, n_columns)`."""
    if spans is None:
        return np.ones((n_tokens, n_columns), bool)
    ends, column = _at(spans, (n_spans, n_tokens, 2), (2 * n_tokens, 2, 1)), np.arange(n_columns)
    counts = ((column >= ends[..., :1]) & (column < ends[..., 1:])).sum(axis=0)
    assert counts.max() <= 1, "spans overlap"
    return counts > 0


@fake_cupy.kernel("attend_tiles", writes=(12, 13))
def attend_tiles(*arguments: Any) -> None:
    """Like the kernel, this rounds weights, spreads NaN from hidden values, and makes NaN of infinite float32."""
    out, lse, spans, n_spans, n_parts, B, G, shared, n, s, key_bytes, value_bytes, scale = arguments[12:]
    dtype, rows = arguments[0].dtype, (B, G * shared, n)
    q, k, v = _inputs(arguments, rows, (B, G, s, key_bytes // dtype.itemsize), value_bytes // dtype.itemsize)
    q, k, v = (x + (x - x) for x in (q, k, v)) if dtype == np.float32 else (q, k, v)
    assert out.flags.c_contiguous
    assert lse.flags.c_contiguous
    seen, length, lift = _in_spans(spans, n_spans, n, s), -(-s // n_parts), 2**14 if dtype == np.float16 else 1
    for part in range(n_parts):
        reached = part * length + np.flatnonzero(seen[:, part * length : (part + 1) * length].any(axis=0))
        scores = np.where(seen[:, reached], q @ k[:, :, reached].mT, -np.inf)
        top = np.fmax.reduce(scores, axis=-1, initial=-np.inf, keepdims=True)
        weights = np.exp((scores - np.where(top == -np.inf, 0, top)) * scale) * lift
        total = weights.sum(axis=-1, keepdims=True)
        out[part] = weights.astype(dtype).astype(np.float32) @ v[:, :, reached] / np.where(total == 0, 1, total)
        lse[part] = (top * scale + np.log(total / lift))[..., 0]


@fake_cupy.kernel("attend_rows", writes=(12, 13))
def attend_rows(*arguments: Any) -> None:
    out, lse, spans, n_spans, lowest, highest, B, H, shared, n, s, D, E, scale, _ = arguments[12:]
    assert out.flags.c_contiguous
    assert lse.flags.c_contiguous
    if np.isfinite(out).all() and np.isfinite(lse).all():
        return
    q, k, v = _inputs(arguments, (B, H, n), (B, H // shared, s, D), E)
    visible = _in_spans(spans, n_spans, n, s) & Shape(lowest, highest).visible(n, s)
    for b, h, r in np.argwhere(~(np.isfinite(out).all(axis=-1) & np.isfinite(lse))):
        scores = k[b, h, visible[r]] @ q[b, h, r] * scale
        top = np.fmax.reduce(scores, initial=np.float32(-np.inf))
        shift = 0 if top == -np.inf else top
        total = np.exp(scores - shift).sum()
        out[b, h, r] = np.exp(scores - shift) / total @ v[b, h, visible[r]] if total != 0 else 0
        lse[b, h, r] = shift + np.log(total)


@fake_cupy.kernel("merge_rows", writes=(0, 4))
def merge_rows(
    out: Any, out_matrix: int, out_row: int, out_column: int,
    lse: Any, lse_matrix: int, lse_row: int,
    part: Any, part_matrix: int, part_row: int, part_column: int,
    part_lse: Any, part_lse_matrix: int, part_lse_row: int,
    n_matrices: int, n_rows: int, width: int,
) -> None:  # fmt: skip
    total = _at(out, (n_matrices, n_rows, width), (out_matrix, out_row, out_column))
    own = _at(part, total.shape, (part_matrix, part_row, part_column))
    a = _at(lse, total.shape[:-1], (lse_matrix, lse_row))
    b = _at(part_lse, total.shape[:-1], (part_lse_matrix, part_lse_row))
    top = np.maximum(a, b)
    shift = np.where(top == -np.inf, 0, top)
    share_a, share_b = np.exp(a - shift), np.exp(b - shift)
    divisor = np.maximum(share_a + share_b, 1)
    total[...] = total * (share_a / divisor)[..., None] + own * (share_b / divisor)[..., None]
    a[...] = top + np.log(divisor)


_KERNELS = softmax_block, repair_values, finish_rows, scan_values, attend_rows, attend_tiles, merge_rows
NUMPY = {kernel.__name__: kernel for kernel in _KERNELS}


def _on_cpu(name: str) -> Callable[..., None]:
    """Return a function that runs the CUDA kernel on the CPU, with the attributes that the fake CuPy reads."""

    def run(*arguments: Any, grid: Any, block: Any, shared_mem: int, options: tuple[str, ...]) -> None:
        file = f"{name}.cu" if name in _NAMED_ALIKE else "softmax_block.cu"
        cuda_on_cpu.launch(file, " ".join(options), name, grid[0], block[0], arguments, shared_mem)

    run.writes, run.wants_launch = NUMPY[name].writes, True  # type: ignore[attr-defined]
    return run


ON_CPU = {name: _on_cpu(name) for name in NUMPY}
