"""Where the executors of Python, Dask and MPI differ: how they tell their size, and how they report errors."""

import re
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from copy import copy
from pickle import PicklingError
from typing import Any

from cqs.errors import OptionError

__all__ = ["explained_pickling", "has_method", "n_workers_of", "result_of"]


_UNPICKLABLE = "(?i)(can't|cannot|could not) (pickle|get local object|get attribute)"


def result_of[Result](future: Future[Result], executor: Executor) -> Result:
    """Wait for a result. Dask keeps the error of a task, so a copy is raised: its traceback holds the inputs."""
    try:
        return future.result()
    except Exception as error:
        if _dask_client(executor) is None:
            raise
        traceback, error.__traceback__ = error.__traceback__, None
        raise _copied(error).with_traceback(traceback) from error.__cause__
    finally:
        del future  # which holds the error, whose traceback holds this frame


def _copied(error: Exception) -> Exception:
    """Return a copy of an error, or the error itself if its class cannot make it again from its `args`."""
    with suppress(Exception):
        if (other := copy(error)).args == error.args:
            return other
    return error


def _dask_client(executor: Executor) -> Any:
    """Return the `Client` of an executor of Dask, and None for other executors."""
    client = getattr(executor, "_client", None)
    return client if has_method(client, "nthreads") else None


def n_workers_of(executor: Executor) -> int:
    """Return how many tasks an executor runs at a time; 0 if it does not tell, or has no workers yet."""
    if (client := _dask_client(executor)) is not None:
        if getattr(client, "status", None) == "closed" or getattr(client, "asynchronous", False):
            got = "a closed one" if client.status == "closed" else "an asynchronous one"
            raise OptionError.of("engine", "be an open, blocking client of Dask", got, "give `Client(address)`")
        return int(sum(client.nthreads().values()))
    counts = (getattr(executor, name, None) for name in ("num_workers", "_max_workers"))  # MPI's, and those of Python
    return next((n for n in counts if isinstance(n, int) and n > 0), 0)


@contextmanager
def explained_pickling() -> Iterator[None]:
    """Turn the errors of executors that cannot send a function to their workers into one with a remedy."""
    try:
        yield
    except (PicklingError, AttributeError, TypeError) as error:
        reason = error.__cause__ if "Could not serialize" in str(error) else None  # Dask's error only names its graph
        if reason is None and not re.match(_UNPICKLABLE, str(error)):
            raise
        reason = reason or error
        rule = "be able to pickle what its workers are to run"
        remedy = "define the functions of a `score_mod` or `Predicate` with `def`, at the top of a module"
        remedy += " that the workers can import, and give them their values by `functools.partial`"
        if "not the same object" in str(reason):
            remedy = f"if it was defined again or reloaded, give the new one, and start a new pool; else {remedy}"
        raise OptionError.of("engine", rule, f"{type(reason).__name__}: {reason}", remedy) from error


def has_method(engine: object, method: str) -> bool:
    """Return whether an object, which is not a class, has a method of this name."""
    return not isinstance(engine, type) and callable(getattr(engine, method, None))
