"""The docker CLI and `swarmnet stack` produce the same swarm state for eleven stack files.

Each file is deployed, deployed again, changed, pruned and removed.
"""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from tests.tools.client import Docker
from tests.tools.stack_state import connect, snapshot, snapshot_lines, stack_swarm
from tests.tools.swarm import CLIENTS, serve
from tests.unit.fake_swarm import Host, make_host

from swarmnet.manager.store import Store

FOLDER: Final = Path(__file__).parent / "stacks"
STACKS: Final = sorted(path.name for path in FOLDER.glob("*.yml") if path.name != "gone.yml")
PAIRS: Final = [
    (file, program)
    for file in STACKS
    for program in CLIENTS
    if (file, program) != ("jobs.yml", "/usr/bin/docker")  # 20.10 has no jobs in stacks
]


@pytest.fixture
def ours() -> Store:
    return stack_swarm()


@pytest.fixture
def host(
    ours: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    """Yield a host whose `swarmnet` CLI is connected to the swarm `ours`."""
    for made in make_host(tmp_path, capsys, monkeypatch):
        connect(made.manager(), ours)
        yield made


@pytest.mark.parametrize(("file", "program"), PAIRS)
async def test_docker_and_swarmnet_stack_produce_the_same_state(
    file: str, program: str, ours: Store, host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = await asyncio.to_thread(stack_swarm)
    monkeypatch.setenv("EMAIL", "me@example.org")
    before = snapshot(theirs)
    assert before == snapshot(ours)
    (tmp_path / "docker").mkdir()
    async with serve(theirs, tmp_path / "docker", program) as docker:
        versions = set()
        for step, files in (("1", [file, "gone.yml"]), ("1", [file, "gone.yml"]), ("2", [file])):
            monkeypatch.setenv("STEP", step)
            options = [option for name in files for option in ("-c", str(FOLDER / name))]
            warned = await _deploy(docker, "--prune", "--resolve-image=never", *options, "st", STEP=step)
            result = await asyncio.to_thread(host.swarmnet, "stack", "deploy", "--prune", *options, "st")
            assert result.status == 0, result.err
            assert snapshot_lines(theirs) == snapshot_lines(ours)
            assert _key_warnings(result.err) == _key_warnings(warned)
            versions.add(json.dumps({name: each["specVersion"] for name, each in _services(ours).items()}))
        assert len(versions) == 2  # the second deployment changed nothing
        assert "Service st_gone" not in _services(ours)
        await docker.ask("stack", "rm", "st")
        assert (await asyncio.to_thread(host.swarmnet, "stack", "rm", "st")).status == 0
    assert snapshot(theirs) == snapshot(ours) == before


def _key_warnings(stderr: str) -> list[str]:
    """Return the warnings about the files' keys, without other notices that some docker releases print."""
    return re.findall(
        r"Ignoring .*|^\w+: (?:Setting|Exposing) .*|\w+ \w+: \S+ is deprecated in favor of [\w.]+",
        stderr,
        re.MULTILINE,
    )


def _services(swarm: Store) -> dict[str, Any]:
    return {name: each for name, each in snapshot(swarm).items() if name.startswith("Service st_")}


async def _deploy(docker: Docker, *arguments: str, **variables: str) -> str:
    """Run `docker stack deploy`, and return its warnings."""
    variables |= {"EMAIL": "me@example.org", "HOME": "/root"}
    status, _, error = await docker.run("stack", "deploy", *arguments, **variables)
    assert status == 0, error
    return error
