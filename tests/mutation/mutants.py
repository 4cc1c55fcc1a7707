"""The mutants of a module: mutmut's operators, and three that remove a check or an effect.

Functions, their default arguments and a module's `Final` constants are mutated. Class attributes, decorators,
annotations, assertions, log calls and the arguments of errors are not.
"""

import re
from collections import Counter
from itertools import takewhile
from operator import eq
from typing import NamedTuple

import libcst as cst
import libcst.matchers as m
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

# These mostly repeat another mutant, or put None where mypy refuses it.
_UNUSED_OPERATORS = {"string.lower", "string.upper", "assignment", "argument.removal", "lambda", "match"}
_IGNORED = (cst.Annotation, cst.Decorator, cst.Assert, cst.Import, cst.ImportFrom)
_LOG_OR_TYPE = m.Call(m.Attribute(m.Name("log")) | m.Name("TypeVar") | m.Name("get_logger"))
_ERROR = m.Call(args=[m.ZeroOrMore(), m.Arg(keyword=m.Name("hint"))])
_CONSTANT = m.SimpleStatementLine([m.AnnAssign(annotation=~m.Annotation(m.Name("TypeAlias")))])
_TOKEN = re.compile(r"\w+|[<>=!/*+|&-]+|.")


class Mutant(NamedTuple):
    """One change. `name` has no line number. `function` is the first line of its function, or 0."""

    name: str
    source: str
    function: int
    lines: range


def _remove_statement(node):
    targets = [each.target for each in node.targets] if isinstance(node, cst.Assign) else []
    is_call = isinstance(node, cst.Expr) and isinstance(node.value, cst.Call | cst.Await | cst.Yield)
    stores = any(isinstance(each, cst.Attribute | cst.Subscript) for each in targets)
    if is_call or stores or isinstance(node, cst.Raise | cst.Del | cst.AugAssign):
        yield cst.Pass()


def _remove_operand(node):
    if isinstance(node.operator, cst.And | cst.Or | cst.Add | cst.BitOr):
        yield from (node.left, node.right)


def _remove_keyword(node):
    for argument in node.args:
        if argument.keyword:
            yield node.with_changes(args=[each for each in node.args if each is not argument])


_OPERATORS = [
    *((kind, operator) for kind, name, operator in mutation_operators if name not in _UNUSED_OPERATORS),
    (cst.BaseSmallStatement, _remove_statement),
    (cst.BooleanOperation | cst.BinaryOperation, _remove_operand),
    (cst.Call, _remove_keyword),
]


def _definitions(body, prefix=""):
    """Yield the name and node of each function, method and module constant."""
    for node in body:
        if isinstance(node, cst.ClassDef):
            yield from _definitions(node.body.body, f"{prefix}{node.name.value}.")
        elif isinstance(node, cst.FunctionDef):
            yield prefix + node.name.value, node
        elif not prefix and m.matches(node, _CONSTANT):
            yield node.body[0].target.value, node


def _nodes(node, statement):
    """Yield each node that may be mutated, with its innermost statement."""
    call = node.value if isinstance(node, cst.Expr) else node
    if isinstance(node, _IGNORED) or (isinstance(call, cst.Call) and m.matches(call, _LOG_OR_TYPE | _ERROR)):
        return
    statement = node if isinstance(node, cst.BaseStatement) else statement
    if not isinstance(node, cst.BaseParenthesizableWhitespace):
        yield node, statement
    if not isinstance(node, cst.Raise):
        is_cast = isinstance(node, cst.Call) and m.matches(node.func, m.Name("cast"))
        for child in node.args[1:] if is_cast else node.children:
            yield from _nodes(child, statement)


def _describe(before, after):
    """Return a change as `context «old → new» context`."""
    old, new = (_TOKEN.findall(" ".join(each.split())) for each in (before, after))
    head = sum(takewhile(bool, map(eq, old, new, strict=False)))
    tail = sum(takewhile(bool, map(eq, reversed(old[head:]), reversed(new[head:]), strict=False)))
    removed, added = ("".join(each[head : len(each) - tail])[:70] for each in (old, new))
    return f"{''.join(old[:head][-12:])}«{removed} → {added}»{''.join(old[len(old) - tail :][:8])}".strip()


def mutants_of(source, only=None):
    """Yield the mutants of a module's source, in order. `only` names the definitions to mutate."""
    module = cst.parse_module(source)
    places = MetadataWrapper(module, unsafe_skip_copy=True).resolve(PositionProvider)
    lines, seen = source.splitlines(keepends=True), Counter()
    definitions = dict(_definitions(module.body))
    for owner in only or definitions:
        definition = definitions[owner]
        is_function = isinstance(definition, cst.FunctionDef)
        first_line = places[(*definition.decorators, definition)[0]].start.line if is_function else 0
        for node, statement in _nodes(definition, definition):
            for new in (new for kind, change in _OPERATORS if isinstance(node, kind) for new in change(node)):
                start, end = places[node].start, places[node].end
                # A node's position leaves out its own parentheses.
                bare = new.with_changes(lpar=(), rpar=()) if getattr(node, "lpar", ()) else new
                code = module.code_for_node(bare)
                text = lines[start.line - 1][: start.column] + code + lines[end.line - 1][end.column :]
                name = f"{owner}: {_describe(''.join(lines[start.line - 1 : end.line]), text)}"
                seen[name] += 1
                yield Mutant(
                    name if seen[name] == 1 else f"{name} #{seen[name]}",
                    "".join([*lines[: start.line - 1], text, *lines[end.line :]]),
                    first_line,
                    range(places[statement].start.line, places[statement].end.line + 1),
                )
