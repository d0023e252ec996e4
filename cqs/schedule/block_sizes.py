"""Sizes of the blocks, tiles and tables that the kernels work on. Integers only."""

from math import isqrt
from typing import NamedTuple

from cqs.masks.mask import Mask
from cqs.masks.spans import FEW_SPANS
from cqs.schedule.call_shape import CallShape, heads_for_threads
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import largest_cut

__all__ = [
    "BACKWARD_LANES",
    "BACKWARD_TABLES",
    "BITS",
    "COLUMNS_IN_ALL",
    "FEW_LANES",
    "FUSED_BLOCK_BYTES",
    "FUSED_PARTS",
    "FUSED_SPANS",
    "LEAST_MASKED_ROWS",
    "LEAST_SPLIT_LANES",
    "LEAST_STEP",
    "LINE_BYTES",
    "LONGEST_VECTOR",
    "MERGE_BLOCK",
    "MOST_BLOCK_ROWS",
    "MOST_COLUMNS",
    "MOST_HEAD_SUMS",
    "MOST_ITEMS",
    "MOST_NUMBA_KEYS",
    "PAGE_KEYS",
    "PANEL",
    "SCATTERED_PAIRS",
    "SPAN_BYTES",
    "TILE_KEYS",
    "TILE_WIDTH",
    "WORD_BYTES",
    "NumbaBlock",
    "UnitShape",
    "backward_table_bytes",
    "blockwise_block",
    "careful_bytes",
    "joined_keys",
    "numba_block",
    "numba_lanes",
    "numba_table_bytes",
    "numpy_rows",
    "numpy_unit",
    "pairs_at_once",
    "second_pass_careful_bytes",
    "shared_table_bytes",
    "unit_rows",
]

MOST_BLOCK_ROWS, MOST_COLUMNS, LEAST_MASKED_ROWS = 512, 4096, 128
LEAST_STEP = 64  # rows; smaller blocks of a block-sparse mask are computed together if each costs some time
_LEAST_ITEMS = 32  # as `LEAST_UNITS`, for the compiled kernel, which is as fast with small blocks
_EVALUATED_LANES = 256  # rows of all heads; for fewer, threads wait for the one that evaluates a mask
_ROWS_IN_ALL, COLUMNS_IN_ALL = 1024, 4096  # rows that are allowed, and most rows or columns, over all heads of a unit
PANEL, TILE_KEYS = 64, 96  # compiled kernel: queries of a panel, keys of a tile
FEW_LANES = 6  # queries whose scores are dot products in any problem; with more, a tile may be faster
MOST_NUMBA_KEYS = 5 * TILE_KEYS  # keys that are reused by successive panels, with AMX and in the backward pass
BACKWARD_LANES = 256  # queries that the compiled backward pass computes together
BACKWARD_TABLES = 8  # tables that a thread of the compiled backward pass holds, and temporary arrays of their size
MOST_HEAD_SUMS = 1 << 18  # numbers in the gradient of one head's bias, if heads share a call of the backward pass
PAGE_KEYS = 64  # keys whose sums the compiled backward pass resets and adds together
BITS, WORD_BYTES = 32, 4  # of a word, which says for each of some keys whether a row sees it
LINE_BYTES = 64  # of a cache line
LONGEST_VECTOR = 16  # numbers
TILE_WIDTH = 32  # 16-bit numbers in a row of an AMX tile
LEAST_SPLIT_LANES = 64  # queries from which splitting keys into 16-bit numbers pays off
FUSED_SPANS, FUSED_PARTS = 16, 16  # fused kernel: most spans of a query, and most parts that keys are cut into
FUSED_BLOCK_BYTES = 8 << 20  # most that it takes for spans, and for the results of parts
_MANY_HEADS = 4  # key heads
_MANY_EDGES = 1 << 14  # of all blocks of rows; from there on, most of the time for small tables is spent in Python
MOST_ITEMS = 2048  # pairs of a head and a block of rows in one table
_MASK_COLUMNS, _FEW_PAIRS = 128, 4096  # columns that a mask is evaluated for at a time; or pairs, if that is more
SCATTERED_PAIRS = 1 << 15  # pairs that are evaluated at a time if rows see different blocks of a block-sparse mask
_IRREGULAR_TABLE = 128 << 10  # bytes; smaller tables of flags or of blocks take longer to make than to compute
_REGULAR_TABLE = 64 << 10  # the same for spans
_SMALL_BLOCK = 64 << 10  # bytes of scores; array code spends most of the time for smaller ones in Python
SPAN_BYTES = 64  # temporary bytes for each row and run of keys while a table is made: eight numbers
_SPAN_ROW_BYTES = 32  # in tables, for a row that sees a single span of keys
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
    lanes, table_bytes = numba_lanes(call, block_bytes), numba_table_bytes(call, block_bytes)
    rows, keys = min(lanes, call.n_queries), min(lanes, MOST_NUMBA_KEYS, call.n_keys)
    if _is_evaluated_for_all(call):  # all that a block sees fits in a table, if possible
        rows = min(rows, max(table_bytes // _flag_bytes(call) // LONGEST_VECTOR * LONGEST_VECTOR, PANEL))
    if call.is_shared:  # leave work for every thread
        share = call.n_heads * call.n_queries // _LEAST_ITEMS
        if call.is_evaluated:
            share = max(share, _EVALUATED_LANES // max(call.n_heads, 1))
        rows = min(rows, max(share // LONGEST_VECTOR * LONGEST_VECTOR, PANEL))
    return NumbaBlock(rows, min(lanes, rows * call.shared), keys, table_bytes)


def _flag_bytes(call: CallShape) -> int:
    """Return the bytes of a row with a bit for each key. The bits of each chunk begin a new word."""
    return WORD_BYTES * (call.n_keys // BITS + max(call.n_chunks, 1))


def _is_evaluated_for_all(call: CallShape) -> bool:
    """Whether tables of a mask without edges, which take long to make, are shared by many key heads."""
    return call.is_evaluated and call.batch * call.kv_heads >= _MANY_HEADS


def numba_table_bytes(call: CallShape, block_bytes: int) -> int:
    """Return the most bytes of the compiled kernel's tables about single rows."""
    has_many_edges = call.n_edges * call.n_small_blocks >= _MANY_EDGES and block_bytes >= BLOCK_BYTES
    return min(block_bytes, BLOCK_BYTES) // (2 if has_many_edges or _is_evaluated_for_all(call) else 8)


def second_pass_careful_bytes(block_bytes: int) -> int:
    """Return the block size in bytes for the rare cases that compiled gradients and maps leave to array code."""
    return max(careful_bytes(block_bytes), min(block_bytes, _SMALL_BLOCK))


def backward_table_bytes(mask: Mask, n_pairs: int, block_bytes: int) -> int:
    """Return the most bytes of a table of the compiled backward pass, for a call with so many pairs in each head."""
    # if the mask of a head is irregular, so is that of the problem
    is_irregular = mask.query_step > 0 or not mask.has_edges or mask.most_spans > FEW_SPANS
    least = min(n_pairs // 8, _IRREGULAR_TABLE) if is_irregular else min(n_pairs // 16, _REGULAR_TABLE)
    return max(block_bytes // BACKWARD_TABLES, 0 if mask.hides_nothing else least)


def shared_table_bytes(mask: Mask, call: CallShape, block_bytes: int) -> int:
    """Return the most bytes of tables that the compiled backward pass keeps for other heads: up to half of dq."""
    if mask.hides_nothing or call.n_heads == 1 or block_bytes < BLOCK_BYTES:
        return 0
    of_row = _SPAN_ROW_BYTES + (0 if mask.most_spans == 1 else call.n_keys)  # enough for a flag of each pair
    return call.n_queries * min(call.batch * of_row, call.n_heads * call.width * call.itemsize // 2)


def numba_lanes(call: CallShape, block_bytes: int) -> int:
    """Return the most queries, over all heads, that the compiled kernel computes together."""
    return max(min(MOST_BLOCK_ROWS, block_bytes // (8 * call.widest_bytes)), LONGEST_VECTOR)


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
    columns = min(block_bytes // 4 // rows, MOST_COLUMNS, most_tokens)
    columns = min(columns, call.n_keys) if call.is_masked else largest_cut(call.n_keys, columns)
    tokens = min(block_bytes // call.widest_bytes, COLUMNS_IN_ALL)  # most queries, or keys, of all heads
    heads = min(block_bytes // 4 // (rows * columns), min(tokens, unit_rows(most_tokens)) // rows)
    heads = min(heads, tokens // columns * call.shared)  # query heads that share keys read them once
    if call.is_shared:
        heads = min(heads, heads_for_threads(call.n_heads * call.n_queries // rows, rows, call.shared))
    heads = max(heads, 1)
    kv_heads = largest_cut(call.kv_heads, max(heads // call.shared, 1))
    entries = max(min(heads // (call.kv_heads * call.shared), call.batch), 1)
    return UnitShape(entries, kv_heads, largest_cut(call.shared, heads), rows, columns)


def unit_rows(most_tokens: int) -> int:
    """Return the most rows of all heads of a unit. Four arrays of them may be as large as a block."""
    return min(max(_ROWS_IN_ALL, most_tokens // 4), COLUMNS_IN_ALL, most_tokens)


def joined_keys(widest_bytes: int, block_bytes: int) -> int:
    """Return the most keys that the NumPy kernel copies side by side once per unit, rather than once per block."""
    return block_bytes // widest_bytes


def pairs_at_once(n_rows: int) -> int:
    """Return the most pairs of a block of rows for which a mask with edges is evaluated at a time."""
    return max(n_rows * _MASK_COLUMNS, _FEW_PAIRS)


def blockwise_block(block_bytes: int) -> tuple[int, int]:
    """Return the most rows and columns of a block of scores in the blockwise kernel."""
    rows = isqrt(block_bytes // 8)
    return rows, 2 * rows
