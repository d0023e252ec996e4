"""Masks and problems are read from any mappings, such as the `frozendict` of Python 3.15."""

import builtins
import json
from types import MappingProxyType

import numpy as np
import pytest

from cqs.errors import OptionError
from cqs.masks import Causal, Sinks, SlidingWindow, mask_from_dict
from cqs.problem import AttentionProblem

FROZEN = getattr(builtins, "frozendict", MappingProxyType)
MASK = Causal() & (SlidingWindow(3) | Sinks(1))


def test_nested_masks() -> None:
    assert mask_from_dict(json.loads(json.dumps(MASK.to_dict()), object_hook=FROZEN)) == MASK


def test_problems() -> None:
    problem = AttentionProblem.of(*np.zeros((3, 1, 8, 2)), mask=MASK)
    text = json.dumps(problem.to_dict())
    assert AttentionProblem.from_dict(json.loads(text, object_hook=FROZEN)) == problem
    with pytest.raises(OptionError, match="no `offset`"):
        AttentionProblem.from_dict(
            json.loads(text, object_hook=lambda x: FROZEN({name: x[name] for name in x.keys() - {"offset"}}))
        )
