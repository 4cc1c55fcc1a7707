"""An option that a service has many values of: `create --env A=1`, `update --env-add A=1 --env-rm B`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from swarmnet.api.v1 import types_pb2 as types


class Collection(NamedTuple):
    """`--NAME-rm` names an element by its key, or as `is_named` says. An added one replaces that of the same
    `place`, or else of the same key. Or `change` does it all."""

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
        """Changes the spec. Returns what was to be removed and was not there."""
        if not added and not removed:
            return ()
        if self.change is not None:
            self.change(spec, added, removed)
            return ()
        *outer, last = self.path.split(".")
        message: Any = getattr(spec, outer[0]) if outer else spec
        before, new = list(getattr(message, last)), self.parse(added)
        kept = [each for each in before if not any(self._is(each, text) for text in removed)]
        message.ClearField(last)
        getattr(message, last).extend(self._with(kept, new))
        return [text for text in removed if not any(self._is(each, text) for each in before)]

    def _is(self, element: Any, text: str) -> bool:
        return self.is_named(element, text) if self.is_named is not None else self.key(element) == text

    def _with(self, kept: Sequence[Any], new: Sequence[Any]) -> list[Any]:
        """An element that replaces another takes its turn: a spec in another order would replace tasks."""
        place = self.place or self.key
        by_place = {place(each): each for each in new}
        before = set(map(place, kept))
        merged: list[Any] = []
        for each in kept:
            if (now := by_place.get(place(each), each)) not in merged:
                merged.append(now)
        return [*merged, *(each for each in new if place(each) not in before)]
