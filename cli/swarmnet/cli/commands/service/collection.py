"""Repeatable service options: `create --env A=1`, `update --env-add A=1 --env-rm B`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from swarmnet.api.v1 import types_pb2 as types


class Collection(NamedTuple):
    """A repeatable option that edits a list in the service spec.

    `--NAME-rm` removes the elements that match by `is_named`, or else by `key`. An added element replaces the
    one with the same `place`, or else the same `key`. If `change` is set, it does the whole edit.
    """

    name: str
    path: str
    metavar: str
    help: str
    parse: Callable[[Sequence[str]], Sequence[Any]]
    key: Callable[[Any], str] = str
    short: str = ""
    change: Callable[[types.ServiceSpec, Sequence[str], Sequence[str]], None] | None = None
    is_named: Callable[[Any, str], bool] | None = None
    place: Callable[[Any], str] | None = None

    def apply(self, spec: types.ServiceSpec, added: Sequence[str], removed: Sequence[str]) -> Iterable[str]:
        """Add and remove elements in the spec. Return the removals that matched nothing."""
        if not added and not removed:
            return ()
        if self.change is not None:
            self.change(spec, added, removed)
            return ()
        *outer, last = self.path.split(".")
        message: Any = getattr(spec, outer[0]) if outer else spec
        before, new = list(getattr(message, last)), self.parse(added)
        kept = [each for each in before if not any(self._matches(each, text) for text in removed)]
        message.ClearField(last)
        getattr(message, last).extend(self._merge(kept, new))
        return [text for text in removed if not any(self._matches(each, text) for each in before)]

    def _matches(self, element: Any, text: str) -> bool:
        return self.is_named(element, text) if self.is_named is not None else self.key(element) == text

    def _merge(self, kept: Sequence[Any], new: Sequence[Any]) -> list[Any]:
        """Merge in new elements. Replacements keep their position, because reordering restarts tasks."""
        place = self.place or self.key
        by_place = {place(each): each for each in new}
        before = set(map(place, kept))
        merged: list[Any] = []
        for each in kept:
            if (now := by_place.get(place(each), each)) not in merged:
                merged.append(now)
        return [*merged, *(each for each in new if place(each) not in before)]
