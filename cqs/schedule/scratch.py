"""Bounds of the working memory of the kernels. Integers only."""

from dataclasses import replace
from typing import NamedTuple

from cqs.masks.mask import MOST_PAIRS
from cqs.masks.runs import gap_to_close
from cqs.schedule.block_sizes import (
    BACKWARD_LANES,
    COLUMNS_IN_ALL,
    FUSED_BLOCK_BYTES,
    FUSED_PARTS,
    FUSED_SPANS,
    LEAST_MASKED_ROWS,
    LEAST_SPLIT_LANES,
    LEAST_STEP,
    LINE_BYTES,
    LONGEST_VECTOR,
    MOST_COLUMNS,
    MOST_ITEMS,
    MOST_NUMBA_KEYS,
    PAGE_KEYS,
    PANEL,
    SCATTERED_PAIRS,
    TILE_KEYS,
    TILE_WIDTH,
    blockwise_block,
    careful_bytes,
    joined_keys,
    numba_lanes,
    numba_table_bytes,
    numpy_rows,
    pairs_at_once,
    unit_rows,
)
from cqs.schedule.call_shape import CallShape
from cqs.schedule.gemm_blocks import SCORE_COPIES, gemm_bytes
from cqs.schedule.settings import BLOCK_BYTES, STACK_NUMBERS
from cqs.schedule.task import largest_cut

__all__ = ["PAIR_BYTES", "UNIT_BYTES", "backward_bytes", "helper_bytes", "map_bytes", "mask_bytes", "scratch_bytes"]

_BACKWARD_BUFFERS = 14  # those of `room_sizes`, the sums of keys and of values, and which pages of them are used
_OF_A_LANE = 5  # numbers for the address of its bias in a tile, and for the bits of a boolean array
_TABLE_COPIES = 4  # copies of a table about rows, while it is made and passed on
_HEAD_BYTES, _PLACE_BYTES, _ITEM_BYTES = 100, 100, 128  # bytes per entry of the compiled kernel's tables
_TOKEN_BYTES = 16  # token number of a row, if scores are changed; two copies exist while the table is made
UNIT_BYTES = 256  # a unit of the NumPy kernel, or a block of rows, as a Python object
PAIR_BYTES = 24  # for evaluating a mask: two int64 ends and more
_EDGE_BYTES, _RUN_BYTES = 200, 400  # for an edge of a mask, in segments and tables; for a run of keys, in a few lists
_VECTORS = 20  # temporary numbers per row: sums, maxima, divisors, their logarithms, and merging
_VALUE_COPIES = 5  # arrays like the values that `sum_of_not_finite` adds; the NumPy kernel gives it a quarter of them
_HALF, _JOINED_BLOCKS, _CUDNN_WORKSPACE = 2, 32, 1 << 20  # bytes of a number, blocks, bytes; see `cqs.kernels.cudnn`


def backward_bytes(n_keys: int, width: int, value_width: int, itemsize: int, of_sums: tuple[int, int]) -> int:
    """Return a bound of the compiled backward pass's work space; see `room_sizes` in `cqs.kernels.compiled.backward`.

    Parameters
    ----------
    n_keys : int
        Number of keys of a call.
    width, value_width : int
        D and E.
    itemsize : int
        Bytes of a number: 4 or 8.
    of_sums : two int
        Widths of the sums for the keys and values of one head: D and E, or 0 if there are none.
    """
    wide, summed = (sum(-(-n // LONGEST_VECTOR) * LONGEST_VECTOR for n in x) for x in ((width, value_width), of_sums))
    tiles, lanes = TILE_KEYS * (3 * PANEL + LONGEST_VECTOR), 2 * BACKWARD_LANES + 3 * PANEL
    of_changes = PANEL * (TILE_KEYS + _OF_A_LANE)
    gaps = LINE_BYTES * (2 * MOST_NUMBA_KEYS + _BACKWARD_BUFFERS)  # after copied rows, and to align buffers
    of_keys = MOST_NUMBA_KEYS * wide + n_keys * summed + -(-n_keys // PAGE_KEYS)
    return itemsize * (4 * BACKWARD_LANES * wide + of_keys + tiles + lanes + of_changes) + gaps


def scratch_bytes(kernel: str, call: CallShape, block_bytes: int = BLOCK_BYTES, changes_scores: bool = False) -> int:
    """Return an upper bound of the memory that a kernel call needs on one thread, beyond arguments and result.

    Parameters
    ----------
    kernel : str
        Name of the kernel in `cqs.kernels.KERNELS`.
    call : CallShape
        Sizes of the call.
    block_bytes : int
        See `Grain`.
    changes_scores : bool
        Whether scores are changed before the mask is applied. A `score_mod` is assumed to allocate six blocks. The
        bound of "numba" does not include it, since that kernel passes it on to "numpy".
    """
    if 0 in (call.n_queries, call.n_keys, call.n_heads):
        return 0
    if kernel in ("numba", "numpy"):
        return (_numba if kernel == "numba" else _numpy)(call, block_bytes, changes_scores)
    if kernel == "gemm":
        return gemm_bytes(call, block_bytes, changes_scores)
    if kernel in ("cudnn", "fused"):
        return (_cudnn if kernel == "cudnn" else _fused)(call, block_bytes)
    return _reference(call, changes_scores) if kernel == "reference" else _blockwise(call, block_bytes, changes_scores)


def helper_bytes(kernel: str, call: CallShape, block_bytes: int, changes_scores: bool) -> int:
    """Return `scratch_bytes` of a further thread of "numba" or "numpy". It shares the lists of heads and blocks."""
    if 0 in (call.n_queries, call.n_keys, call.n_heads):
        return 0
    return (_numba if kernel == "numba" else _numpy)(call, block_bytes, changes_scores, is_first=False)


def _cudnn(call: CallShape, block_bytes: int) -> int:
    """Bound the memory of `cqs.kernels.cudnn.attend`: joined inputs, plus a part or the rest by fused or gemm."""
    rows, n_kv, wide = call.n_heads * call.n_queries, call.batch * call.kv_heads, call.itemsize
    keys = n_kv * call.n_keys * (call.width + call.value_width) * _HALF
    queries = rows * call.width * _HALF
    joined = (min(_JOINED_BLOCKS * block_bytes, keys) if call.is_gathered else 0) + queries * call.is_bundled
    result_bytes = rows * (call.value_width + 1) * wide
    copies = queries + keys + rows * (call.value_width * _HALF + wide)  # with cuDNN's results
    rest = 0
    if call.is_masked or call.is_bundled:
        rest = max(_fused(replace(call, is_strided=True), block_bytes), gemm_bytes(call, block_bytes))
    return joined + result_bytes + max(copies + _CUDNN_WORKSPACE, rest)


def _fused(call: CallShape, block_bytes: int) -> int:
    """Bound the memory of `cqs.kernels.fused.attend`: copies of inputs, a second result, spans, and parts of keys."""
    rows, room = call.n_heads * call.n_queries, min(block_bytes, FUSED_BLOCK_BYTES)
    keys = call.batch * call.kv_heads * call.n_keys * (call.width + call.value_width) * call.input_itemsize
    joined = min(_JOINED_BLOCKS * block_bytes, keys) if call.n_chunks > 1 else 0
    copies = (rows * call.width * call.input_itemsize + keys) * call.is_strided
    result_bytes = rows * (call.value_width + 1) * call.itemsize
    spans = 8 * FUSED_SPANS * call.n_chunks * call.n_queries * (call.is_masked or call.is_bundled)
    return joined + copies + result_bytes + min(FUSED_PARTS * result_bytes, room) + min(spans, room)


class _Limits(NamedTuple):
    """Upper limits for a thread in any call up to some sizes. Smaller calls may take more heads at once."""

    rows: int  # of one head
    columns: int
    rows_in_all: int
    keys_in_all: int
    copied_keys: int  # by calls whose keys are gathered

    @classmethod
    def of(cls, call: CallShape, block_bytes: int) -> _Limits:
        most_tokens = max(block_bytes // call.widest_bytes, 16)
        rows = numpy_rows(call.n_queries, call.widest_bytes, block_bytes)
        least_rows = min(LEAST_MASKED_ROWS, rows) if call.is_masked else rows
        tallest = [largest_cut(n, least_rows) for n in (call.n_queries, max(call.n_queries - 1, 1))]
        widest = block_bytes // 4 // (1 if call.is_bundled else min(tallest))
        columns = min(widest, MOST_COLUMNS, most_tokens, call.n_keys)
        rows_in_all = max(min(call.n_heads * rows, unit_rows(most_tokens)), rows)
        n_kv = call.batch * call.kv_heads
        keys_in_all = copied_keys = max(min(n_kv * columns, COLUMNS_IN_ALL, most_tokens), columns)
        if call.is_bundled:
            together = min(n_kv * call.n_keys, joined_keys(call.widest_bytes, block_bytes))
            copied_keys = max(keys_in_all, together)
        return cls(rows, columns, rows_in_all, keys_in_all, copied_keys * call.is_gathered)


def _numpy(call: CallShape, block_bytes: int, changes_scores: bool, is_first: bool = True) -> int:
    """Bound the memory of a thread of the NumPy kernel."""
    limits, a = _Limits.of(call, block_bytes), call.itemsize
    block = min(call.n_heads * limits.rows * limits.columns, block_bytes // 4)
    rows = min(limits.rows, max(call.query_step, LEAST_STEP)) if call.query_step else limits.rows
    n_units = (call.n_heads if is_first else 1) * (-(-call.n_queries // rows) + call.n_unlike_blocks)
    bytes_held = (
        block * a + limits.rows_in_all * (call.width + 3 * call.value_width + _VECTORS) * a + UNIT_BYTES * n_units
    )
    bytes_held += limits.copied_keys * (call.width + call.value_width) * a
    bytes_held += _carefully(call, limits.keys_in_all, block)
    bytes_held += mask_bytes(call, limits.rows) + (2 + a) * block * call.masks_differ  # those of a stack, and `hide`
    return bytes_held + SCORE_COPIES * block * a * changes_scores


def _numba(call: CallShape, block_bytes: int, changes_scores: bool, is_first: bool = True) -> int:
    """Bound the memory of a thread of the compiled kernel, or of the NumPy kernel, which runs after that is freed."""
    most_lanes, a = numba_lanes(call, block_bytes), call.itemsize
    lanes = -(-min(most_lanes, call.shared * call.n_queries) // PANEL) * PANEL
    width, value_width = (-(-n // TILE_WIDTH) * TILE_WIDTH for n in (call.width, call.value_width))
    keys = min(most_lanes, MOST_NUMBA_KEYS, call.n_keys)
    room = lanes * (width + 2 * value_width + 3)
    room += PANEL * (2 * max(width, value_width) + 2 * TILE_KEYS + 4 + _OF_A_LANE)
    room += sum(max(keys * n, min(keys, TILE_KEYS) * (n + LINE_BYTES // a)) for n in (width, value_width))  # copies
    room += 13 * LONGEST_VECTOR  # to align buffers
    if most_lanes >= LEAST_SPLIT_LANES and a == 4:  # 16-bit pieces, in case the processor has AMX
        room += lanes * width // 2 + 3 * (keys + TILE_WIDTH) // 2 * (width + value_width)
        room += PANEL * (5 * TILE_KEYS + value_width + 3)
    room *= a
    of_a_head = replace(call, masks_differ=False)
    careful = _numpy(of_a_head, careful_bytes(block_bytes), changes_scores, is_first)
    return _lists(call, changes_scores) * is_first + _tables(call, block_bytes) + max(room, careful)


def map_bytes(call: CallShape, block_bytes: int, changes_scores: bool) -> int:
    """Bound the memory of a thread of compiled maps; see `room_sizes` in `cqs.kernels.compiled.maps`."""
    lanes = -(-min(numba_lanes(call, block_bytes), call.shared * call.n_queries) // PANEL) * PANEL
    room = (lanes + PANEL + TILE_KEYS) * (call.width + 2 * LONGEST_VECTOR) + 3 * PANEL * TILE_KEYS
    sorted_items = _ITEM_BYTES * min(call.n_heads * call.n_queries, MOST_ITEMS)
    return room * call.itemsize + sorted_items + _lists(call, changes_scores) + _tables(call, block_bytes)


def _lists(call: CallShape, changes_scores: bool) -> int:
    """Bound the memory for the heads, arrays, tokens and blocks of a compiled call."""
    differ = changes_scores or call.is_evaluated or call.n_edges > 0  # heads may have their own changes, pairs or lists
    n_bytes = _HEAD_BYTES * call.n_heads * (1 + differ) + _PLACE_BYTES * call.batch * (2 + 2 * call.n_chunks)
    return n_bytes + _TOKEN_BYTES * call.n_queries * differ + UNIT_BYTES * call.n_added_blocks


def _tables(call: CallShape, block_bytes: int) -> int:
    """Bound the memory for the tables of a `cqs.kernels.numba.cut.CallCut`, on one thread."""
    tables = _ITEM_BYTES * min(call.n_heads * call.n_queries, MOST_ITEMS) + 2 * call.n_keys * call.is_evaluated
    if call.is_masked or call.is_bundled:
        # smaller calls, which threads do not share, may have taller blocks
        rows = min(numba_lanes(call, block_bytes), call.n_queries)
        tables += _TABLE_COPIES * numba_table_bytes(call, block_bytes) + mask_bytes(call, rows)
    return tables


def mask_bytes(call: CallShape, rows: int) -> int:
    """Bound the memory for evaluating a mask on a block of rows."""
    if not call.is_masked:
        return 0
    pairs = min(max(pairs_at_once(rows), SCATTERED_PAIRS if 0 < call.query_step < rows else 0), rows * call.n_keys)
    if call.is_evaluated:
        pairs = max(pairs, min(call.n_queries * call.n_keys, MOST_PAIRS))
    n_runs = call.n_keys // gap_to_close(rows) if call.is_evaluated or call.n_edges else 0
    n_runs = n_runs if call.is_evaluated else min(n_runs, rows * call.n_edges // 2)
    return PAIR_BYTES * pairs + _EDGE_BYTES * call.n_edges + _RUN_BYTES * n_runs


def _carefully(call: CallShape, n_keys: int, block: int) -> int:
    """Bound the additional memory if values are not finite: cleaned copies, and masks of the scores that count."""
    of_values = max(n_keys * (call.itemsize + 2), _VALUE_COPIES * call.itemsize)
    return of_values * call.value_width + 2 * block


def _blockwise(call: CallShape, block_bytes: int, changes_scores: bool) -> int:
    rows, columns = blockwise_block(block_bytes)
    rows, columns = min(rows, call.n_queries), min(columns, call.n_keys)
    block = min(call.n_heads * rows * columns, max(STACK_NUMBERS, rows * columns)) * call.itemsize
    most = max(STACK_NUMBERS // max(call.width + call.value_width, 1), rows, columns)  # see `numbers_of_a_head`
    all_rows, all_columns = min(call.n_heads * rows, most), min(call.batch * call.kv_heads * columns, most)
    waiting = ((call.n_keys - 1) // columns).bit_length() * (call.value_width + 2)  # results, to be merged in pairs
    queries = all_rows * (2 * (call.width + 2 * call.value_width + _VECTORS) + waiting) * call.itemsize
    keys = all_columns * (3 * call.width + _VALUE_COPIES * call.value_width) * call.itemsize
    mask = 3 * rows * columns * call.is_masked
    mask += max(mask_bytes(call, rows), rows * columns * PAIR_BYTES * call.is_masked)
    return (5 + SCORE_COPIES * changes_scores) * block + queries + keys + mask


def _reference(call: CallShape, changes_scores: bool) -> int:
    scores = call.n_heads * call.n_queries * call.n_keys * call.itemsize
    queries = 2 * call.n_heads * call.n_queries * (call.width + 2 * call.value_width + _VECTORS) * call.itemsize
    keys = call.batch * call.kv_heads * call.n_keys * (3 * call.width + _VALUE_COPIES * call.value_width)
    keys *= call.itemsize
    mask = call.n_queries * call.n_keys * 27 * call.is_masked
    return (6 + SCORE_COPIES * changes_scores) * scores + queries + keys + mask
