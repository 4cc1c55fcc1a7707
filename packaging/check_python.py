"""Usage: PYTHON check_python.py DIRECTORY...

Check that this Python has every name that the sources take from the modules that depend on its build.
conda-forge builds against old kernel headers and an old C library, so it lacks `os.pidfd_open`, for example.
"""

import ast
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

MODULES: Final = frozenset(
    {"errno", "fcntl", "grp", "hashlib", "mmap", "os", "posix", "pwd", "resource", "select", "selectors"}
    | {"signal", "_signal", "socket", "_socket", "ssl", "stat", "termios", "threading", "time"}
)


def find_names(source: bytes) -> Iterator[tuple[int, str, str]]:
    """Yield the line, the module and the name of each use."""
    nodes = list(ast.walk(ast.parse(source)))
    aliases = (each for node in nodes if isinstance(node, ast.Import) for each in node.names)
    imported = {each.asname or each.name: each.name for each in aliases if each.name in MODULES}
    for node in nodes:
        match node:
            case ast.Attribute(value=ast.Name(id=name)) if name in imported:
                yield node.lineno, imported[name], node.attr
            case ast.ImportFrom(module=str(module), level=0) if module in MODULES:
                yield from ((node.lineno, module, each.name) for each in node.names)


def main(folders: list[str]) -> None:
    if missing := [
        f"{path}:{line}: {module}.{name}"
        for folder in folders
        for path in sorted(Path(folder).rglob("*.py"))
        for line, module, name in find_names(path.read_bytes())
        if not hasattr(importlib.import_module(module), name)
    ]:
        hint = "Use a wrapper from swarmnet.host.system.libc, or define the constant."
        sys.exit("\n".join(["the packages' Python lacks these names:", *missing, hint]))


if __name__ == "__main__":
    main(sys.argv[1:])
