"""No module imports itself by way of others, also not inside of its functions."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
ROOTS = ("core", "host", "client", "manager", "worker", "cli")


def imported(node: ast.AST) -> Iterator[str]:
    """The names that the code imports when it runs: imports for the type checker alone do not count."""
    if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        return
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    if isinstance(node, ast.ImportFrom) and node.module:
        yield node.module
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    for child in ast.iter_child_nodes(node):
        yield from imported(child)


@pytest.mark.slow
def test_imports_have_no_circles() -> None:
    modules = {
        ".".join(path.relative_to(ROOT / root).with_suffix("").parts): path
        for root in ROOTS
        for path in (ROOT / root / "swarmnet").rglob("*.py")
    }
    graph = {
        name: modules.keys() & set(imported(ast.parse(path.read_text()))) for name, path in modules.items()
    }
    assert sum(map(len, graph.values())) > len(graph)
    TopologicalSorter(graph).prepare()  # CycleError names the modules
