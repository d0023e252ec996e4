"""Arrays whose last axis is not contiguous, or which have to be converted, against those that are read as they are.

    python benchmarks/strides.py   # a table, and benchmarks/results/strides-<CPU>-<BLAS kernel>.json

Inputs are 8 heads of width 64 in float32. T5 and Swin look up their biases with the heads as the last axis.
"""

from collections.abc import Callable
from functools import partial

import numpy as np
from cpu import interleaved, save, started

import cqs

FORMS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "transposed": lambda x: x.mT.copy().mT,
    "heads last": lambda x: x.transpose(1, 2, 0).copy().transpose(2, 0, 1),
    "float64": lambda x: x.astype(np.float64),
}
CASES = (  # kernel, arguments, T and S
    ("numba", "k, v", 1, 32768),
    ("numba", "k, v", 2048, 2048),
    ("numba", "bias", 2048, 2048),
    ("numba", "mask", 2048, 2048),
    ("numpy", "k, v", 1, 32768),
    ("numpy", "bias", 2048, 2048),
    ("numpy", "mask", 2048, 2048),
)
HEADS, WIDTH, ROUNDS = 8, 64, 15


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for kernel, names, T, S in CASES:
        seconds = interleaved(contestants(kernel, names.split(", "), T, S), rounds, pause=0)
        rows.append({"kernel": kernel, "arguments": names, "shape": (T, S), "seconds": seconds})
        print(kernel, names, T, S, *(f" {form} {x * 1e3:.1f} ms" for form, x in seconds.items()))
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("strides", machine, rows=rows)


def contestants(kernel: str, names: list[str], T: int, S: int) -> dict[str, Callable[[], object]]:
    """Return calls with the named arguments in each form."""
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((HEADS, n, WIDTH), np.float32) for n in (T, S, S))
    bias = rng.random((HEADS, T, S), np.float32)
    arrays, call = {"k": k, "v": v, "bias": bias, "mask": bias < 0.7}, partial(cqs.attention, q=q, k=k, v=v)
    forms = {"contiguous": np.copy} | {form: f for form, f in FORMS.items() if form != "float64" or "bias" in names}
    return {
        form: partial(call, kernel=kernel, **{name: f(arrays[name]) for name in names}) for form, f in forms.items()
    }


if __name__ == "__main__":
    main()
