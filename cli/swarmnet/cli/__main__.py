"""Entry point of `swarmnet` and `python -m swarmnet.cli`.

Most commands run for a tenth of a second. Frequent garbage collections during imports and the shutdown of
gRPC's threads would take a quarter of that, so collections are rarer and the shutdown is skipped.
"""

from __future__ import annotations

import gc
import os
import sys
from typing import NoReturn

from swarmnet.host.runtime.encoding import ensure_utf8_mode
from swarmnet.host.runtime.imports import lazy_module


def program() -> NoReturn:
    ensure_utf8_mode()
    gc.set_threshold(10_000)
    try:
        _import_click()
        from swarmnet.cli.main import main

        status = main()
    except SystemExit as system_exit:
        status = system_exit.code if isinstance(system_exit.code, int) else 1
    except KeyboardInterrupt:
        status = 130
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        status = 1
    os._exit(status)


def _import_click() -> None:
    """Import click while deferring `inspect` and `platform`, which saves a tenth of a command's run time.

    click needs them only to dedent help texts and to get the system's name.
    """
    with (
        lazy_module("inspect", cleandoc=_cleandoc),
        lazy_module("platform", system=lambda: os.uname().sysname),
    ):
        import click  # noqa: F401


def _cleandoc(text: str) -> str:
    """Dedent text like inspect.cleandoc, importing `inspect` only for multi-line text."""
    if "\n" not in text:
        return text.expandtabs().lstrip()
    from inspect import cleandoc

    return cleandoc(text)


if __name__ == "__main__":
    program()
