"""`--filter KEY=VALUE`: every key must match, with any one of its values, and so must every label."""

from collections.abc import Callable, Iterable, Mapping
from typing import Generic, TypeAlias, TypeVar

from swarmnet.core.errors import InvalidArgument

T = TypeVar("T")
Matcher: TypeAlias = Callable[[T, str], bool]


class Filter(Generic[T]):
    """A predicate built from --filter values. Raises InvalidArgument for a key that is not in `matchers`."""

    def __init__(self, texts: Iterable[str], matchers: Mapping[str, Matcher[T]]) -> None:
        self._matchers = matchers
        self._wanted: dict[str, list[str]] = {}
        for text in texts:
            key, equals, value = text.partition("=")
            if not equals or key not in matchers:
                raise InvalidArgument(
                    f"invalid filter {text!r}",
                    hint=f"Write --filter KEY=VALUE, where KEY is one of: {', '.join(matchers)}.",
                )
            self._wanted.setdefault(key, []).append(value)

    def __call__(self, obj: T) -> bool:
        return all(
            (all if key.endswith("label") else any)(self._matchers[key](obj, value) for value in values)
            for key, values in self._wanted.items()
        )


def has_label(labels: Mapping[str, str], wanted: str) -> bool:
    """Report whether the labels match `wanted`, which is `key` or `key=value`."""
    key, equals, value = wanted.partition("=")
    return key in labels and (not equals or labels[key] == value)
