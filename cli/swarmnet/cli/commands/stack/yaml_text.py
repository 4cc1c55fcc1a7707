"""YAML by the rules of docker's client, within limits on nesting and aliases.

Values are built from libyaml's events. PyYAML's own loaders recurse without a limit, expand merge keys before
they can be counted, and read `on` and `22:22` by YAML 1.1.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import yaml

from swarmnet.core.docker.compose.context import MAX_DEPTH, MAX_KEY_CHARACTERS, Budget
from swarmnet.core.docker.compose.numerals import Numeral, read_numeral
from swarmnet.core.errors import InvalidArgument

_WORDS: Final = {
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
}
_STANDARD: Final = "tag:yaml.org,2002:"
_TAGS: Final = {
    f"{_STANDARD}{name}": kind
    for name, kind in (("str", str), ("int", Numeral), ("float", Numeral), ("bool", bool),
                       ("null", type(None)), ("map", dict), ("seq", list), ("merge", str))
}  # fmt: skip


def parse_yaml(text: str, file: str) -> Any:
    """Return the one document in a YAML file. Raise InvalidArgument if it is invalid or exceeds a limit."""
    try:
        events = yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        return _Builder(events, file).read_document()
    except yaml.MarkedYAMLError as error:  # its own text may quote a line with a secret
        mark = error.problem_mark
        raise InvalidArgument(
            f"{file} is not valid YAML: line {mark.line + 1}, column {mark.column + 1}: {error.problem}",
            hint="Check the quotes and the indentation, which must not have tabs. "
            "Quote a text that starts with *, [ or @.",
        ) from None
    except yaml.reader.ReaderError as error:
        raise InvalidArgument(f"{file} is not valid YAML: offset {error.position}: {error.reason}") from None
    except UnicodeDecodeError:
        raise InvalidArgument(
            f"{file} is not valid YAML: a tag has an invalid % escape", hint="Quote text that starts with !."
        ) from None


def format_yaml(document: object) -> str:
    """Return YAML text from which `parse_yaml` reads the same strings."""

    class Dumper(yaml.SafeDumper):  # type: ignore[misc]
        def represent_text(self, text: str) -> Any:
            style = "'" if isinstance(read_numeral(text), Numeral) else None
            return self.represent_scalar(f"{_STANDARD}str", text, style)

    Dumper.add_representer(str, Dumper.represent_text)
    return str(yaml.dump(document, Dumper=Dumper, sort_keys=True, allow_unicode=True))


class _Anchor(NamedTuple):
    """An anchored value, with what each alias of it adds to the document."""

    value: Any
    values: int
    characters: int
    height: int


class _Builder:
    def __init__(self, events: Iterator[Any], file: str) -> None:
        self._events = events
        self._file = file
        self._anchors: dict[str, _Anchor] = {}
        self._budget = Budget()
        self._deepest = 0
        """The greatest depth reached within the value that is being read."""

    def read_document(self) -> Any:
        document = None
        for event in self._events:
            if isinstance(event, yaml.NodeEvent) and (value := self._read_value(event, 0)) is not None:
                if document is not None:
                    raise self._error(event, "a second YAML document", "Pass each as a file of its own.")
                document = value
        return document

    def _read_value(self, event: Any, depth: int) -> Any:
        if isinstance(event, yaml.AliasEvent):
            if (anchor := self._anchors.get(event.anchor)) is None:
                raise self._error(event, "an alias of an undefined anchor", "Quote text that starts with *.")
            self._charge(event, anchor.values, anchor.characters, depth + anchor.height)
            return anchor.value
        budget = self._budget
        values, characters, outer, self._deepest = budget.values, budget.characters, self._deepest, 0
        self._charge(event, 1, len(getattr(event, "value", "")), depth)
        value = self._read_content(event, depth)
        if event.tag not in (None, "!") and not isinstance(value, _TAGS.get(event.tag, ())):
            raise self._error(event, "an unsupported tag", "Remove it, or quote text that starts with !.")
        if event.anchor:
            self._anchors[event.anchor] = _Anchor(
                value, budget.values - values, budget.characters - characters, self._deepest - depth
            )
        self._deepest = max(self._deepest, outer)
        return value

    def _read_content(self, event: Any, depth: int) -> Any:
        if isinstance(event, yaml.MappingStartEvent):
            return self._read_map(depth + 1)
        if isinstance(event, yaml.SequenceStartEvent):
            return [self._read_value(each, depth + 1) for each in self._children()]
        if _TAGS.get(event.tag, str if event.style else None) is str:
            return event.value
        return _WORDS[event.value] if event.value in _WORDS else read_numeral(event.value)

    def _read_map(self, depth: int) -> dict[str, Any]:
        own: dict[str, Any] = {}
        inherited: dict[str, Any] = {}
        for event in self._children():
            key, value = self._read_key(event, depth), self._read_value(next(self._events), depth)
            if key in own or (key == "<<" and inherited):
                raise self._error(event, f"duplicate key {key}", "Give each key once.")
            if key != "<<" or getattr(event, "style", None):
                own[key] = value
                continue
            for each in reversed(value) if isinstance(value, list) else [value]:
                if not isinstance(each, dict):
                    raise self._error(event, "<< needs a map or a list of maps")
                inherited |= each
        return inherited | own

    def _read_key(self, event: Any, depth: int) -> str:
        value = self._read_value(event, depth)
        key = event.value if isinstance(event, yaml.ScalarEvent) else value
        if not isinstance(key, str) or len(key) > MAX_KEY_CHARACTERS:
            problem = f"a key must be a string of at most {MAX_KEY_CHARACTERS} characters"
            raise self._error(event, problem, "Quote text that starts with { or [.")
        return str(key)

    def _children(self) -> Iterator[Any]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _charge(self, event: Any, values: int, characters: int, depth: int) -> None:
        self._budget.charge(self._where(event), values, characters)
        self._deepest = max(self._deepest, depth)
        if depth > MAX_DEPTH:
            raise self._error(event, f"more than {MAX_DEPTH} levels of nesting")

    def _where(self, event: Any) -> str:
        return f"line {event.start_mark.line + 1} of {self._file}"

    def _error(self, event: Any, problem: str, hint: str = "") -> InvalidArgument:
        return InvalidArgument(f"{self._where(event)}: {problem}", hint=hint)
