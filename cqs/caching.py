"""Caches: of results, of a property, and of lists with a limited total size."""

from collections.abc import Callable, Hashable
from functools import lru_cache, wraps
from typing import Any, Self, overload

__all__ = ["BoundedCache", "cached", "lazy_property"]


def cached[**P, Value](most: int) -> Callable[[Callable[P, Value]], Callable[P, Value]]:
    """Return a decorator that caches the last results of a function that checks its arguments itself.

    With `functools.lru_cache`, 7.0 would be accepted once the result for 7 is known, and a list would be refused
    because it has no hash.
    """

    def decorate(function: Callable[P, Value]) -> Callable[P, Value]:
        cached_function = lru_cache(most, typed=True)(function)

        @wraps(function)
        def call(*args: P.args, **options: P.kwargs) -> Value:
            try:
                hash((*args, *options.values()))
            except TypeError:
                return function(*args, **options)
            return cached_function(*args, **options)  # type: ignore[arg-type]  # they have hashes

        return call

    return decorate


class lazy_property[Value]:  # noqa: N801  # a decorator
    """A property that is computed on first access, and then stored in the `__dict__` of the object.

    Threads that access it at the same time may each compute the value. Unlike with `functools.cached_property`, all get
    the same object, so it may be a lock or a cache.
    """

    def __init__(self, function: Callable[[Any], Value]) -> None:
        self._function = function
        self.__doc__ = function.__doc__

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...

    @overload
    def __get__(self, instance: object, owner: type) -> Value: ...

    def __get__(self, instance: object | None, owner: type) -> Self | Value:
        if instance is None:
            return self
        value: Value = instance.__dict__.setdefault(self._name, self._function(instance))
        return value


class BoundedCache[Value]:
    """A cache of lists that stores at most `most` items in all, where each list counts as one more item."""

    def __init__(self, most: int) -> None:
        self._room = most
        self._lists: dict[Hashable, list[Value]] = {}

    def get(self, key: Hashable, make: Callable[[], list[Value]]) -> list[Value]:
        """Return the cached list for the key, or create it."""
        items = self._lists.get(key)
        if items is None:
            items = make()
            if len(items) < self._room:
                self._room -= len(items) + 1
                self._lists[key] = items
        return items
