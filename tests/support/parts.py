"""A part of a make target's tests: one pytest run, selected by paths and markers."""

import sys
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.cli.lab import kernel

TESTS: Final = Path(__file__).parents[1]
IDLE_NICENESS: Final = 19


@dataclass(frozen=True)
class Part:
    """`paths` and `markers` are lists of words, in which a leading `-` excludes.

    A path is a directory, a file or FILE::TEST, relative to tests/.
    """

    name: str
    paths: str
    markers: str = ""
    labs: int = 1
    """How many labs it runs at once, each in a pytest worker. Parts with none never wait for their turn."""
    niceness: int = 0
    is_idle: bool = False
    """True if it gets only the CPU time that the others leave, and so runs on beside the later stages."""
    options: str = ""
    needs_esp: bool = False
    """True if even the tests without the marker `kernel` run on a kernel with ESP."""
    lab_kernel: kernel.Kernel = "auto"

    def selects(self, test: str, markers: Collection[str]) -> bool:
        """Report whether the part runs this FILE::TEST, provided that it collects the file."""
        needed, excluded = _split(self.markers)
        return (
            any(contains(each, test) for each in _split(self.paths)[0])
            and not test.startswith(self._deselected())  # as pytest does
            and set(needed) <= set(markers)
            and set(excluded).isdisjoint(markers)
        )

    def named_tests(self) -> list[str]:
        return [each.removeprefix("-") for each in self.paths.split() if "::" in each]

    def _deselected(self) -> tuple[str, ...]:
        return tuple(each for each in _split(self.paths)[1] if "::" in each)

    def collected(self) -> list[str]:
        """Return the files and named tests to collect. Collecting all is slow in user-mode-linux."""
        included, excluded = _split(self.paths)
        marks = [f"mark.{each}" for each in _split(self.markers)[0]]
        files = sorted(str(each.relative_to(TESTS)) for each in TESTS.rglob("test_*.py"))
        paths = [file for file in files if any(contains(each, file) for each in included)]
        paths += [each for each in included if "::" in each]
        return [
            path
            for path in paths
            if not any(contains(each, path) for each in excluded)
            and all(each in (TESTS / file_of(path)).read_text() for each in marks)
        ]

    def command(self, temporary: Path) -> list[str]:
        needed, excluded = _split(self.markers)
        argv = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *self.options.split()]
        argv += ["-n", str(self.labs)] if self.labs > 1 else []
        argv += ["-m", " and ".join([*needed, *(f"not {each}" for each in excluded)])]
        argv += [f"--deselect={TESTS.name}/{each}" for each in self._deselected()]
        argv += [f"{TESTS}/{each}" for each in self.collected()]
        if "kernel" in needed or self.needs_esp:
            return [
                str(Path(sys.executable).with_name("swarmnet")),
                "lab",
                "kernel",
                f"--kernel={self.lab_kernel}",
                "--",
                *argv,
            ]
        niceness = IDLE_NICENESS if self.is_idle else self.niceness
        return ["nice", "-n", str(niceness), *argv, f"--basetemp={temporary / self.name}"]


def contains(path: str, other: str) -> bool:
    return other == path or other.startswith((f"{path}/", f"{path}::", f"{path}["))


def file_of(path: str) -> str:
    return path.partition("::")[0]


def without(paths: str) -> str:
    return " ".join(f"-{each}" for each in paths.split())


def _split(words: str) -> tuple[list[str], list[str]]:
    every = words.split()
    return [each for each in every if each[0] != "-"], [each[1:] for each in every if each[0] == "-"]
