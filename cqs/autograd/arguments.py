"""The arguments of the autograd functions: tensors, which PyTorch watches, and options, which it only passes on.

Imported on first use, since it needs PyTorch.
"""

from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Self

from cqs.autograd.captured import Constants, Uses
from cqs.autograd.passes import Changing, Dropout
from cqs.tangents import Direction
from cqs.types import Array

__all__ = ["Inputs", "Options"]


@dataclass(frozen=True, slots=True, eq=False)
class Options:
    """What all passes of a call get beside tensors. PyTorch passes it on as it is.

    Parameters
    ----------
    keywords : dict
        Options of `cqs.attention`, except for those of `Changing`.
    is_relative : bool
        Whether the bias is the table of a `Relative`.
    uses : Uses or None
        The tensors that a `score_mod` uses.
    dropout : Dropout or None
        A further mask: the pairs that dropout keeps, or the others.
    answers : dict
        What the caller's functions answered in the forward pass, which fills it; see `answers_of_some`.
    of_mask : Constants or None
        The tensors that the mask used in the forward pass, which fills it. None without a graph or a function.
    asks_dk, asks_dv, asks_sinks, asks_bias : bool
        Whether a pass for gradients computes those of the keys, of the values, of the sink logits, and of the bias.
    by_tokens : bool
        Whether the output has the layout of `cqs.autograd.layout`.
    n_together, n_mapped : int
        Most entries of `torch.vmap` that may share a call, and the batch axes that it has added; see
        `cqs.autograd.vmap`.
    """

    keywords: dict[str, Any]
    is_relative: bool
    uses: Uses | None
    dropout: Dropout | None = None
    answers: dict[str, str] = field(default_factory=dict)
    of_mask: Constants | None = None
    asks_dk: bool = True
    asks_dv: bool = True
    asks_sinks: bool = False
    asks_bias: bool = False
    by_tokens: bool = False
    n_together: int = 1
    n_mapped: int = 0

    def asking(self, asked: Inputs | Direction) -> Self:
        """Return the options of a pass for gradients, given whether each input needs one."""
        dk, dv, sinks, bias = map(bool, (asked.k, asked.v, asked.sink_logits, asked.bias))
        return replace(self, asks_dk=dk, asks_dv=dv, asks_sinks=sinks, asks_bias=bias)

    def of_pass(self, x: Inputs) -> tuple[Changing, dict[str, Any]]:
        """Return the arguments of a pass beside q, k and v."""
        arguments = Changing(x.mask, x.sink_logits, x.bias, self.is_relative), self.keywords
        return arguments if self.dropout is None else self.dropout.applied(x.seed, x.q, x.k, *arguments, self.n_mapped)


class Inputs(NamedTuple):
    """What may be a tensor, which `torch.vmap` may map over. Functions get these one by one, as PyTorch requires."""

    q: Array
    k: Array
    v: Array
    sink_logits: Array | None
    bias: Any
    mask: Any
    seed: Any
