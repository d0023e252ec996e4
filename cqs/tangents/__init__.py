"""Tangents of attention and of its gradients, from which `cqs.autograd` makes forward mode and second derivatives."""

from cqs.tangents.call import Direction, OutputTangents, Point, gradient_tangents, output_tangents

__all__ = ["Direction", "OutputTangents", "Point", "gradient_tangents", "output_tangents"]
