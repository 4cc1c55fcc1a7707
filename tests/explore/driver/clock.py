"""Independently adjustable wall clocks for a lab's hosts, implemented by preloading clock.c."""

import os
import struct
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final, Self

_SOURCE: Final = Path(__file__).with_name("clock.c")
_VARIABLE: Final = "SOAK_CLOCKS"


class Clocks:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @classmethod
    def build(cls, folder: Path, hosts: Iterable[str]) -> Self:
        """Compile the library and create a zero offset for each host. Start the lab with `environment`."""
        folder.mkdir(parents=True, exist_ok=True)
        library = folder / "clock.so"
        subprocess.run(
            ["gcc", "-O2", "-Wall", "-shared", "-fPIC", "-o", library, _SOURCE, "-ldl"], check=True
        )
        clocks = cls(folder)
        for host in hosts:
            (folder / host).write_bytes(bytes(8))
        return clocks

    @classmethod
    def of_lab(cls) -> Self:
        """Return the clocks that this process's lab was started with."""
        return cls(Path(os.environ[_VARIABLE]))

    def environment(self) -> dict[str, str]:
        return {_VARIABLE: str(self._folder), "LD_PRELOAD": str(self._folder / "clock.so")}

    def step(self, host: str, offset_s: float) -> None:
        """Set the offset of the host's clock from the real time."""
        with (self._folder / host).open("r+b", buffering=0) as file:
            file.write(struct.pack("=q", int(offset_s * 1e9)))
