"""The tests of each make target, and the runner that starts their parts side by side.

python -m tests.suites TARGET [PYTEST ARGUMENT...]     run a target's tests
python -m tests.suites --check                         fail if a test belongs to no target
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pytest

from swarmnet.cli.lab import kernel

TESTS: Final = Path(__file__).parent
_OUT: Final = TESTS.parent / "out"


@dataclass(frozen=True)
class Part:
    """One pytest run. `paths` and `markers` are lists of words, in which a leading `-` excludes."""

    name: str
    paths: str
    markers: str = ""
    niceness: int = 0
    options: str = ""
    needs_esp: bool = False
    """True if even the tests without the marker `kernel` run on a kernel with ESP."""

    def selects(self, file: Path, markers: Collection[str]) -> bool:
        needed, excluded = _split(self.markers)
        return self._covers(file) and set(needed) <= set(markers) and set(excluded).isdisjoint(markers)

    def _covers(self, file: Path) -> bool:
        inside, excluded = (any(file.is_relative_to(TESTS / p) for p in each) for each in _split(self.paths))
        return inside and not excluded

    def files(self) -> list[Path]:
        """Return the files that can hold this part's tests. Collecting all is slow in user-mode-linux."""
        marks = [f"mark.{each}" for each in _split(self.markers)[0]]
        covered = filter(self._covers, sorted(TESTS.rglob("test_*.py")))
        return [file for file in covered if all(each in file.read_text() for each in marks)]

    def command(self, temporary: Path) -> list[str]:
        needed, excluded = _split(self.markers)
        argv = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *self.options.split()]
        argv += ["-m", " and ".join([*needed, *(f"not {each}" for each in excluded)])]
        argv += map(str, self.files())
        if "kernel" in needed or self.needs_esp or ("root" in needed and kernel.missing_privilege()):
            return [str(Path(sys.executable).with_name("swarmnet")), "lab", "kernel", "--", *argv]
        return ["nice", "-n", str(self.niceness), *argv, f"--basetemp={temporary / self.name}"]


def _split(words: str) -> tuple[list[str], list[str]]:
    every = words.split()
    return [each for each in every if each[0] != "-"], [each[1:] for each in every if each[0] == "-"]


_PATIENT: Final = "--timeout 1800"
"""The limit for a test of `make test`, which must also pass on a machine that is ten times slower."""
_UNITS: Final = (
    Part("manager", "unit/manager -unit/manager/raft"),
    Part("raft", "unit/manager/raft"),
    Part("cli", "unit/cli"),
    Part("units", "unit -unit/cli -unit/core -unit/manager"),
    Part("core", "unit/core scenarios sim", niceness=5),  # it never waits, so it fills the gaps
)
_ROTATION: Final = "e2e/test_encrypted_swarm.py"
_DOCKER: Final = "e2e/test_docker_client.py"
_WITHOUT_TRAEFIK: Final = "-tools/test_traefik.py -tools/test_with_tasks.py"
# The tests of the modules in core/compile.py.
_COMPILED_NETWORK: Final = """
    unit/core/network unit/worker/network/dns unit/worker/network/gossip scenarios sim/test_gossip_sim.py
"""
_COMPILED_RAFT: Final = """
    unit/core/store unit/core/test_audit.py unit/manager/test_store.py
    unit/manager/raft -unit/manager/raft/test_raft_rollback_detection.py
"""

TARGETS: Final[dict[str, list[list[Part]]]] = {
    "test-quick": [[replace(each, markers="-root -slow -extended") for each in _UNITS]],
    "test": [
        [
            Part("esp", _ROTATION, "kernel", options=_PATIENT),
            Part("root", "unit", "root -extended", options=_PATIENT),
            *(replace(each, markers="-root -extended", options=_PATIENT) for each in _UNITS),
        ]
    ],
    "test-extended": [
        [
            Part("long", "attack chaos drills engine soak", "-kernel"),
            Part("kernel", f"attack bench e2e kernel kills -{_ROTATION}", "kernel -tools"),
            Part("e2e", "e2e", "-kernel", options="-n 3 --dist loadfile --no-loadscope-reorder"),
            Part("datapath", f"hitless kernel kills kv tools {_WITHOUT_TRAEFIK}", "-kernel"),
            Part("bench", "bench fuzz", "-kernel"),
            Part("extended", "unit sim", "extended", niceness=4),
        ],
        [Part("hitless", "hitless", "kernel")],  # alone: a lab that is short of CPU time drops packets
    ],
    "test-wheel": [
        [
            Part("wheel-e2e", "e2e/test_cluster.py unit/cli/commands/test_stack.py"),
            Part("wheel-network", _COMPILED_NETWORK, "-extended"),
            Part("wheel-raft", _COMPILED_RAFT),
        ]
    ],
    "test-applications": [[Part("applications", "applications", needs_esp=True)]],
    "test-compose": [[Part("compose", "compose", options="-s")]],
    "test-docker-tools": [
        [Part("tools", f"tools {_DOCKER}", "-kernel")],
        [
            Part(
                "esp",
                f"tools/test_with_tasks.py engine/test_container_services.py {_DOCKER}",
                options="-k encrypted",
                needs_esp=True,
            )
        ],
    ],
    "test-runtimes": [[Part("runtimes", "runtimes", "-kernel")], [Part("kernel", "runtimes", "kernel")]],
    "test-vm": [[Part("vm", "vm")]],
}
"""The stages of each target. Stages run one after another, and the parts of a stage side by side."""


def run(stages: Sequence[Sequence[Part]], arguments: Sequence[str]) -> bool:
    """Run the stages, printing one part's output after the other. Report whether all tests passed."""
    _OUT.mkdir(exist_ok=True)
    temporary, statuses, summary = Path(tempfile.mkdtemp(prefix="tests-", dir="/tmp")), [], []
    for stage in stages:
        started = []
        for part in stage:
            with (log := _OUT / f"test-{part.name}.txt").open("w") as out:
                command = [*part.command(temporary), *arguments]
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
            started.append((part, process, log))
        for part, process, log in started:
            with subprocess.Popen(["tail", "-n", "+1", "-f", "-s", "0.2", f"--pid={process.pid}", log]):
                statuses.append(process.wait())
            last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
            summary.append(f"{part.name}: {last_line}")
    print(*summary, sep="\n")
    if arguments:  # they may select nothing in some parts
        statuses = [each for each in statuses if each != pytest.ExitCode.NO_TESTS_COLLECTED]
    if passed := set(statuses) == {0}:
        shutil.rmtree(temporary, ignore_errors=True)
    return passed


class _Coverage:
    """A pytest plugin that fails the collection if no target runs some test."""

    @pytest.hookimpl(tryfirst=True)  # before pytest lists the tests
    def pytest_collection_finish(self, session: pytest.Session) -> None:
        parts = {part: set(part.files()) for stages in TARGETS.values() for stage in stages for part in stage}

        def is_run(item: pytest.Item) -> bool:
            markers = {each.name for each in item.iter_markers()}
            return any(
                item.path in files and part.selects(item.path, markers) for part, files in parts.items()
            )

        if orphans := [each.nodeid for each in session.items if not is_run(each)]:
            pytest.exit("\n".join(["no target in tests/suites.py runs these tests:", *orphans]), 1)
        if not session.testsfailed:
            pytest.exit(f"each of {len(session.items)} tests belongs to a target", 0)


def main(target: str, *arguments: str) -> int:
    if target == "--check":
        return pytest.main(["-p", "no:cacheprovider", "--collect-only", "-qq"], plugins=[_Coverage()])
    return 0 if run(TARGETS[target], arguments) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
