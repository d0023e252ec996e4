"""Warm-up of kernels, so that measured times exclude imports and compilation."""

from contextlib import nullcontext
from dataclasses import replace

import numpy as np

from cqs.api import attention
from cqs.cli.terminal import status
from cqs.kernels.numba.modules import compiled
from cqs.schedule import Plan

__all__ = ["load_kernel"]


def load_kernel(plan: Plan, is_quiet: bool = False) -> Plan:
    """Run the kernel of a plan, and a merge, once on a tiny input, if it is a kernel for NumPy arrays.

    Numba may compile the kernel then. A terminal shows that something happens, unless `is_quiet`. Return the plan as it
    will run: with another kernel, if Numba turns out not to work.
    """
    setting, dtype = plan.setting, plan.problem.accumulator_dtype
    if not setting.has_own_threads:
        return plan
    x, is_compiled = np.ones((1, 2, 4), dtype), setting.kernel == "numba"
    with status("loading the kernel") if is_compiled and not is_quiet else nullcontext():
        attention(x, x, x, workers=2, kernel=setting.kernel)
    if is_compiled and compiled("loops", dtype) is None:
        setting = replace(setting, kernel="numpy", passed_over=(("numba", "it does not work here"),))
        return replace(plan, setting=setting)
    return plan
