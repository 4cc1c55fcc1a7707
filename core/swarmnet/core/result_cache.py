"""Memoization of a pure function, with one cached result per key.

A worker's reconciliation pass runs on the event loop and covers thousands of endpoints, of which few change.
"""

from collections.abc import Callable, Collection
from typing import Generic, ParamSpec, TypeVar

P = ParamSpec("P")
Result = TypeVar("Result")


class ResultCache(Generic[P, Result]):
    """Caches the last result of a pure function for each key. Arguments are compared by value, so they must
    not be iterators.
    """

    def __init__(self, function: Callable[P, Result]) -> None:
        self._function = function
        self._known: dict[str, tuple[object, object, Result]] = {}

    def of(self, key: str, *args: P.args, **kwargs: P.kwargs) -> Result:
        known = self._known.get(key)
        if known is not None and known[0] == args and known[1] == (kwargs or None):
            result = known[2]
        else:
            result = self._function(*args, **kwargs)
        # The newest arguments are the likeliest to match by identity.
        self._known[key] = args, kwargs or None, result
        return result

    def keep_only(self, keys: Collection[str]) -> None:
        """Drop all cached results except those of `keys`."""
        for gone in self._known.keys() - keys:
            del self._known[gone]
