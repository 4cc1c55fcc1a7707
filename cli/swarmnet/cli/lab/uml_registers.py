"""Lets user-mode-linux run on processors with AMX.

That of Debian 12 and 13 keeps 2,696 bytes of a process's floating-point and vector registers. With AMX there
are 11,008, and ptrace(2) sets all or none: the kernel panics at its first process. uml_registers.c pads them.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.core.errors import NotSupportedHere

_SOURCE: Final = Path(__file__).with_suffix(".c")
_PROCESSORS: Final = Path("/proc/cpuinfo")


@contextmanager
def preloaded(folder: Path) -> Iterator[tuple[int, ...]]:
    """Descriptors of the libraries that the kernel needs here, made in `folder`; none without AMX."""
    if "amx_tile" not in _PROCESSORS.read_text().split():
        yield ()
        return
    with _compiled(folder).open("rb") as library:
        yield (library.fileno(),)


def _compiled(folder: Path) -> Path:
    library = folder / "registers.so"
    command = ["gcc", "-O2", "-shared", "-fPIC", "-Wl,-z,now", "-o", str(library), str(_SOURCE), "-ldl"]
    try:
        subprocess.run(command, capture_output=True, text=True, errors="replace", check=True)
    except FileNotFoundError:
        raise _not_compiled("gcc is not installed") from None
    except subprocess.CalledProcessError as error:
        raise _not_compiled(error.stderr.strip()) from None
    return library


def _not_compiled(why: str) -> NotSupportedHere:
    return NotSupportedHere(
        f"on a processor with AMX user-mode-linux needs a small library, which cannot be compiled: {why}",
        hint="apt-get install gcc libc6-dev",
    )
