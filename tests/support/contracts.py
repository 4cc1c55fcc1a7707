"""Contract types for import-linter that it does not provide. pyproject.toml configures them."""

import ast
import re
from abc import abstractmethod
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any

from importlinter import Contract, ContractCheck, fields, output


class _ListingContract(Contract):
    """A contract that is broken if `violations` yields a line."""

    @abstractmethod
    def violations(self, graph: Any) -> Iterator[str]:
        """Yield one line for each violation."""

    def check(self, graph: Any, verbose: bool) -> ContractCheck:
        found = list(self.violations(graph))
        return ContractCheck(kept=not found, metadata={"violations": found})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for line in check.metadata["violations"]:
            output.print_error(line, bold=False)
        output.new_line()


class NoCycles(_ListingContract):
    """Forbids import cycles between modules, also through functions and `if TYPE_CHECKING`."""

    def violations(self, graph: Any) -> Iterator[str]:
        imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
        try:
            TopologicalSorter(imports).prepare()
        except CycleError as error:
            yield " -> ".join(reversed(error.args[1]))


class ForbiddenApiNames(_ListingContract):
    """Forbids API names that match `pattern` in `folders`.

    All messages are in a few generated modules, so the import graph cannot show which ones a module uses.
    """

    folders: Any = fields.ListField(subfield=fields.StringField())
    pattern: Any = fields.StringField()

    def violations(self, graph: Any) -> Iterator[str]:
        for folder in self.folders:
            if not (paths := sorted(Path(folder).rglob("*.py"))):
                yield f"{folder} contains no modules"
            for path in paths:
                for line, name in _api_names(ast.parse(path.read_text())):
                    if re.fullmatch(self.pattern, name):
                        yield f"{path}:{line} uses {name}"


def _api_names(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield the line and name of each use of a message, enum or constant from `swarmnet.api`."""
    modules = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("swarmnet.api"):
            modules |= {alias.asname or alias.name for alias in node.names}
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.Import):
            modules |= {a.asname or a.name for a in node.names if a.name.startswith("swarmnet.api")}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) in modules:
            yield node.lineno, node.attr
