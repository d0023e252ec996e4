"""Arrays of libraries that the tests do not install, imitated in the one respect that once gave wrong results."""

from dataclasses import dataclass
from types import ModuleType, SimpleNamespace
from typing import Any

import array_api_strict
import numpy as np
import pytest

import cqs
from cqs.backend.views import may_overlap, overlaps_itself
from cqs.errors import BackendError, DTypeError, OptionError, SourceError
from cqs.host_arrays import by_dlpack
from cqs.testing import assert_exact

N = 20
Q, K, V = np.random.default_rng(0).standard_normal((3, 2, N, 4), dtype=np.float32)


class Wrapper:
    """An object with a shape, a dtype and slices."""

    def __init__(self, array: Any) -> None:
        self.array, self.shape, self.dtype = array, array.shape, array.dtype

    def __getitem__(self, index: Any) -> Any:
        return self.array[index].copy()

    def __setitem__(self, index: Any, value: Any) -> None:
        self.array[index] = value


class Copying(Wrapper):
    """An array of a library with the array API whose slices are copies, as those of ndonnx and Blosc2 are."""

    device = "cpu"

    def __array_namespace__(self, api_version: str | None = None) -> ModuleType:
        return COPYING


COPYING = ModuleType("copying")
vars(COPYING).update(float32=np.float32, zeros=lambda shape, dtype: Copying(np.zeros(shape, dtype)))


@pytest.mark.parametrize("workers", [None, 7])
def test_arrays_whose_slices_are_copies_are_read_and_written_like_those_on_disk(workers: int | None) -> None:
    out = Copying(np.zeros_like(Q))
    assert cqs.attention(Copying(Q), Copying(K), Copying(V), workers=workers, out=out) is out
    assert_exact(out.array, Q, K, V)


def test_a_worker_does_not_compute_on_arrays_whose_slices_are_copies() -> None:
    with pytest.raises(BackendError, match=r"writable views.*open_inputs"):
        cqs.ArraySource(Copying(Q), Copying(K), Copying(V))


@pytest.mark.parametrize("name", ["v", "out"])
def test_a_dtype_that_numpy_does_not_know_is_refused(name: str) -> None:
    """As that of TensorStore or MLX."""
    foreign = Wrapper(np.zeros_like(V))
    foreign.dtype = object()
    with pytest.raises(DTypeError, match=f"`{name}` must have a dtype of NumPy"):
        cqs.attention(**{"q": Q, "k": K, "v": V, name: foreign})


class Masked(np.ndarray):
    """As in Astropy, it is not derived from `np.ma.MaskedArray`."""

    mask = True

    def filled(self, value: float) -> Any:
        return np.full(self.shape, value)


class InKilometres(np.ndarray):
    """As the `Quantity` of Astropy."""

    unit = "km"


class Quantity(Wrapper):
    """As that of pint."""

    units = "km"

    def m_as(self, unit: str) -> Any:
        return self.array


ARRAYS = {"q": Q, "k": K, "v": V, "out": np.zeros_like(Q), "bias": np.zeros((N, N), np.float32)}


@pytest.mark.parametrize("name", [*ARRAYS, "mask"])
def test_a_mask_of_a_subclass_is_not_dropped(name: str) -> None:
    arrays = ARRAYS | {"mask": np.ones((N, N), bool)}
    with pytest.raises(BackendError, match=f"`{name}` must be an array without a mask of its own, got Masked"):
        cqs.attention(**arrays | {name: arrays[name].view(Masked)})


@pytest.mark.parametrize("name", ARRAYS)
def test_a_unit_of_a_subclass_is_not_dropped(name: str) -> None:
    with pytest.raises(BackendError, match=f"`{name}` must have no unit, got .* in 'km'"):
        cqs.attention(**ARRAYS | {name: ARRAYS[name].view(InKilometres)})


@pytest.mark.parametrize("name", ["v", "out"])
def test_a_unit_of_a_wrapper_is_not_dropped(name: str) -> None:
    with pytest.raises(BackendError, match=f"`{name}` must have no unit, got a Quantity in 'km'"):
        cqs.attention(**ARRAYS | {name: Quantity(ARRAYS[name])})


@pytest.mark.parametrize("attributes", [{"mask": None}, {"unit": lambda self: self}, {"unit": ""}, {"units": None}])
def test_subclasses_without_a_mask_or_a_unit_are_accepted(attributes: dict[str, Any]) -> None:
    assert_exact(cqs.attention(Q, K, V.view(type("Plain", (np.ndarray,), attributes))), Q, K, V)


@pytest.mark.parametrize("module", ["keras.src.backend", "tensorflow.python.framework.ops"])
@pytest.mark.parametrize("name", [*ARRAYS, "scale"])
def test_variables_of_keras_are_not_taken_for_arrays_on_disk(name: str, module: str) -> None:
    variable = type("Variable", (Wrapper,), {"__module__": module})(ARRAYS.get(name, np.float32(1)))
    with pytest.raises(BackendError, match=f"`{name}` must not belong to TensorFlow or Keras"):
        cqs.attention(**ARRAYS | {name: variable})


def test_a_dense_view_of_anndata_is_not_taken_for_sparse() -> None:
    lists = np.arange(N)[:, None].view(type("ArrayView", (np.ndarray,), {"toarray": np.ndarray.copy}))
    np.testing.assert_allclose(cqs.attention(Q, K, V, mask=cqs.masks.KeyLists(lists)), V, rtol=1e-6)


def test_missing_values_inside_a_lazy_array_are_not_read_as_numbers() -> None:
    """As Dask has them if it reads netCDF."""
    dask = pytest.importorskip("dask.array")
    assert_exact(cqs.attention(Q, K, dask.from_array(np.ma.masked_greater(V, 99), chunks=10)), Q, K, V)
    with pytest.raises(SourceError, match="`v` has missing values"):
        cqs.attention(Q, K, dask.from_array(np.ma.masked_greater(V, 1), chunks=10))


def test_masks_that_are_made_of_arrays_drop_no_mask_of_those() -> None:
    dask = pytest.importorskip("dask.array")
    with pytest.raises(BackendError, match="`mask` must be an array without a mask of its own"):
        cqs.attention(Q, K, V, mask=dask.from_array(np.ma.array(np.ones((N, N), bool), mask=np.eye(N))))
    with pytest.raises(OptionError, match="`indices` must be a plain array"):
        cqs.masks.KeyLists([np.arange(3).view(Masked)] * N)


def test_a_unit_of_slices_is_not_dropped() -> None:
    with pytest.raises(BackendError, match="`v` must have no unit"):
        cqs.attention(Q, K, Wrapper(V.view(InKilometres)))


def test_units_that_only_describe_the_numbers_are_accepted() -> None:
    xarray = pytest.importorskip("xarray")
    assert_exact(cqs.attention(Q, K, xarray.DataArray(V, attrs={"units": "km"})), Q, K, V)


@dataclass
class OnDevice:
    """An array that NumPy can read only if it asks for a copy on the CPU, as that of dpnp."""

    array: Any

    def __dlpack__(self, *, dl_device: Any = None, **options: Any) -> Any:
        if dl_device is None:
            raise RuntimeError("Unsupported device in DLTensor.")
        return self.array.__dlpack__(**options)


def test_numbers_on_a_device_are_copied_to_the_host() -> None:
    assert np.array_equal(by_dlpack(OnDevice(Q)), Q)
    assert cqs.masks.Documents(OnDevice(np.array([5, 15]))) == cqs.masks.Documents([5, 15])


def test_numbers_in_host_memory_are_not_copied() -> None:
    assert np.shares_memory(by_dlpack(array_api_strict.asarray(Q)), Q)


def of_sycl(offset: int, shape: tuple[int, ...], strides: tuple[int, ...] | None = None) -> Any:
    described = {"data": (1 << 20, False), "offset": offset, "shape": shape, "strides": strides, "typestr": "|f4"}
    return SimpleNamespace(__sycl_usm_array_interface__=described)


def test_views_of_sycl_memory_are_compared_by_their_addresses() -> None:
    assert may_overlap(of_sycl(0, (2, 4)), of_sycl(7, (2, 4)))
    assert not may_overlap(of_sycl(0, (2, 4)), of_sycl(8, (2, 4)))
    assert not may_overlap(of_sycl(0, (4,), (2,)), of_sycl(1, (4,), (2,)))
    assert not overlaps_itself(of_sycl(0, (2, 4), (4, 1)))
    assert overlaps_itself(of_sycl(0, (2, 4), (3, 1)))
