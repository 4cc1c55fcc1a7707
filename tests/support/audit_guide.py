"""The check that the names in docs/audit.md exist, and that `.ci/run` runs its tests."""

import ast
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]
GUIDE: Final = _ROOT / "docs/audit.md"


def problems(text: str, tests_of_ci: Collection[str]) -> Iterator[str]:
    """Yield each fault of the guide. `tests_of_ci` has names such as tests/FILE::TEST."""
    promises = re.split(r"^### ", text, flags=re.MULTILINE)[1:]
    if not promises:
        yield "no promise was found"
    for promise in promises:
        title, *lines = promise.splitlines()
        rows = [re.findall(r"`([^`]+)`", each) for each in lines if each.startswith("|") and "`" in each]
        if "**Assumes:**" not in promise or len({row[0].startswith("tests/") for row in rows}) != 2:
            yield f"{title}: needs its assumptions, a function and a test"
        for file, *names in rows:
            yield from _missing(file, names, tests_of_ci)


def _missing(file: str, names: list[str], tests_of_ci: Collection[str]) -> Iterator[str]:
    root = file.partition("/")[0]
    path = _ROOT / file if root == "tests" else _ROOT / root / "swarmnet" / file
    if not path.is_file():
        yield f"{file} does not exist"
        return
    defined = set(_definitions(ast.parse(path.read_text()).body))
    for name in names:
        if name not in defined:
            yield f"{file} has no {name}"
        elif root == "tests" and f"{file}::{name}" not in tests_of_ci:
            yield f".ci/run does not run {file}::{name}"


def _definitions(body: list[ast.stmt]) -> Iterator[str]:
    for node in body:
        match node:
            case ast.ClassDef(name):
                yield name
                yield from (f"{name}.{each}" for each in _definitions(node.body))
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.AnnAssign(ast.Name(name)):
                yield name
