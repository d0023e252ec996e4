"""cuDNN rounds the result of each part to 16 bits. What that does to exactness, on a fake CuPy and a fake cuDNN."""

from importlib import resources
from types import ModuleType

import numpy as np
from fake_cupy import cupy, fake_gpu  # noqa: F401
from ml_dtypes import bfloat16
from test_cudnn_kernel import cudnn  # noqa: F401

import cqs
from cqs.verify import verify_rows


def test_real_data_meets_the_rule(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    with np.load(str(resources.files("cqs") / "data/text_qkv_4096.npz")) as data:
        q, k, v = (data[name][:1].astype(bfloat16) for name in "qkv")
    out = cqs.attention(q, k, v, backend="cupy", kernel="cudnn", workers=31, is_causal=True)
    assert verify_rows(out, q, k, v, is_causal=True)


def test_means_of_parts_that_cancel_miss_only_the_third_rule(cupy: ModuleType, cudnn: ModuleType) -> None:  # noqa: F811
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 1000, 16))
    v[:, :500] += 5
    v[:, 500:] -= 5
    q, k, v = (x.astype(bfloat16) for x in (q / 50, k, v))
    found = verify_rows(cqs.attention(q, k, v, backend="cupy", kernel="cudnn", workers=2), q, k, v)
    assert (found.absolute.is_within, found.relative.is_within, found.rounding.is_within) == (True, True, False)
    assert verify_rows(cqs.attention(q, k, v, backend="cupy", kernel="gemm", workers=2), q, k, v)
