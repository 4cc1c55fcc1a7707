"""A backup, and its restore after the loss of all managers (docs/recovery.md)."""

import secrets

from tests.explore.driver import requests
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.model.state import host_address


def back_up(swarm: Swarm) -> None:
    requests.await_calm(swarm)
    (swarm.lab.folder / "passphrase").write_text(secrets.token_hex())
    (swarm.lab.folder / "backup").unlink(missing_ok=True)
    swarm.command("swarm", "backup", *_files(swarm))


def restore(swarm: Swarm, host: str, *keep_workers: str) -> None:
    def run(*words: str, on: str = host) -> str:  # the model has no serving manager yet
        result = swarm.attempt(*words, on=on)
        require_none(
            "commands_succeed", [f"swarmnet {words[0]} {words[1]}: {result.err}"] * bool(result.status)
        )
        return result.out.strip()

    def start_anew(manager: str) -> None:
        swarm.erase_state(manager, "manager")
        swarm.lab.start(manager, daemon="manager")

    start_anew(host)
    run("swarm", "restore", *keep_workers, *_files(swarm))
    for each in () if keep_workers else swarm.model.setup.workers:
        run("node", "update", "--availability=active", each)
    token = run("swarm", "join-token", "-q", "manager")
    for other in (each for each in swarm.model.setup.manager_hosts if each != host):
        start_anew(other)
        run("swarm", "join", f"--token={token}", f"{host_address(host)}:2378", on=other)


def _files(swarm: Swarm) -> tuple[str, str]:
    return f"--passphrase-file={swarm.lab.folder}/passphrase", f"{swarm.lab.folder}/backup"
