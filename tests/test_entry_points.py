"""Attention, its gradients and its maps treat the same arguments alike."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import CQSError, OptionError, SourceError

X = np.random.default_rng(0).standard_normal((2, 30, 8), dtype=np.float32)
LSE = cqs.attention(X, X, X, softcap=2.0, scale=0.5, kernel="numpy", return_lse=True)[1]

CALLS: dict[str, Callable[..., Any]] = {
    "attention": lambda q=X, **options: cqs.attention(q, X, X, kernel="numpy", **options),
    "gradients": lambda q=X, lse=LSE, **options: cqs.attention_backward(X, q, X, X, X, lse, **options)[0],
    "map": lambda q=X, lse=LSE, **options: cqs.attention_map(q, X, lse, **options),
}
pytestmark = pytest.mark.parametrize("name", CALLS)


@pytest.mark.parametrize("option", ["scale", "softcap"])
def test_a_number_may_be_a_tensor_unless_it_needs_a_gradient(name: str, option: str) -> None:
    torch = pytest.importorskip("torch")
    lse = cqs.attention(X, X, X, return_lse=True, **{option: 0.5})[1]
    call = CALLS[name] if name == "attention" else partial(CALLS[name], lse=lse)
    due, trained = call(**{option: 0.5}), torch.nn.Parameter(torch.tensor(0.5))
    np.testing.assert_array_equal(call(**{option: torch.tensor(0.5)}), due)
    with torch.no_grad():
        np.testing.assert_array_equal(call(**{option: trained}), due)
    with pytest.raises(CQSError, match=f"`{option}` must"):
        call(**{option: trained})


@pytest.mark.parametrize("option", ["strategy", "workers", "memory", "is_causal", "scale", "softcap", "engine"])
def test_an_array_in_place_of_an_option_is_refused(name: str, option: str) -> None:
    with pytest.raises(CQSError, match=f"`{option}` must"):
        CALLS[name](**{option: X})


def test_a_dataset_of_a_closed_file_is_refused(name: str, tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        dataset = file.create_dataset("x", data=LSE)
    with pytest.raises(OptionError, match="must be in a file that is open"):
        CALLS[name](**{"q" if name == "attention" else "lse": dataset})


def test_an_error_without_a_message_is_named(name: str) -> None:
    class Remote:
        shape, dtype = X.shape, X.dtype

        def __getitem__(self, index: Any) -> Any:
            raise TimeoutError

    with pytest.raises(SourceError, match="`q` cannot be read: TimeoutError"):
        CALLS[name](q=Remote())
