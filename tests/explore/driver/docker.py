"""A real Docker engine on one worker's host, and its containers, which all have `--restart always`."""

import io
import json
import subprocess
import tarfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from tests.engine.engine import Engine, host_of
from tests.explore.driver.failure import Stuck
from tests.explore.model.state import ATTACHED, ENGINE_HOST, Endpoint, Model

from swarmnet.lab import Lab

_IMAGE: Final = "usr:1"
"""An image with only links into /usr, which the containers get from the host."""
_RUN: Final = 'export SWARMNET_TASK_ID="$0-$(cut -c-8 /proc/sys/kernel/random/uuid)"; exec "$@"'
_ANSWER_S: Final = 150


class Docker:
    def __init__(self, lab: Lab, server: Sequence[str], *, live_restore: bool) -> None:
        (folder := lab.folder / "engine").mkdir()
        (folder / "log").symlink_to(lab.logs / "dockerd.log")
        self.engine = Engine(folder, host_of(lab, ENGINE_HOST), live_restore=live_restore)
        self.worker_options = ["--docker-host", self.engine.url]
        self._server = server
        self.engine.start()
        self.engine.docker("import", "-", _IMAGE, given=_links())
        lab.stop(ENGINE_HOST)
        lab.start(ENGINE_HOST, options=self.worker_options)

    def command(self, *words: str) -> str:
        """Run a `docker` command that the manual accepts."""
        self._await_engine()
        try:
            return self.engine.docker(*words)
        except (AssertionError, subprocess.TimeoutExpired) as error:
            raise Stuck("commands_succeed", f"docker {' '.join(words[:3])}: {str(error)[:600]}") from None

    def await_network(self, name: str, id_: str) -> None:
        deadline = time.monotonic() + _ANSWER_S
        while id_ not in self.command("network", "ls", f"--filter=name=^{name}$", "--format={{.Labels}}"):
            if time.monotonic() > deadline:
                raise Stuck("engine_lists_networks", f"the engine lacks {name}, or has an earlier one")
            time.sleep(0.3)

    def run(self, name: str, network: str, options: Sequence[str]) -> None:
        options = [*options, "--restart=always", "--stop-signal=KILL", "--volume=/usr:/usr:ro", _IMAGE]
        command = ["sh", "-c", _RUN, name, *self._server]
        self.command("run", "-d", f"--name={name}", f"--network={network}", *options, *command)

    def inspect(self, model: Model) -> Iterator[Endpoint | str]:
        """Yield each of the model's containers, or else why it does not run."""
        if not (names := model.docker_containers()):
            return
        for each in json.loads(self.command("inspect", *names)):
            yield _endpoint(each) or f"{each['Name']} is {each['State']['Status']}: {each['State']['Error']}"

    def _await_engine(self) -> None:
        deadline = time.monotonic() + _ANSWER_S
        while not self.engine.answers():
            if time.monotonic() > deadline:
                raise Stuck("engine_starts", f"the engine has not answered for {_ANSWER_S} s")
            time.sleep(0.3)


def _endpoint(container: dict[str, Any]) -> Endpoint | None:
    process = Path(f"/proc/{container['State']['Pid']}")
    try:
        variables = dict(each.partition("=")[::2] for each in (process / "environ").read_text().split("\0"))
    except OSError:
        return None
    if not (id_ := variables.get("SWARMNET_TASK_ID")):
        return None
    addresses = {
        name: list(filter(None, (each["IPAddress"], each["GlobalIPv6Address"])))
        for name, each in container["NetworkSettings"]["Networks"].items()
    }
    return Endpoint(id_, container["Name"][1:], ATTACHED, ENGINE_HOST, addresses, f"{process}/ns/net")


def _links() -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name in ("bin", "lib", "lib64"):
            link = tarfile.TarInfo(name)
            link.type, link.linkname = tarfile.SYMTYPE, f"usr/{name}"
            tar.addfile(link)
    return packed.getvalue()
