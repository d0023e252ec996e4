"""Attention that JAX can trace, differentiate and vectorise. This library computes it in main memory."""

from cqs.jax.call import attention

__all__ = ["attention"]
