"""Checks of results of any length, by computing some of their rows again in float64, with limited memory."""

from cqs.oracle.judging import Deviation, Judgement
from cqs.verify.gradients import verify_gradients
from cqs.verify.results import GradientVerification, Verification
from cqs.verify.rows import verify_rows

__all__ = ["Deviation", "GradientVerification", "Judgement", "Verification", "verify_gradients", "verify_rows"]
