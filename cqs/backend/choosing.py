"""Choosing the devices of a call, from its `backend` and `devices` and from the library of its inputs."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from cqs.backend.arrays import is_cupy, is_numpy, namespace_of
from cqs.backend.cuda import CudaDevice, cuda_number
from cqs.backend.device import Device
from cqs.errors import BackendError, OptionError
from cqs.types import Array, Namespace

__all__ = ["BACKENDS", "chosen_devices", "numbered", "where_computed"]

_FITS: dict[str, Callable[[Namespace], bool]] = {"numpy": is_numpy, "cupy": is_cupy}
BACKENDS = tuple(_FITS)


def chosen_devices(backend: str | None, devices: Sequence[int | Device] | None, xp: Namespace) -> tuple[Device, ...]:
    """Return the devices that inputs are copied to. The tuple is empty if tasks run where the inputs are.

    Parameters
    ----------
    backend : {None, "numpy", "cupy"}
        Requested backend, see `cqs.attention`.
    devices : sequence of int or Device, or None
        Requested devices, see `cqs.attention`.
    xp : namespace
        Namespace of the inputs. For inputs on disk this is NumPy.

    Raises
    ------
    BackendError, OptionError
        If a backend or device does not exist, or does not fit the inputs.
    """
    if backend not in (None, *BACKENDS):
        rule = f"be one of {', '.join(BACKENDS)}"
        raise BackendError.of("backend", rule, repr(backend), "leave it out to compute where the inputs are")
    library = xp.__name__.removeprefix("array_api_compat.")
    if backend == "numpy" and not is_numpy(xp):
        remedy = "leave `backend` out, or give NumPy arrays or files"
        raise BackendError.of("backend", f"fit the inputs, arrays of {library}", "'numpy'", remedy)
    if backend == "cupy" and not (is_numpy(xp) or is_cupy(xp)):
        remedy = "give NumPy or CuPy arrays, files, or torch tensors on a CUDA device"
        raise BackendError.of("backend", f"fit the inputs, arrays of {library}", "'cupy'", remedy)
    if devices is None:
        return (CudaDevice(0),) if backend == "cupy" and is_numpy(xp) else ()
    return _devices(backend, devices, xp)


@contextmanager
def where_computed(backend: str | None, devices: Sequence[int | Device] | None, like: Array) -> Iterator[Array]:
    """Yield an array on the first GPU that inputs such as `like` are copied to, which is made current; else `like`."""
    first = next(iter(chosen_devices(backend, devices, namespace_of(q=like))), None)
    if not isinstance(first, CudaDevice):
        yield like
        return
    with first.opened():
        yield first.xp.empty(0)


def numbered(names: Iterable[str]) -> tuple[str, ...]:
    """Append numbers to device names that occur more than once, to distinguish them in plans and traces.

    >>> numbered(["numpy", "cuda:0", "numpy"])
    ('numpy 0', 'cuda:0', 'numpy 1')
    """
    listed, counts = tuple(names), Counter[str]()
    distinct = []
    for name in listed:
        distinct.append(f"{name} {counts[name]}" if listed.count(name) > 1 else name)
        counts[name] += 1
    return tuple(distinct)


def _devices(backend: str | None, devices: Any, xp: Namespace) -> tuple[Device, ...]:
    if not is_numpy(xp):
        remedy = "leave `devices` out, or give NumPy arrays or files, which are copied to them"
        raise OptionError.of("devices", "be left out for arrays that are on a device", repr(devices), remedy)
    if not isinstance(devices, Sequence) or isinstance(devices, str) or not devices:
        remedy = "as in devices=[0, 1]"
        raise OptionError.of("devices", "be a list of numbers of devices", repr(devices), remedy)
    classes = [device for device in devices if isinstance(device, type)]
    if classes:
        remedy = f"as in devices=[{classes[0].__name__}()]"
        raise OptionError.of("devices", "be numbers or devices, not classes of them", repr(devices), remedy)
    if backend != "cupy" and not all(isinstance(device, Device) for device in devices):
        raise OptionError.of("devices", "come with backend='cupy'", repr(devices), "add it, or leave `devices` out")
    named = [device if isinstance(device, Device) else cuda_number(device) for device in devices]
    places = [device.index if isinstance(device, CudaDevice) else device for device in named]
    if any(place in places[:i] for i, place in enumerate(places)):
        raise OptionError.of("devices", "name each device once", repr(devices), "leave out the duplicate")
    chosen = tuple(CudaDevice(device) if isinstance(device, int) else device for device in named)
    if len({device.xp.__name__ for device in chosen}) > 1:
        rule = "all belong to one array library, since they run one kernel"
        raise OptionError.of("devices", rule, " and ".join(device.name for device in chosen), "leave out the others")
    for device in chosen:
        if backend is not None and not _FITS[backend](device.xp):
            remedy = "leave `backend` out: `devices` determine it"
            raise BackendError.of("backend", f"fit the devices, of which one is {device.name}", repr(backend), remedy)
    return chosen
