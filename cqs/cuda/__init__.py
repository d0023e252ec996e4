"""CUDA kernels of this library: their sources, how they are compiled and launched, and functions that call them."""

from cqs.cuda.attending import attend_tiles, n_tile_blocks, repair_rows
from cqs.cuda.compiling import SOURCES, cuda_source, launch
from cqs.cuda.merging import merge_rows
from cqs.cuda.scanning import scan_values
from cqs.cuda.strides import stacks, step_of, steps_of
from cqs.cuda.tile_shapes import TileShape, tile_shape

__all__ = [
    "SOURCES",
    "TileShape",
    "attend_tiles",
    "cuda_source",
    "launch",
    "merge_rows",
    "n_tile_blocks",
    "repair_rows",
    "scan_values",
    "stacks",
    "step_of",
    "steps_of",
    "tile_shape",
]
