"""The subset of Go templates supported by `--format`.

    {{.ID}}  {{.Spec.Name}}                     a field, by its path
    {{json .}}  {{index .Labels "zone"}}        a function call (see FUNCTIONS)
    {{.Name | upper | truncate 5}}              a pipeline: each value is the last argument of the next call
    {{range .Subnets}}{{.}} {{else}}none{{end}} a loop
    {{if .Internal}}closed{{else}}open{{end}}   a condition: true unless false, 0 or empty

Any other syntax, and any unknown field, is an error, so that a script with a wrong field name fails
immediately.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from swarmnet.cli.output.formatting import escape_if_terminal, to_json, to_text
from swarmnet.core.errors import InvalidArgument

_ACTION: Final = re.compile(r"(?:\s*\{\{-|\{\{)\s*(.*?)\s*(?:-\}\}\s*|\}\})", re.DOTALL)
_WORD: Final = re.compile(r'"(?:[^"\\]|\\.)*"|\||[^\s|"]+|"')
_PATH: Final = re.compile(r"\.(?:[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)?")


def _index(value: Any, *keys: Any) -> object:
    """Index into nested containers. As in Go, a missing map key gives an empty value."""
    for key in keys:
        value = value.get(key, "") if isinstance(value, Mapping) else value[key]
    return value


FUNCTIONS: Final[Mapping[str, Callable[..., object]]] = {
    "json": to_json,
    "upper": lambda value: to_text(value).upper(),
    "lower": lambda value: to_text(value).lower(),
    "title": lambda value: to_text(value).title(),
    "truncate": lambda length, value: to_text(value)[:length],
    "len": len,
    "index": _index,
    "join": lambda elements, between: between.join(map(to_text, elements)),
    "split": lambda value, between: value.split(between),
    "println": lambda *values: " ".join(map(to_text, values)) + "\n",
    "eq": lambda value, *others: value in others,
    "ne": lambda value, other: value != other,
    "not": lambda value: not _is_true(value),
}


@dataclass(frozen=True, slots=True)
class _Field:
    path: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Call:
    """A function call in a pipeline, or a bare operand if `function` is empty."""

    function: str
    operands: tuple[_Field | str | int, ...]


@dataclass(frozen=True, slots=True)
class _Block:
    keyword: str
    subject: _Pipeline
    body: tuple[_Part, ...]
    otherwise: tuple[_Part, ...]


_Pipeline: TypeAlias = tuple[_Call, ...]
_Part: TypeAlias = "str | _Pipeline | _Block"


@dataclass(frozen=True, slots=True)
class Template:
    """A parsed template. `render` raises InvalidArgument for an unknown field."""

    parts: tuple[_Part, ...]

    def render(self, data: object) -> str:
        return _render(self.parts, data)


def parse(text: str) -> Template:
    """Parse a template, expanding `\\t` and `\\n`. Raise InvalidArgument for unsupported syntax."""
    pieces = iter(_ACTION.split(text.replace("\\t", "\t").replace("\\n", "\n")))
    return Template(_parse_body(pieces, "")[0])


def _parse_body(pieces: Iterator[str], block: str) -> tuple[tuple[_Part, ...], str]:
    """Parse up to the block's `else` or `end`. Return the parts and the keyword that ended them."""
    parts: list[_Part] = []
    for literal in pieces:
        if "{{" in literal or "}}" in literal:
            raise _invalid_format("unbalanced {{ and }} in the template")
        parts.append(literal)
        action = next(pieces, None)
        if action is None:
            break
        words = _WORD.findall(action)
        if block and words in (["end"], ["else"]):
            return tuple(parts), words[0]
        parts.append(_parse_block(words, pieces) if words[:1] in (["range"], ["if"]) else _pipeline(words))
    if block:
        raise _invalid_format(f"the template has a {{{{{block}}}}} without its {{{{end}}}}")
    return tuple(parts), ""


def _parse_block(words: Sequence[str], pieces: Iterator[str]) -> _Block:
    keyword, *subject = words
    body, ended_by = _parse_body(pieces, keyword)
    otherwise: tuple[_Part, ...] = ()
    if ended_by == "else":
        otherwise, ended_by = _parse_body(pieces, keyword)
        if ended_by == "else":
            raise _invalid_format("a template block has a second {{else}}")
    return _Block(keyword, _pipeline(subject), body, otherwise)


def _pipeline(words: Sequence[str]) -> _Pipeline:
    calls, left = [], list(words)
    while "|" in left:
        end = left.index("|")
        calls.append(_call(left[:end]))
        left = left[end + 1 :]
    return (*calls, _call(left))


def _call(words: Sequence[str]) -> _Call:
    if words and words[0] in FUNCTIONS:
        return _Call(words[0], tuple(map(_operand, words[1:])))
    if len(words) != 1:
        raise _invalid_format(f"{' '.join(words) or 'an empty action'} is not understood in a template")
    return _Call("", (_operand(words[0]),))


def _operand(word: str) -> _Field | str | int:
    if word.startswith('"') and len(word) > 1:
        try:
            return str(json.loads(word))
        except ValueError:
            raise _invalid_format(f"{word} is not a valid quoted string") from None
    if word.isascii() and word.isdecimal():
        return int(word)
    if not _PATH.fullmatch(word):
        raise _invalid_format(f"{word} is not a field, such as .Name")
    return _Field(tuple(name for name in word.split(".") if name))


def _invalid_format(why: str) -> InvalidArgument:
    return InvalidArgument(
        f"invalid --format: {why}", hint="For example: --format '{{.ID}} {{.Name}}', or --format json."
    )


def _render(parts: Sequence[_Part], data: object) -> str:
    return "".join(_render_part(part, data) for part in parts)


def _render_part(part: _Part, data: object) -> str:
    if isinstance(part, str):
        return part
    if not isinstance(part, _Block):
        return escape_if_terminal(to_text(_evaluate(part, data)))
    subject = _evaluate(part.subject, data)
    if part.keyword == "if":
        return _render(part.body if _is_true(subject) else part.otherwise, data)
    if not isinstance(subject, list | tuple):
        raise _invalid_format("range needs a list to iterate over")
    return "".join(_render(part.body, element) for element in subject) or _render(part.otherwise, data)


def _evaluate(pipeline: _Pipeline, data: object) -> object:
    value: list[object] = []
    for call in pipeline:
        given = [_lookup(data, each.path) if isinstance(each, _Field) else each for each in call.operands]
        value = [_apply(call.function, given + value)]
    return value[0]


def _apply(function: str, arguments: list[Any]) -> object:
    if not function:
        if len(arguments) != 1:
            raise _invalid_format("only a function can follow a | in a template pipeline")
        return arguments[0]
    try:
        return FUNCTIONS[function](*arguments)
    except (TypeError, AttributeError, LookupError, ValueError) as error:
        raise _invalid_format(f"invalid call of {function}: {error}") from None


def _is_true(value: object) -> bool:
    """Report whether a condition holds. List rows contain only strings, so "false" also counts as false."""
    return bool(value) and value != "false"


def _lookup(data: object, path: tuple[str, ...]) -> object:
    for name in path:
        if not isinstance(data, Mapping) or name not in data:
            known = " ".join(f".{key}" for key in data) if isinstance(data, Mapping) else "none"
            raise InvalidArgument(
                f"invalid --format: unknown field .{name}", hint=f"Available fields: {known}"
            )
        data = data[name]
    return data
