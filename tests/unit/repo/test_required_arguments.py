"""A constructor or factory has no default that only tests use, so mypy notices a dropped safeguard.

Tests pass their own stand-ins, such as those of `tests/support/permissive.py`.
"""

import ast
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
DAEMONS = ("core", "host", "manager", "worker")
FACTORY_VERBS = ("make_", "create_", "open_")


def test_arguments_that_the_product_always_passes_are_required():
    modules = {
        ".".join(path.relative_to(ROOT / root).with_suffix("").parts): ast.parse(path.read_text())
        for root in (*DAEMONS, "client", "cli")
        for path in ROOT.glob(f"{root}/swarmnet/**/*.py")
    }
    found = {each for each in unused_defaults(modules) if each.split(".")[1] in DAEMONS}
    assert found == set()


@pytest.mark.parametrize(
    "source",
    [
        "class A:\n def __init__(self, x=1, y=1): ...\nA(1)\nA(x=1, y=1)",
        "class A:\n x: Callable[[], None] = print\n y: int = 0\nA(print, 1)",
        "def make_a(*, x=1, y=1): ...\nmake_a(x=1)",
    ],
)
def test_only_the_default_that_no_call_uses_is_found(source):
    assert [each.partition("(")[2] for each in unused_defaults({"m": ast.parse(source)})] == ["x)"]


def unused_defaults(modules):
    """Yield each parameter with a default that all calls in `modules` override."""
    calls = defaultdict(list)
    for module, tree in modules.items():
        for callee, call in calls_in(module, tree):
            calls[callee].append(call)
    for module, tree in modules.items():
        for node in tree.body:
            for position, parameter in optional_parameters(node):
                found = calls[name := f"{module}.{node.name}"]
                if found and all(passes(call, position, parameter) for call in found):
                    yield f"{name}({parameter})"


def calls_in(module, tree):
    """Yield each call of a module with the callee's full name."""
    nodes = list(ast.walk(tree))
    imports = (node for node in nodes if isinstance(node, ast.ImportFrom))
    origins = {
        each.asname or each.name: f"{node.module}.{each.name}" for node in imports for each in node.names
    }

    def full_name(callee):
        first, *rest = ast.unparse(callee).partition("[")[0].split(".")
        return ".".join([origins.get(first, f"{module}.{first}"), *rest])

    for call in (node for node in nodes if isinstance(node, ast.Call)):
        for keyword in call.keywords:
            if keyword.arg == "default_factory":
                yield full_name(keyword.value), ast.Call(keyword.value, [], [])
        yield full_name(call.func), call


def passes(call, position, parameter):
    given = sum(not isinstance(each, ast.Starred) for each in call.args)
    by_position = position is not None and position < given
    return by_position or any(each.arg == parameter for each in call.keywords)


def optional_parameters(node):
    """Return the positions and names of a class's or factory's defaults. Of fields, only callbacks count."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith(FACTORY_VERBS):
        return defaults_of(node.args, skipped=0)
    if not isinstance(node, ast.ClassDef):
        return []
    for member in node.body:
        if isinstance(member, ast.FunctionDef) and member.name == "__init__":
            return defaults_of(member.args, skipped=1)
    fields = (member for member in node.body if isinstance(member, ast.AnnAssign))
    return [
        (position, field.target.id)
        for position, field in enumerate(fields)
        if field.value is not None and ast.unparse(field.annotation).startswith("Callable")
    ]


def defaults_of(arguments, skipped):
    positional = list(enumerate(each.arg for each in (*arguments.posonlyargs, *arguments.args)[skipped:]))
    keywords = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    return [
        *positional[len(positional) - len(arguments.defaults) :],
        *((None, each.arg) for each, default in keywords if default is not None),
    ]
