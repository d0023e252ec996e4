"""Outputs are renamed into place, but respect the protection and the group of what they replace."""

import os
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError

X = np.ones((1, 9, 4), np.float32)


@pytest.fixture(params=["out.npy", "out.zarr"])
def out(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    cqs.attention(X, X, X, out=tmp_path / request.param)
    return tmp_path / request.param


def test_a_write_protected_output_is_kept(out: Path) -> None:
    before, protected = out.stat(), patch("os.access", lambda path, mode: path != out)  # a mode would not stop root
    with protected, pytest.raises(OptionError, match="write-protected"):
        cqs.attention(X, X, 2 * X, out=out)
    assert os.path.samestat(before, out.stat())


@pytest.mark.skipif(os.name == "nt", reason="Windows has no such permissions")
def test_the_rights_of_a_group_do_not_pass_to_another(out: Path) -> None:
    own = out.stat().st_gid
    other = own + 1 if os.geteuid() == 0 else max({*os.getgroups()} - {own}, default=None)
    if other is None:
        pytest.skip("the user has only one group")
    os.chown(out, -1, other)
    out.chmod(0o774)
    cqs.attention(X, X, X, out=out)
    assert (out.stat().st_gid, out.stat().st_mode & 0o777) == (other, 0o774)
    with patch("os.chown", side_effect=PermissionError):
        cqs.attention(X, X, X, out=out)
    assert (out.stat().st_gid, out.stat().st_mode & 0o777) == (own, 0o744)
