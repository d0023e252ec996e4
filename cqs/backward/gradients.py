"""The gradients of queries, keys and values, and of a bias."""

from typing import NamedTuple

from cqs.types import Array

__all__ = ["Gradients", "GradientsWithBias"]


class Gradients(NamedTuple):
    """Gradients of a loss with respect to the inputs of attention.

    Parameters
    ----------
    dq, dk, dv : array
        Gradients of q, k and v, with the same shapes and dtype. The last two are None with `return_dkv=False`.
    """

    dq: Array
    dk: Array
    dv: Array


class GradientsWithBias(NamedTuple):
    """Gradients of a loss with respect to the inputs of attention and a bias.

    Parameters
    ----------
    dq, dk, dv, dbias : array
        Gradients of q, k, v and the bias, with the same shapes and dtypes; see also `Gradients`.
    """

    dq: Array
    dk: Array
    dv: Array
    dbias: Array
