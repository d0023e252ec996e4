"""Figures stay legible for awkward numbers, and refuse what they would draw wrongly."""

from itertools import pairwise

import pytest
from test_plot import figures_are_closed  # noqa: F401

from cqs import CyclicQuorumSet, plot
from cqs.errors import OptionError


@pytest.mark.parametrize("W", [13, 19, 21])
def test_the_title_with_a_base_fits_in_the_figure(W: int) -> None:
    ax = plot.ownership_matrix(CyclicQuorumSet(W))
    ax.figure.canvas.draw()
    assert 0 <= ax.title.get_window_extent().x0 < ax.title.get_window_extent().x1 <= ax.figure.bbox.x1


def test_labels_of_close_numbers_of_workers_do_not_overlap() -> None:
    ax = plot.subsequence_lengths(1000, [1, 2, 7, 8, 57, 64])
    ax.figure.canvas.draw()
    for labels in (ax.get_xticklabels(), ax.texts):
        assert not any(a.get_window_extent().overlaps(b.get_window_extent()) for a, b in pairwise(labels))


def test_the_groups_of_both_quorums_are_labelled() -> None:
    quorums = CyclicQuorumSet(57)
    labels = {int(text.get_text()) for text in plot.quorum_circle(quorums, 0, 20).texts}
    assert labels == {*quorums.quorum(0), *quorums.quorum(20)}


def test_negative_numbers_are_refused() -> None:
    with pytest.raises(OptionError, match="`weights` must not be negative, got -2; give the weights themselves"):
        plot.attention_heatmap([[-1.0, -2.0]], 1, 2)
    with pytest.raises(OptionError, match="`n_tokens` must"):
        plot.tokens_held(CyclicQuorumSet(7), -70)


def test_a_limit_may_have_a_unit() -> None:
    ax = plot.memory_against_tokens({"scores": ([1e3, 1e4], [4e6, 4e8])}, limit="1 GiB")
    assert ax.lines[-1].get_ydata()[0] == 2**30


def test_a_heatmap_of_a_trained_tensor_of_bfloat16() -> None:
    weights = pytest.importorskip("torch").eye(3).bfloat16().requires_grad_()
    assert plot.attention_heatmap(weights, 30, 30).has_data()
