"""Lazy loading of the code that Numba compiles, which also works where Numba is missing or broken."""

import errno
import logging
import os
import threading
import warnings
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from operator import call
from types import FunctionType, ModuleType

from cqs.backend.pool import map_in_threads
from cqs.eager_imports import keep_imports_eager
from cqs.locks import awaited_by_forks

__all__ = ["MODULES", "compile_all", "compiled", "missing", "numba_remedy", "unusable"]

_INSTALL = 'pip install "cqs-attention[numba]"'
_WRITABLE = "set NUMBA_CACHE_DIR to a folder that may be written to, like all folders in it"
_log = logging.getLogger("cqs")

_PACKAGES = {"float32": "cqs.kernels.compiled", "float64": "cqs.kernels.compiled_float64"}  # by the type of all sums
_PURPOSES = {"backward": "gradients in ", "maps": "attention maps in "}  # by module
_OF_ANY_DTYPE = "loops", "merging", "reading", "backward", "maps"
MODULES = {"float32": (*_OF_ANY_DTYPE, "narrowing"), "float64": _OF_ANY_DTYPE}  # all that `compiled` is asked for
_loading = awaited_by_forks()


def missing() -> str | None:
    """Return what is missing to run the compiled loops, with a remedy; None if nothing is.

    Does not import Numba.
    """
    if find_spec("numba") is None:
        return f"numba is not installed: {_INSTALL}"
    if os.environ.get("NUMBA_DISABLE_JIT", "0") not in ("", "0"):
        return "Numba's compiler is off (NUMBA_DISABLE_JIT)"
    return None


def numba_remedy() -> str | None:
    """Return the remedy if Numba is switched off, is broken or finds no folder for code. Compiles none of the loops."""
    if missing() is not None:
        return None if find_spec("numba") is None else "unset NUMBA_DISABLE_JIT"
    try:
        from numba import njit

        njit(cache=True)(_as_if_compiled(missing))
        njit("int64()")(lambda: 0)  # beside a NumPy that is too new, Numba may fail only when it compiles
    except Exception as error:
        return _remedy(str(error))
    return None


def _as_if_compiled(function: Callable[[], object]) -> Callable[[], object]:
    """Return a function that seems to be in the folder of the compiled code, which has its own folder in the cache."""
    path = os.path.join(os.path.dirname(os.path.dirname(__file__)), "compiled", "__init__.py")
    return FunctionType(function.__code__.replace(co_filename=path), globals())


def _remedy(error: str) -> str:
    """Return what to do about an error of Numba."""
    if "executable memory" in error:
        return "allow executable memory, which SELinux or systemd's MemoryDenyWriteExecute may forbid"
    if "no locator available" not in error:  # Numba's words for a cache that it cannot write to
        return f"{_INSTALL} -U"
    has_sources = __file__.endswith(".py") and os.path.isfile(__file__)
    return _WRITABLE if has_sources else "unpack or install cqs, so that its sources are files"


def unusable() -> str | None:
    """Return why the compiled loops cannot run, after trying to load them; None if they can."""
    lacking = missing()
    is_broken = lacking is None and compiled("loops", "float32") is None
    return "a Numba that does not work here" if is_broken else lacking


def compile_all(dtype: str) -> str | None:
    """Load all modules for sums of this dtype. Return why that is not possible, with a remedy; None if it is."""
    if (lacking := missing()) is not None:
        return lacking
    for name in MODULES[dtype]:
        if isinstance(error := _uninterrupted(partial(_tried, f"{_PACKAGES[dtype]}.{name}")), Exception):
            return f"Numba cannot be used ({error}): {_remedy(str(error))}"
    return None


@cache
def compiled(name: str, dtype: str) -> ModuleType | None:
    """Return a module of `cqs.kernels.compiled` for sums of this dtype, or None with a warning if Numba is broken.

    What a signal handler raises meanwhile, such as a time limit, is not taken for a failure of Numba.
    """
    module_or_error = _uninterrupted(partial(_tried, f"{_PACKAGES[dtype]}.{name}"))
    if isinstance(module_or_error, ModuleType):
        return module_or_error
    _warn(str(module_or_error))
    return None


def _tried(name: str) -> ModuleType | Exception:
    """Return a module, or why it cannot be loaded: Numba may not support this NumPy version, for example."""
    try:
        with _loading:
            return _loaded(name)
    except Exception as error:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            raise  # too many files are open now, which is no reason to do without Numba for good
        return error


def _loaded(name: str) -> ModuleType:
    """Import a module, and say so if Numba has to compile it."""
    keep_imports_eager()  # again, since the program may have set another mode or filter
    from numba.core.event import Event, Listener, install_listener

    package, _, module_name = name.rpartition(".")

    class Announcer(Listener):
        has_compiled = False

        def on_start(self, event: Event) -> None:
            self.has_compiled = True
            _announce("float64" if package == _PACKAGES["float64"] else "float32", _PURPOSES.get(module_name, ""))

        def on_end(self, event: Event) -> None:
            pass

    import_module("numpy.ma")  # else Numba does in the first call, where Ctrl-C could leave Python's import lock held
    announcer = Announcer()
    with install_listener("numba:compile", announcer):
        module = import_module(name)
        if announcer.has_compiled:  # compile what merges and rounds results, too, so that nobody has to wait twice
            import_module(f"{package}.merging")
            if package == _PACKAGES["float32"]:
                import_module(f"{package}.narrowing")
        return module


@cache  # once, not for each function
def _announce(dtype: str, purpose: str) -> None:
    target = f"for {purpose}{dtype} and this type of processor"
    _log.warning("Numba compiles cqs %s. This takes 20 to 70 seconds, and is cached.", target)


def _uninterrupted[Loaded](load: Callable[[], Loaded]) -> Loaded:
    """Load in a thread that Ctrl-C does not reach.

    An interrupt at the wrong moment would leave LLVM's lock taken, and other threads would deadlock. Here the first
    Ctrl-C takes effect when everything is loaded, and a second one immediately.
    """
    if threading.current_thread() is not threading.main_thread():
        return load()
    return map_in_threads(call, [load])[0]


@cache  # warn once, not for each module
def _warn(error: str) -> None:
    message = f"Numba cannot be used ({error}), so another kernel computes: {_remedy(error)}, or give another `kernel`"
    if (lacking := missing()) is not None:  # in this process; the plan was made where Numba works
        message = f"A plan for Numba is computed by another kernel, since {lacking}"
    warnings.warn(message, RuntimeWarning, stacklevel=3)
