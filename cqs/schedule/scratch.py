"""Working memory of the kernels, and the block sizes that it depends on. Integers only."""

from dataclasses import replace
from math import isqrt
from typing import NamedTuple

from cqs.masks.mask import MOST_PAIRS, Mask
from cqs.masks.runs import gap_to_close
from cqs.masks.spans import FEW_SPANS
from cqs.schedule.call_shape import CallShape, heads_for_threads
from cqs.schedule.gemm_blocks import SCORE_COPIES, gemm_bytes
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import largest_cut

__all__ = [
    "BACKWARD_LANES",
    "BACKWARD_SHARES",
    "BACKWARD_TABLES",
    "LEAST_MASKED_ROWS",
    "LEAST_SPLIT_LANES",
    "LEAST_STEP",
    "LINE_BYTES",
    "LONGEST_VECTOR",
    "MERGE_BLOCK",
    "MOST_BLOCK_ROWS",
    "MOST_HEAD_SUMS",
    "MOST_ITEMS",
    "MOST_NUMBA_KEYS",
    "PAGE_KEYS",
    "PAIR_BYTES",
    "PANEL",
    "SCATTERED_PAIRS",
    "TILE_KEYS",
    "TILE_WIDTH",
    "UNIT_BYTES",
    "NumbaBlock",
    "UnitShape",
    "backward_bytes",
    "backward_table_bytes",
    "blockwise_block",
    "careful_bytes",
    "joined_keys",
    "mask_bytes",
    "numba_block",
    "numpy_rows",
    "numpy_unit",
    "pairs_at_once",
    "scratch_bytes",
    "shared_table_bytes",
]

MOST_BLOCK_ROWS, _MOST_COLUMNS, LEAST_MASKED_ROWS = 512, 4096, 128
LEAST_STEP = 64  # rows; smaller blocks of a block-sparse mask are computed together if each costs some time
_LEAST_ITEMS = 32  # as `LEAST_UNITS`, for the compiled kernel, which is as fast with small blocks
_ROWS_IN_ALL, _COLUMNS_IN_ALL = 1024, 4096  # rows that are allowed, and most rows or columns, over all heads of a unit
PANEL, TILE_KEYS = 64, 96  # compiled kernel: queries of a panel, keys of a tile
MOST_NUMBA_KEYS = 5 * TILE_KEYS  # keys that are reused by successive panels, with AMX and in the backward pass
BACKWARD_LANES = 256  # queries that the compiled backward pass computes together
BACKWARD_SHARES = 4  # shares that the backward pass divides its work into, if there are fewer key heads
BACKWARD_TABLES = 8  # tables that a thread of the compiled backward pass holds, and temporary arrays of their size
MOST_HEAD_SUMS = 1 << 18  # numbers in the gradient of one head's bias, if heads share a call of the backward pass
PAGE_KEYS = 64  # keys whose sums the compiled backward pass resets and adds together
_BACKWARD_BUFFERS = 14  # those of `room_sizes`, the sums of keys and of values, and which pages of them are used
LINE_BYTES = 64  # of a cache line
LONGEST_VECTOR = 16  # numbers
TILE_WIDTH = 32  # 16-bit numbers in a row of an AMX tile
LEAST_SPLIT_LANES = 64  # queries from which splitting keys into 16-bit numbers pays off
_OF_A_LANE = 5  # numbers for the address of its bias in a tile, and for the bits of a boolean array
_MANY_HEADS = 4  # key heads
_MANY_EDGES = 1 << 14  # of all blocks of rows; from there on, most of the time for small tables is spent in Python
_TABLE_COPIES = 4  # copies of a table about rows, while it is made and passed on
_HEAD_BYTES, _PLACE_BYTES, _ITEM_BYTES = 100, 100, 128  # bytes per entry of the compiled kernel's tables
_TOKEN_BYTES = 16  # token number of a row, if scores are changed; two copies exist while the table is made
UNIT_BYTES = 256  # a unit of the NumPy kernel, or a block of rows, as a Python object
MOST_ITEMS = 2048  # pairs of a head and a block of rows in one table
PAIR_BYTES = 24  # for evaluating a mask: two int64 ends and more
_EDGE_BYTES, _RUN_BYTES = 200, 400  # for an edge of a mask, in segments and tables; for a run of keys, in a few lists
_MASK_COLUMNS, _FEW_PAIRS = 128, 4096  # columns that a mask is evaluated for at a time; or pairs, if that is more
SCATTERED_PAIRS = 1 << 15  # pairs that are evaluated at a time if rows see different blocks of a block-sparse mask
_IRREGULAR_TABLE = 128 << 10  # bytes; smaller tables of flags or of blocks take longer to make than to compute
_SPAN_ROW_BYTES = 32  # in tables, for a row that sees a single span of keys
_VECTORS = 20  # temporary numbers per row: sums, maxima, divisors, their logarithms, and merging
_VALUE_COPIES = 5  # arrays like the values that `sum_of_not_finite` adds; the NumPy kernel gives it a quarter of them
_HALF, _JOINED_BLOCKS, _CUDNN_WORKSPACE = 2, 32, 1 << 20  # bytes of a number, blocks, bytes; see `cqs.kernels.cudnn`
MERGE_BLOCK = 1 << 18  # elements that a CPU merges at a time; they fit in a core's cache


def numpy_rows(n_queries: int, widest_bytes: int, block_bytes: int, n_seen: int | None = None) -> int:
    """Return the most rows of a block of scores of the NumPy kernel, for one head.

    Parameters
    ----------
    n_queries : int
        Rows of the call.
    widest_bytes : int
        Bytes of the widest row of queries, keys or values.
    block_bytes : int
        Bytes of a block of float32 scores. The queries, keys, values and sums of a block each take at most as much.
    n_seen : int, optional
        For a masked call, the number of columns that a block of rows sees. About half of a block on an edge of the mask
        is wasted, so masked calls use fewer rows.
    """
    area, most_tokens = block_bytes // 4, max(block_bytes // widest_bytes, 16)
    rows = min(MOST_BLOCK_ROWS, isqrt(area // 2), most_tokens, n_queries)
    if n_seen is not None:
        rows = min(rows, max(min(n_queries // 16, n_seen // 4), LEAST_MASKED_ROWS))
    return rows


class NumbaBlock(NamedTuple):
    """Block sizes of the compiled kernel.

    Parameters
    ----------
    rows : int
        Queries of a block, for each of its heads.
    lanes : int
        Most queries, over all heads, that are computed together.
    keys : int
        Most keys that are copied at a time, for all panels of a block. Without AMX, it is at most one tile.
    table_bytes : int
        Most bytes of tables about single rows, such as which keys they see.
    """

    rows: int
    lanes: int
    keys: int
    table_bytes: int


def numba_block(call: CallShape, block_bytes: int) -> NumbaBlock:
    """Return the block sizes of the compiled kernel, chosen so that all arrays of a block fit in a core's own cache."""
    lanes, table_bytes = _most_lanes(call, block_bytes), _table_bytes(call, block_bytes)
    rows, keys = min(lanes, call.n_queries), min(lanes, MOST_NUMBA_KEYS, call.n_keys)
    if _is_evaluated_for_all(call):  # all that a block sees fits in a table, if possible
        rows = min(rows, max(table_bytes // max(call.n_keys, 1) // LONGEST_VECTOR * LONGEST_VECTOR, PANEL))
    if call.is_shared:  # leave work for every thread
        share = call.n_heads * call.n_queries // _LEAST_ITEMS
        rows = min(rows, max(share // LONGEST_VECTOR * LONGEST_VECTOR, PANEL))
    return NumbaBlock(rows, min(lanes, rows * call.shared), keys, table_bytes)


def _is_evaluated_for_all(call: CallShape) -> bool:
    """Whether tables of a mask without edges, which take long to make, are shared by many key heads."""
    return call.is_evaluated and call.batch * call.kv_heads >= _MANY_HEADS


def _table_bytes(call: CallShape, block_bytes: int) -> int:
    has_many_edges = call.n_edges * call.n_small_blocks >= _MANY_EDGES and block_bytes >= BLOCK_BYTES
    return min(block_bytes, BLOCK_BYTES) // (2 if has_many_edges or _is_evaluated_for_all(call) else 8)


def backward_table_bytes(mask: Mask, n_pairs: int, block_bytes: int) -> int:
    """Return the most bytes of a table of the compiled backward pass, for a call with so many pairs in each head."""
    # if the mask of a head is irregular, so is that of the problem
    is_irregular = mask.query_step > 0 or not mask.has_edges or mask.most_spans > FEW_SPANS
    return max(block_bytes // BACKWARD_TABLES, min(n_pairs // 8, _IRREGULAR_TABLE) if is_irregular else 0)


def shared_table_bytes(mask: Mask, call: CallShape, block_bytes: int) -> int:
    """Return the most bytes of tables that the compiled backward pass keeps for other heads: up to half of dq."""
    if mask.hides_nothing or call.n_heads == 1 or block_bytes < BLOCK_BYTES:
        return 0
    of_row = _SPAN_ROW_BYTES + (0 if mask.most_spans == 1 else call.n_keys)  # enough for a flag of each pair
    return call.n_queries * min(call.batch * of_row, call.n_heads * call.width * call.itemsize // 2)


def _most_lanes(call: CallShape, block_bytes: int) -> int:
    return max(min(MOST_BLOCK_ROWS, block_bytes // (8 * call.widest_bytes)), LONGEST_VECTOR)


def backward_bytes(n_keys: int, width: int, value_width: int, itemsize: int) -> int:
    """Return a bound of the compiled backward pass's work space; see `room_sizes` in `cqs.kernels.compiled.backward`.

    Parameters
    ----------
    n_keys : int
        Number of keys of a call. There are sums for these keys, for one head.
    width, value_width : int
        D and E.
    itemsize : int
        Bytes of a number: 4 or 8.
    """
    wide = sum(-(-n // LONGEST_VECTOR) * LONGEST_VECTOR for n in (width, value_width))
    tiles, lanes = TILE_KEYS * (3 * PANEL + LONGEST_VECTOR), 2 * BACKWARD_LANES + 3 * PANEL
    of_changes = PANEL * (TILE_KEYS + _OF_A_LANE)
    gaps = LINE_BYTES * (2 * MOST_NUMBA_KEYS + _BACKWARD_BUFFERS)  # after copied rows, and to align buffers
    of_keys = (MOST_NUMBA_KEYS + n_keys) * wide + -(-n_keys // PAGE_KEYS)
    return itemsize * (4 * BACKWARD_LANES * wide + of_keys + tiles + lanes + of_changes) + gaps


def careful_bytes(block_bytes: int) -> int:
    """Return the block size in bytes for what the compiled kernel leaves to the NumPy kernel."""
    return min(block_bytes, BLOCK_BYTES) // 4


class UnitShape(NamedTuple):
    """Sizes of a unit of the NumPy kernel: batch entries, key heads of each, query heads of each, and of a block."""

    entries: int
    kv_heads: int
    shared: int
    rows: int
    columns: int


def numpy_unit(call: CallShape, block_bytes: int, rows: int) -> UnitShape:
    """Return the largest units that the NumPy kernel cuts a call into, first by rows and then by heads.

    If blocks are small, a unit has several heads, but not so many that there are too few units for all threads.

    Parameters
    ----------
    call : CallShape
        Sizes of the call.
    block_bytes : int
        See `numpy_rows`.
    rows : int
        Rows of the tallest block, at least 1.
    """
    most_tokens = max(block_bytes // call.widest_bytes, 16)
    columns = min(block_bytes // 4 // rows, _MOST_COLUMNS, most_tokens)
    columns = min(columns, call.n_keys) if call.is_masked else largest_cut(call.n_keys, columns)
    tokens = min(block_bytes // call.widest_bytes, _COLUMNS_IN_ALL)  # most queries, or keys, of all heads
    heads = min(block_bytes // 4 // (rows * columns), min(tokens, _rows_in_all(most_tokens)) // rows)
    heads = min(heads, tokens // columns * call.shared)  # query heads that share keys read them once
    if call.is_shared:
        heads = min(heads, heads_for_threads(call.n_heads * call.n_queries // rows, rows, call.shared))
    heads = max(heads, 1)
    kv_heads = largest_cut(call.kv_heads, max(heads // call.shared, 1))
    entries = max(min(heads // (call.kv_heads * call.shared), call.batch), 1)
    return UnitShape(entries, kv_heads, largest_cut(call.shared, heads), rows, columns)


def _rows_in_all(most_tokens: int) -> int:
    """Return the most rows of all heads of a unit. Four arrays of them may be as large as a block."""
    return min(max(_ROWS_IN_ALL, most_tokens // 4), _COLUMNS_IN_ALL, most_tokens)


def joined_keys(widest_bytes: int, block_bytes: int) -> int:
    """Return the most keys that the NumPy kernel copies side by side once per unit, rather than once per block."""
    return block_bytes // widest_bytes


def scratch_bytes(kernel: str, call: CallShape, block_bytes: int = BLOCK_BYTES, changes_scores: bool = False) -> int:
    """Return an upper bound of the memory, per thread, that a kernel call needs beyond its arguments and its result.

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
    if kernel == "cudnn":
        return _cudnn(call, block_bytes)
    return _reference(call, changes_scores) if kernel == "reference" else _blockwise(call, block_bytes, changes_scores)


def _cudnn(call: CallShape, block_bytes: int) -> int:
    """Bound the memory of `cqs.kernels.cudnn.attend`: joined inputs, plus a part or the rest by the gemm kernel."""
    rows, n_kv, wide = call.n_heads * call.n_queries, call.batch * call.kv_heads, call.itemsize
    keys = n_kv * call.n_keys * (call.width + call.value_width) * _HALF
    queries = rows * call.width * _HALF
    joined = (min(_JOINED_BLOCKS * block_bytes, keys) if call.is_gathered else 0) + queries * call.is_bundled
    result_bytes = rows * (call.value_width + 1) * wide
    copies = queries + keys + rows * call.value_width * _HALF  # with cuDNN's output
    gemm = gemm_bytes(call, block_bytes) if call.is_masked or call.is_bundled else 0
    return joined + result_bytes + max(copies + _CUDNN_WORKSPACE, gemm)


class _Limits(NamedTuple):
    """Upper limits for a thread in any call up to some sizes. Smaller calls may take more heads at once."""

    rows: int  # of one head
    columns: int
    rows_in_all: int
    keys_in_all: int
    copied_keys: int  # by calls whose keys are gathered

    @classmethod
    def of(cls, call: CallShape, block_bytes: int) -> "_Limits":
        most_tokens = max(block_bytes // call.widest_bytes, 16)
        rows = numpy_rows(call.n_queries, call.widest_bytes, block_bytes)
        least_rows = min(LEAST_MASKED_ROWS, rows) if call.is_masked else rows
        tallest = [largest_cut(n, least_rows) for n in (call.n_queries, max(call.n_queries - 1, 1))]
        widest = block_bytes // 4 // (1 if call.is_bundled else min(tallest))
        columns = min(widest, _MOST_COLUMNS, most_tokens, call.n_keys)
        rows_in_all = max(min(call.n_heads * rows, _rows_in_all(most_tokens)), rows)
        n_kv = call.batch * call.kv_heads
        keys_in_all = copied_keys = max(min(n_kv * columns, _COLUMNS_IN_ALL, most_tokens), columns)
        if call.is_bundled:
            together = min(n_kv * call.n_keys, joined_keys(call.widest_bytes, block_bytes))
            copied_keys = max(keys_in_all, together)
        return cls(rows, columns, rows_in_all, keys_in_all, copied_keys * call.is_gathered)


def _numpy(call: CallShape, block_bytes: int, changes_scores: bool) -> int:
    """Bound the memory of a thread of the NumPy kernel."""
    limits, a = _Limits.of(call, block_bytes), call.itemsize
    block = min(call.n_heads * limits.rows * limits.columns, block_bytes // 4)
    rows = min(limits.rows, max(call.query_step, LEAST_STEP)) if call.query_step else limits.rows
    n_units = call.n_heads * -(-call.n_queries // rows)
    bytes_held = (
        block * a + limits.rows_in_all * (call.width + 3 * call.value_width + _VECTORS) * a + UNIT_BYTES * n_units
    )
    bytes_held += limits.copied_keys * (call.width + call.value_width) * a
    bytes_held += _carefully(call, limits.keys_in_all, block)
    bytes_held += mask_bytes(call, limits.rows) + (2 + a) * block * call.masks_differ  # those of a stack, and `hide`
    return bytes_held + SCORE_COPIES * block * a * changes_scores


def _numba(call: CallShape, block_bytes: int, changes_scores: bool) -> int:
    """Bound the memory of a thread of the compiled kernel, or of the NumPy kernel, which runs after that is freed."""
    most_lanes, a, n_heads = _most_lanes(call, block_bytes), call.itemsize, call.n_heads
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
    differ = changes_scores or call.is_evaluated  # whether heads may have changes, or random pairs, of their own
    tables = _HEAD_BYTES * n_heads * (1 + differ) + _PLACE_BYTES * call.batch * (2 + 2 * call.n_chunks)
    tables += _ITEM_BYTES * min(n_heads * call.n_queries, MOST_ITEMS)
    tables += _TOKEN_BYTES * call.n_queries * differ + 2 * call.n_keys * call.is_evaluated
    if call.is_masked or call.is_bundled:
        rows = min(most_lanes, call.n_queries)  # smaller calls, which threads do not share, may have taller blocks
        tables += _TABLE_COPIES * _table_bytes(call, block_bytes) + mask_bytes(call, rows)
        tables += UNIT_BYTES * call.n_small_blocks
    of_a_head = replace(call, masks_differ=False)
    return tables + max(room, _numpy(of_a_head, careful_bytes(block_bytes), changes_scores))


def pairs_at_once(n_rows: int) -> int:
    """Return the most pairs of a block of rows for which a mask with edges is evaluated at a time."""
    return max(n_rows * _MASK_COLUMNS, _FEW_PAIRS)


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
    block = call.n_heads * rows * columns * call.itemsize
    waiting = ((call.n_keys - 1) // columns).bit_length() * (call.value_width + 2)  # results, to be merged in pairs
    queries = call.n_heads * rows * (2 * (call.width + 2 * call.value_width + _VECTORS) + waiting) * call.itemsize
    keys = call.batch * call.kv_heads * columns * (3 * call.width + _VALUE_COPIES * call.value_width) * call.itemsize
    mask = 3 * rows * columns * call.is_masked
    mask += max(mask_bytes(call, rows), rows * columns * PAIR_BYTES * call.is_masked)
    return (5 + SCORE_COPIES * changes_scores) * block + queries + keys + mask


def blockwise_block(block_bytes: int) -> tuple[int, int]:
    """Return the most rows and columns of a block of scores in the blockwise kernel."""
    rows = isqrt(block_bytes // 8)
    return rows, 2 * rows


def _reference(call: CallShape, changes_scores: bool) -> int:
    scores = call.n_heads * call.n_queries * call.n_keys * call.itemsize
    queries = 2 * call.n_heads * call.n_queries * (call.width + 2 * call.value_width + _VECTORS) * call.itemsize
    keys = call.batch * call.kv_heads * call.n_keys * (3 * call.width + _VALUE_COPIES * call.value_width)
    keys *= call.itemsize
    mask = call.n_queries * call.n_keys * 27 * call.is_masked
    return (6 + SCORE_COPIES * changes_scores) * scores + queries + keys + mask
