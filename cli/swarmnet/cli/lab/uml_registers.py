"""A workaround that lets user-mode-linux run on processors with AMX.

The UML kernels of Debian 12 and 13 save 2,696 bytes of floating-point and vector registers. AMX needs 11,008,
and ptrace(2) rejects a partial set, so the kernel panics on its first process. uml_registers.c pads the set.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system import distribution

_SOURCE: Final = Path(__file__).with_suffix(".c")
_PROCESSORS: Final = Path("/proc/cpuinfo")


def is_needed() -> bool:
    return "amx_tile" in _PROCESSORS.read_text().split()


@contextmanager
def preloaded(folder: Path) -> Iterator[tuple[int, ...]]:
    """Compile user-mode-linux's AMX workaround library in `folder`, and yield its file descriptor.

    Yield an empty tuple if the processor has no AMX.
    """
    if not is_needed():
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
        f"cannot compile the library that user-mode-linux needs on processors with AMX: {why}",
        hint=distribution.install_command("cc"),
    )
