"""A function is tried alike in a process that has not imported PyTorch yet, or has filters of warnings for contexts."""

from importlib.util import find_spec

import pytest
from fresh_python import printed


@pytest.mark.lengthy
@pytest.mark.skipif(find_spec("torch") is None, reason="needs PyTorch")
@pytest.mark.parametrize("option", ["dict(score_mod=capped)", "dict(mask=cqs.masks.Predicate(near))"])
def test_a_function_may_be_the_first_to_import_pytorch(option: str) -> None:
    code = f"""
import cqs, numpy as np
def capped(score, b, h, i, j):
    import torch
    return torch.tanh(score)
def near(b, h, i, j):
    import torch
    return torch.abs(i - j) < 3
x = np.random.default_rng(0).standard_normal((2, 40, 4), np.float32)
found = cqs.attention(x, x, x, kernel="numpy", **{option})
cqs.testing.assert_exact(found, x, x, x, **{option})
"""
    printed("-c", code)


@pytest.mark.parametrize("is_of_contexts", [0, 1])
def test_only_the_chosen_warnings_are_ignored_and_only_meanwhile(is_of_contexts: int) -> None:
    code = """
import warnings
from cqs.functions.trials import ignoring_warnings
with warnings.catch_warnings(record=True, action="always") as caught:
    with ignoring_warnings("a ("):
        warnings.warn("a (first)"), warnings.warn("b")
    warnings.warn("a (second)")
print(*(warning.message for warning in caught))
"""
    assert printed("-X", f"context_aware_warnings={is_of_contexts}", "-c", code) == "b a (second)\n"
