"""Skipping or deferring the imports of third-party libraries, to shorten start-up."""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any


@contextmanager
def without(module: str) -> Generator[None]:
    """Make importing `module` fail inside the block, so that libraries skip this optional dependency.

    Does nothing if the module is already imported.
    """
    if module in sys.modules:
        yield
        return
    sys.modules[module] = None  # type: ignore[assignment]  # None makes import raise ImportError
    try:
        yield
    finally:
        del sys.modules[module]


@contextmanager
def lazy_module(module: str, **names: Any) -> Generator[None]:
    """Replace `module` inside the block with a stub that has only `names`.

    Using any other attribute of the stub imports the real module, as do imports after the block. Does nothing
    if the module is already imported.
    """
    if module in sys.modules:
        yield
        return
    stub = ModuleType(module)

    def load_attribute(name: str) -> Any:
        _remove_stub(stub)
        return getattr(import_module(module), name)

    vars(stub).update(names, __getattr__=load_attribute)
    sys.modules[module] = stub
    try:
        yield
    finally:
        _remove_stub(stub)


def _remove_stub(stub: ModuleType) -> None:
    if sys.modules.get(stub.__name__) is stub:
        del sys.modules[stub.__name__]
    package, _, name = stub.__name__.rpartition(".")
    if getattr(sys.modules.get(package), name, None) is stub:
        delattr(sys.modules[package], name)
