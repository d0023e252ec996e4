"""Covers and certificates as students write them, and forge them."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import sympy

from cqs.errors import CertificateError, QuorumError
from cqs.quorum import Certificate, DifferenceCover, difference_cover, lift, product, singer
from cqs.quorum.construction import Listed
from cqs.quorum.hall import hall_steps


@pytest.mark.parametrize("kind", [set, list, np.array, sympy.sympify])
def test_a_base_may_be_any_collection_of_whole_numbers(kind: Any) -> None:
    cover = DifferenceCover(13, kind([0, 1, 5, 11]))  # Python iterates over this set as 0, 1, 11, 5
    assert cover == DifferenceCover(13, (0, 1, 5, 11))
    Certificate.from_json(replace(cover.certificate, base=kind([0, 1, 5, 11])).to_json()).verify()


def test_a_single_number_is_no_base() -> None:
    with pytest.raises(QuorumError, match="`base` must be whole numbers, got 3"):
        DifferenceCover(7, 3)


def test_fractions_with_enough_differences_prove_no_cover() -> None:
    base = 0, 0.5, 1.5, 3.5, 10  # no 5 residues cover Z_20
    assert not all(step.check() for step in hall_steps(20, base))
    with pytest.raises(CertificateError, match="whole numbers"):
        Certificate(20, base, Listed(20, base))


@pytest.mark.parametrize("cover", [product(singer(2), difference_cover(3)), lift(singer(2), (0, 1, 3), 43)])
def test_the_parameters_of_a_factor_are_checked_before_it_is_built(cover: DifferenceCover) -> None:
    with pytest.raises(CertificateError, match=r"step 1 .* p = 100 is prime"):
        Certificate.from_json(cover.certificate.to_json().replace('"p": 2', '"p": 100')).verify()
