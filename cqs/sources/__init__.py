"""Arrays and files that queries, keys and values are read from, and that the result is written to."""

from cqs.sources.arrays import ArrayInput, ArrayOutput, check_out, refuse_overlap
from cqs.sources.npy import NpyInput
from cqs.sources.npy_output import NpyOutput
from cqs.sources.opening import NOWHERE, Target, like_of, open_input, open_inputs, open_output, opened_input
from cqs.sources.output import Output, byte_parts, steps
from cqs.sources.slices import SliceInput, cached_bytes
from cqs.sources.source import ArraySource, Input, InputSource, ShapeInput, Source
from cqs.sources.zarr_output import ZarrFileOutput, ZarrOutput
from cqs.sources.zarrs import ZarrInput

__all__ = [
    "NOWHERE",
    "ArrayInput",
    "ArrayOutput",
    "ArraySource",
    "Input",
    "InputSource",
    "NpyInput",
    "NpyOutput",
    "Output",
    "ShapeInput",
    "SliceInput",
    "Source",
    "Target",
    "ZarrFileOutput",
    "ZarrInput",
    "ZarrOutput",
    "byte_parts",
    "cached_bytes",
    "check_out",
    "like_of",
    "open_input",
    "open_inputs",
    "open_output",
    "opened_input",
    "refuse_overlap",
    "steps",
]
