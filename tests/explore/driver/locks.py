"""Commands that fail on a locked manager, and must erase nothing (docs/cluster.md, "Autolock")."""

import socket
from typing import Final

from tests.explore.driver import waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import inside
from tests.explore.driver.swarm import Swarm
from tests.explore.model.state import SWARM_PORT, host_address

_INVARIANT: Final = "failed_commands_erase_nothing"


def lock(swarm: Swarm, host: str) -> None:
    _set_autolock(swarm, host, "true")
    (swarm.lab.folder / "unlock-key").write_text(swarm.command("swarm", "unlock-key", "-q"))
    (swarm.lab.folder / "token").write_text(swarm.command("swarm", "join-token", "-q", "manager").strip())
    swarm.lab.kill(host, daemon="manager")
    swarm.lab.start(host, daemon="manager")


def unlock(swarm: Swarm, host: str) -> None:
    lab = swarm.lab
    command = ["sh", "-c", 'swarmnet swarm unlock < "$0"', str(lab.folder / "unlock-key")]
    with inside(lab.network_namespace(lab.host(host), "")):
        blocker = socket.create_server(("", SWARM_PORT))
    with blocker:
        status = lab.run(host, command).returncode
    require_none(_INVARIANT, ["`swarm unlock` succeeded although its port is busy"] * (not status))
    token = (lab.folder / "token").read_text()
    for words in (["init"], ["join", f"--token={token}", f"{host_address(host)}:2378"]):
        status = swarm.attempt("swarm", *words, on=host).status
        require_none(_INVARIANT, [f"`swarm {words[0]}` succeeded on a locked manager"] * (not status))
    done = lab.run(host, command)
    require_none(_INVARIANT, [f"the second `swarm unlock` failed: {done.stderr}"] * bool(done.returncode))
    _set_autolock(swarm, host, "false")


def _set_autolock(swarm: Swarm, host: str, value: str) -> None:
    """Change the lock, and wait until it is on the disk. The model may have no serving manager yet."""
    result = swarm.attempt("swarm", "update", f"--autolock={value}", on=host)
    require_none("commands_succeed", [f"swarmnet swarm update: {result.err}"] * bool(result.status))

    def behind() -> list[str]:
        listed = swarm.attempt("node", "ls", "--format={{.Lock}}", on=host)
        return [f"the lock is {listed.out}{listed.err}"] * bool(listed.status or "behind" in listed.out)

    waits.until_none(swarm, "commands_succeed", behind)
