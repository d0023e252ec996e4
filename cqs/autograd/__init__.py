"""Attention for PyTorch's automatic differentiation, with tensors in main memory or on a GPU."""

from cqs.autograd.call import attention
from cqs.autograd.replacing import replace_sdpa
from cqs.autograd.sdpa import scaled_dot_product_attention

__all__ = ["attention", "replace_sdpa", "scaled_dot_product_attention"]
