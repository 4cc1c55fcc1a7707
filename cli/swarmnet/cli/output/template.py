"""The Go templates of `--format`, as described in docs/formatting.md.

An unknown field is an error, so that a script with a wrong field name fails immediately.
"""

import json
import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from swarmnet.cli.output.formatting import LabelsText, escape_if_terminal, to_text
from swarmnet.cli.output.template_functions import FUNCTIONS, is_true
from swarmnet.core.errors import InvalidArgument

_STRING: Final = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
_ACTION: Final = re.compile(
    r"(?:\s*\{\{-|\{\{)\s*(/\*.*?\*/|(?>" + _STRING + r"|.)*?)\s*(?:-\}\}\s*|\}\})", re.DOTALL
)
_PATH: Final = r"(?:\.[A-Za-z_]\w*)*"
_WORD: Final = re.compile(rf'{_STRING}|:=|\){_PATH}|[^\s|"`(),:=]+|\S')
_VARIABLES: Final = re.compile(r"(\$\w+)(?: , (\$\w+))? (:?=) ")
_MAX_NESTING: Final = 100
_OPTIONAL: Final = {
    *("ManagerStatus", "UpdateStatus", "JobStatus", "PreviousSpec", "Healthcheck", "LogDriver", "Templating"),
    *("Replicated", "Global", "ReplicatedJob", "GlobalJob"),
}
"""Sections that documents omit when unset, and that a condition or `json` may read."""


class _Scope(NamedTuple):
    dot: object
    variables: ChainMap[str, object]
    headings: bool
    allow_unset: bool = False


_Node: TypeAlias = Callable[[_Scope], object]


class Template(NamedTuple):
    """A parsed template."""

    parts: Sequence[str | _Node]

    def render(self, data: object, *, headings: bool = False) -> str:
        """Return the output. Raise InvalidArgument for an unknown field or an invalid call.

        With `headings`, `data` is a table's first row, which need not split into as many parts as a value.
        """
        return _render(self.parts, _Scope(data, ChainMap({"$": data}), headings))


def parse(text: str) -> Template:
    """Parse a template, expanding `\\t` and `\\n`. Raise InvalidArgument for unsupported syntax."""
    pieces = iter(_ACTION.split(text.replace("\\t", "\t").replace("\\n", "\n")))
    return Template(_parse_body(pieces, ())[0])


def _parse_body(pieces: Iterator[str], blocks: Sequence[str]) -> tuple[list[str | _Node], list[str]]:
    """Parse up to the innermost block's `else` or `end`. Return the parts and the words of that action."""
    parts: list[str | _Node] = []
    for literal in pieces:
        if "{{" in literal:
            raise _invalid("unbalanced {{ and }} in the template")
        parts.append(literal)
        action = next(pieces, None)
        if action is None or (action.startswith("/*") and action.endswith("*/")):
            continue
        words = _WORD.findall(action)
        if len(blocks) + words.count("(") + words.count("|") > _MAX_NESTING:
            raise _invalid("the template is nested too deeply")
        if blocks and (words == ["end"] or words[:2] in (["else"], ["else", "if"], ["else", "with"])):
            return parts, words
        if words[:1] in (["range"], ["if"], ["with"]):
            parts.append(_parse_block(words, pieces, (*blocks, words[0])))
        else:
            parts.append(_parse_action(words).render)
    if blocks:
        raise _invalid(f"the template has a {{{{{blocks[-1]}}}}} without its {{{{end}}}}")
    return parts, []


def _parse_block(words: list[str], pieces: Iterator[str], blocks: Sequence[str]) -> _Node:
    keyword, subject = words[0], _parse_action(words[1:], words[0])
    body, ending = _parse_body(pieces, blocks)
    otherwise: list[str | _Node] = []
    if ending[1:]:
        otherwise = [_parse_block(ending[1:], pieces, (*blocks, ending[1]))]
    elif ending == ["else"]:
        otherwise, ending = _parse_body(pieces, blocks)
        if ending != ["end"]:
            raise _invalid("a template block has a second {{else}}")

    def render(outer: _Scope) -> str:
        value = subject.value(outer._replace(allow_unset=True))

        def branch(parts: Sequence[str | _Node], dot: object, *bound: object) -> str:
            scope = outer._replace(dot=dot, variables=outer.variables.new_child())
            subject.bind(scope, *bound)
            return _render(parts, scope)

        if keyword == "range" and (entries := _entries(value)):
            return "".join(branch(body, element, key, element) for key, element in entries)
        if is_true(value):
            return branch(body, value if keyword == "with" else outer.dot, value)
        return branch(otherwise, outer.dot, value)

    return render


class _Action(NamedTuple):
    """A pipeline, and the variables that receive its value."""

    value: _Node
    names: Sequence[str] = ()
    declares: bool = False

    def bind(self, scope: _Scope, *values: object) -> None:
        for name, value in zip(reversed(self.names), reversed(values), strict=False):
            (scope.variables if self.declares else _frame(scope, name))[name] = value

    def render(self, scope: _Scope) -> str:
        value = self.value(scope)
        self.bind(scope, value)
        return "" if self.names else escape_if_terminal(to_text(value))


def _parse_action(words: list[str], keyword: str = "") -> _Action:
    match = _VARIABLES.match(" ".join(words))
    if match and match[2] and keyword != "range":
        raise _invalid("only range can set two variables")
    names = [name for name in match.group(1, 2) if name] if match else []
    left = words[2 * len(names) :]
    value = _parse_pipeline(left)
    if left:
        raise _invalid("unbalanced parentheses in the template")
    return _Action(value, names, ":=" in words)


def _parse_pipeline(words: list[str], *piped: _Node) -> _Node:
    """Consume words up to a closing parenthesis. `piped` is the last argument of the first call."""
    text = " ".join(words)
    function = words.pop(0) if words and words[0] in FUNCTIONS else ""
    method = re.fullmatch(r"(\$\w*)?\.Label", words[0]) if words and not function else None
    operands = []
    while words and words[0][0] not in "|)":
        operands.append(_parse_operand(words))
    node: _Node
    if function:
        node = partial(_call, function, [*operands, *piped])
    elif method and (arguments := [*operands[1:], *piped]):
        node = partial(_label, _parse_operand([method[1] or "."]), arguments)
    elif piped:
        raise _invalid("only a function can follow a | in a template pipeline")
    elif len(operands) != 1:
        raise _invalid(f"{text or 'an empty action'} is not understood in a template")
    else:
        node = operands[0]
    if words[:1] != ["|"]:
        return node
    del words[0]
    return _parse_pipeline(words, node)


def _parse_operand(words: list[str]) -> _Node:
    word = words.pop(0)
    if word == "(":
        inner = _parse_pipeline(words)
        if not words:
            raise _invalid("unbalanced parentheses in the template")
        return partial(_lookup, inner, words.pop(0).split(".")[1:])
    if re.fullmatch(rf"\.|(\$\w*)?{_PATH}", word):
        name, *path = word.removesuffix(".").split(".")
        return partial(_lookup, lambda scope: _frame(scope, name)[name] if name else scope.dot, path)
    if not re.fullmatch(rf"{_STRING}|true|false|-?[0-9]+(\.[0-9]+)?", word):
        raise _invalid(f"{word} is not a field, such as .Name, or a known function")
    try:
        value = word[1:-1] if word[0] == "`" else json.loads(re.sub(r"^0+\B", "", word), strict=False)
    except ValueError:
        raise _invalid(f"{word} is not a valid quoted string or number") from None
    return lambda _: value


def _invalid(why: str, hint: str = "") -> InvalidArgument:
    hint = hint or "For example: --format '{{.ID}} {{.Name}}', or --format json."
    return InvalidArgument(f"invalid --format: {why}", hint=hint)


def _render(parts: Sequence[str | _Node], scope: _Scope) -> str:
    return "".join(part if isinstance(part, str) else str(part(scope)) for part in parts)


def _entries(value: object) -> Sequence[tuple[object, object]]:
    if isinstance(value, Mapping):
        return sorted(value.items())
    if not isinstance(value, list | tuple | None):
        raise _invalid("range needs a list or a map to iterate over")
    return list(enumerate(value or ()))


def _frame(scope: _Scope, name: str) -> MutableMapping[str, object]:
    """Return the variables of the innermost block that declares `name`."""
    for frame in scope.variables.maps:
        if name in frame:
            return frame
    raise _invalid(f"undefined variable {name}", f"Declare it first: {{{{{name} := .ID}}}}.")


def _call(function: str, operands: Sequence[_Node], scope: _Scope) -> object:
    arguments: list[object] = []
    for operand in operands:
        arguments.append(operand(scope._replace(allow_unset=True) if function == "json" else scope))
        if function == ("or" if is_true(arguments[-1]) else "and"):
            break
    try:
        return FUNCTIONS[function](*arguments)
    except (TypeError, AttributeError, LookupError, ValueError, OverflowError, MemoryError) as error:
        if scope.headings and isinstance(error, IndexError):
            return FUNCTIONS["join"](arguments[0], "")
        raise _invalid(f"invalid call of {function}: {error}") from None


def _label(receiver: _Node, operands: Sequence[_Node], scope: _Scope) -> str:
    """Return one label of a row, or Docker's heading for it: the words of the name's last part."""
    row, name = receiver(scope), operands[0](scope)
    labels = row.get("Labels") if isinstance(row, Mapping) else None
    if len(operands) > 1 or not isinstance(name, str):
        raise _invalid(".Label takes one name", 'For example: {{.Label "zone"}}.')
    if isinstance(labels, LabelsText):
        return labels.pairs.get(name, "")
    if labels and scope.headings:
        return re.sub("[-_]", " ", name.rpartition(".")[2])
    hint = 'With inspect, use index, as in {{index .Spec.Labels "zone"}}.'
    raise _invalid(".Label needs a list command with the field .Labels", hint)


def _lookup(start: _Node, path: Sequence[str], scope: _Scope) -> object:
    data = start(scope)
    for name in path:
        fields = data if isinstance(data, Mapping) else {}
        key = "Id" if name == "ID" and name not in fields else name  # Docker accepts both for a network
        if key not in fields and not (scope.allow_unset and name in _OPTIONAL):
            known = " ".join(f".{each}" for each in fields) or "none"
            raise _invalid(f"unknown field .{name}", f"Available fields: {known}")
        data = fields.get(key)
    return data
