"""The variants of `attend_tiles.cu`: a shape of tiles for each dtype and width."""

from typing import NamedTuple

__all__ = ["TILE_SHAPES", "TileShape", "tile_shape"]


class TileShape(NamedTuple):
    """Width that rows are padded to, rows of a block, keys of a tile, and blocks that share a multiprocessor."""

    dtype: str
    width: int
    rows: int
    keys: int
    blocks: int

    @property
    def options(self) -> str:
        """Options of the compiler."""
        sizes = f"-DWIDTH={self.width} -DSTRIPS={self.rows // 64} -DKEYS={self.keys} -DBLOCKS={self.blocks}"
        return f"-D{self.dtype.upper()} {sizes}"

    @property
    def shared_bytes(self) -> int:
        """Size of the kernel's `Block`. Every GPU from Ampere on has room for 99 KiB."""
        pitch = self.width * (4 if self.dtype == "float32" else 2) + 16
        return (self.rows + 2 * self.keys) * pitch + 20 * self.rows + 24


# Not measured: these shapes spill no registers. Rows of 256 numbers did, with some versions of the compiler.
_OF_16_BITS = ((32, 128, 32, 2), (64, 128, 32, 2), (128, 64, 64, 2))
_OF_32_BITS = ((32, 64, 32, 2), (64, 64, 32, 2), (128, 64, 16, 2))

TILE_SHAPES = tuple(
    TileShape(dtype, *sizes)
    for dtype, table in (("float16", _OF_16_BITS), ("bfloat16", _OF_16_BITS), ("float32", _OF_32_BITS))
    for sizes in table
)


def tile_shape(dtype: str, width: int) -> TileShape | None:
    """Return the narrowest variant for rows of a dtype and width; None if there is none."""
    return next((shape for shape in TILE_SHAPES if shape.dtype == dtype and shape.width >= width), None)
