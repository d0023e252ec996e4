"""The backward pass warns of a log-sum-exp that was computed with other options. Any other warning fails a test."""

from pathlib import Path
from typing import Any

import array_api_strict
import ml_dtypes
import numpy as np
import pytest
from test_key_offsets import rounded_otherwise, with_offset

import cqs
from cqs.errors import OptionError
from cqs.masks import Causal, Dense, Documents, KeyLengths, Sinks, SlidingWindow
from cqs.scores import ALiBi

Arrays = tuple[np.ndarray, np.ndarray, np.ndarray]
UNFIT = "`lse` does not fit these scores: .* such as `is_causal`"
INCOMPLETE = "`is_complete=True`, but the weights of a query sum to .* leave out `is_complete`"
CAUSAL = {"is_causal": True}
PADDING = np.arange(300)[None] >= 5


@pytest.mark.parametrize(
    ("forward", "backward"),
    [
        (CAUSAL, {}),
        ({"mask": SlidingWindow(3)}, {}),
        ({"mask": SlidingWindow(200)}, CAUSAL),
        ({"mask": Documents([100, 200]) & Causal()}, CAUSAL),
        ({"mask": Documents([6, 294]) & Causal()}, CAUSAL),  # only queries soon after the sixth lose much
        ({"mask": np.arange(300)[None] < 256}, {}),  # only the last block of keys is hidden
        ({"mask": KeyLengths(250) & Causal()}, {"mask": KeyLengths(250)}),
        ({"mask": Dense(PADDING) & Causal()}, {"mask": PADDING}),
        ({"mask": Documents([100, 200]) & Causal()}, {"mask": Documents([100, 200])}),
        ({"mask": SlidingWindow(20) | Sinks(4)}, {"mask": SlidingWindow(40) | Sinks(4)}),
        ({"mask": Causal(-100)}, {"mask": Causal(100)}),
        (CAUSAL | {"scale": 0.1}, CAUSAL),
        (CAUSAL | {"softcap": 1.0}, CAUSAL),
        (CAUSAL | {"bias": ALiBi.standard(4)}, CAUSAL),
    ],
)
def test_a_forgotten_option_gets_a_warning_at_the_line_of_the_call(
    qkv: Arrays, forward: dict[str, Any], backward: dict[str, Any]
) -> None:
    out, lse = cqs.attention(*qkv, return_lse=True, **forward)
    cqs.attention_backward(out, *qkv, out, lse, **forward)
    with pytest.warns(RuntimeWarning, match=UNFIT) as warned:
        cqs.attention_backward(out, *qkv, out, lse, **backward)
    assert [x.filename for x in warned] == [__file__]


def test_a_forgotten_window_gets_a_warning_for_real_activations(real_qkv: Arrays) -> None:
    q, k, v = (x[:1].astype(np.float32) for x in real_qkv)
    out, lse = cqs.attention(q, k, v, mask=SlidingWindow(2048), return_lse=True)
    with pytest.raises(RuntimeWarning, match=UNFIT):
        cqs.attention_backward(out, q, k, v, out, lse, is_causal=True)


@pytest.mark.parametrize("is_causal", [False, True])
@pytest.mark.parametrize(("n_queries", "n_keys"), [(1, 300), (3, 300), (6, 300), (300, 5), (257, 300), (300, 257)])
def test_the_options_of_the_forward_pass_get_no_warning(
    qkv: Arrays, n_queries: int, n_keys: int, is_causal: bool
) -> None:
    q, k, v = qkv[0][:, :n_queries], qkv[1][:, :n_keys], qkv[2][:, :n_keys]
    out, lse = cqs.attention(q, k, v, is_causal=is_causal, return_lse=True)
    cqs.attention_backward(out, q, k, v, out, lse, is_causal=is_causal)


def test_each_batch_entry_has_its_own_mask(qkv: Arrays) -> None:
    q, k, v = (np.stack([x, x]) for x in qkv)
    out, lse = cqs.attention(q, k, v, mask=KeyLengths([100, 300]), return_lse=True)
    cqs.attention_backward(out, q, k, v, out, lse, mask=KeyLengths([100, 300]))
    with pytest.warns(RuntimeWarning, match=UNFIT):
        cqs.attention_backward(out, q, k, v, out, lse, mask=KeyLengths([300, 100]))


def test_the_line_is_the_callers_where_pytorch_wraps_the_call(qkv: Arrays) -> None:
    pytest.importorskip("torch._dynamo")
    out, lse = cqs.attention(*qkv, is_causal=True, return_lse=True)
    with pytest.warns(RuntimeWarning, match=UNFIT) as of_gradients:
        cqs.attention_backward(out, *qkv, out, lse)
    with pytest.warns(RuntimeWarning, match=UNFIT) as of_map:
        cqs.attention_map(*qkv[:2], lse)
    assert [x.filename for x in (*of_gradients, *of_map)] == [__file__] * 2


def test_files_get_the_warning_before_any_task_runs(qkv: Arrays, tmp_path: Path) -> None:
    out, lse = cqs.attention(*qkv, is_causal=True, return_lse=True)
    events: list[object] = []
    with pytest.raises(RuntimeWarning, match=UNFIT):
        cqs.attention_backward(out, *(tmp_path / f"{x}.npy" for x in "qkv"), out, lse, on_event=events.append)
    assert not events


def test_real_activations_in_tensors_get_the_warning(real_qkv: Arrays) -> None:
    torch = pytest.importorskip("torch")
    q, k, v = (torch.tensor(x[None, :, :100]) for x in real_qkv)
    out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    with pytest.warns(RuntimeWarning, match=UNFIT):
        cqs.attention_backward(out, q, k, v, out, lse)


@pytest.mark.parametrize("n_keys", [0, 1, 10, 300])
def test_sinks_and_keys_of_other_calls_get_no_warning(qkv: Arrays, n_keys: int) -> None:
    q, k, v = qkv
    out, lse = cqs.attention(q, k, v, sink_logits=np.float32([3, 0, -3, 9]), return_lse=True)
    cqs.attention_backward(out, q, k[:, :n_keys], v[:, :n_keys], out, lse)


@pytest.mark.parametrize("scale", [-30.0, 0.25, 3.0, 300.0])
def test_a_forward_pass_that_rounds_to_bfloat16_gets_no_warning(qkv: Arrays, scale: float) -> None:
    def rounded(x: np.ndarray) -> np.ndarray:
        return x.astype(ml_dtypes.bfloat16).astype(np.float32)

    q, k, v = (x[:1, :16] for x in qkv)
    lse = np.logaddexp.reduce(rounded(rounded(scale * q) @ rounded(k).mT), axis=-1)
    cqs.attention_backward(v, q, k, v, v, lse, scale=scale)


def test_padding_gets_a_warning_only_if_the_loss_depends_on_it(qkv: Arrays) -> None:
    out, lse = cqs.attention(*qkv, mask=KeyLengths(200) & Causal(), return_lse=True)
    dout = np.where(np.arange(300)[:, None] < 200, out, 0)
    cqs.attention_backward(dout, *qkv, out, lse, is_causal=True)
    with pytest.warns(RuntimeWarning, match=UNFIT):
        cqs.attention_backward(dout, *qkv, out, lse, dlse=np.ones_like(lse), is_causal=True)


@pytest.mark.parametrize(("array", "token"), [(0, 0), (1, 200)], ids=["query", "key"])
def test_nan_in_one_token_does_not_hide_the_others(qkv: Arrays, array: int, token: int) -> None:
    qkv[array][0, token, 0] = np.nan
    out, lse = cqs.attention(*qkv, is_causal=True, return_lse=True)
    cqs.attention_backward(out, *qkv, out, lse, is_causal=True)
    with pytest.warns(RuntimeWarning, match=UNFIT):
        cqs.attention_backward(out, *qkv, out, lse)


@pytest.mark.parametrize("library", [np, array_api_strict])
def test_a_shard_of_keys_is_not_complete(library: Any) -> None:
    dout, q, k, v = with_offset()
    given = [library.asarray(x) for x in (dout, q, k[..., :150, :], v[..., :150, :], *rounded_otherwise(q, k, v))]
    with pytest.warns(RuntimeWarning, match=INCOMPLETE) as warned:
        cqs.attention_backward(*given, kernel="blockwise", is_complete=True)
    assert [x.filename for x in warned] == [__file__]
    cqs.attention_backward(*given, kernel="blockwise", is_complete=True, check_weights=False)
    cqs.attention_backward(*given, kernel="blockwise")


def test_rounding_of_huge_scores_is_not_taken_for_other_keys() -> None:
    arrays = with_offset(of_queries=30_000)
    cqs.attention_backward(*arrays, *rounded_otherwise(*arrays[1:]), kernel="blockwise", is_complete=True)


def test_the_check_can_be_left_out(qkv: Arrays) -> None:
    out, lse = cqs.attention(*qkv, is_causal=True, return_lse=True)
    cqs.attention_backward(out, *qkv, out, lse, check_weights=False)
    with pytest.raises(OptionError, match="`check_weights` must be True or False"):
        cqs.attention_backward(out, *qkv, out, lse, check_weights="no")


def test_training_gets_no_warning_if_saved_tensors_are_compressed(qkv: Arrays) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    q, k, v = (torch.tensor(x, requires_grad=True) for x in qkv)
    with torch.autograd.graph.saved_tensors_hooks(torch.round, lambda x: x):
        out = attention(q, k, v, is_causal=True)
    out.sum().backward()
