"""A copy of a tensor that PyTorch's compiler keeps. Imported on first use, since it needs PyTorch.

Inductor leaves out a `clone`, even if the original changes before the backward pass, as the position in a cache does.
"""

import torch

__all__ = ["copy_of"]


@torch.library.custom_op("cqs::copy_of", mutates_args=(), schema="(Tensor x) -> Tensor")
def copy_of(x: torch.Tensor) -> torch.Tensor:
    """Return a contiguous copy."""
    return x.clone(memory_format=torch.contiguous_format)


@copy_of.register_fake
def _(x: torch.Tensor) -> torch.Tensor:
    return x.new_empty(x.shape)
