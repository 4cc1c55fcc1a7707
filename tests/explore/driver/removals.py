"""A worker that is removed while its daemon is stopped, and whose task misses its network's encryption."""

from typing import Final

from tests.explore.driver import requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, visitor

_INVARIANT: Final = "plaintext_is_reported"
_SENDER: Final = "until exec 3>/dev/udp/collector/514; do sleep 1; done; while sleep 1; do echo log >&3; done"


def abandon(swarm: Swarm, host: str, other: str, *, encrypts_first: bool) -> None:
    """Check the warning and `status`, and end the plaintext as the warning says."""

    def task(name: str, on: str, script: str):
        words = "--network=late", f"--constraint=node.hostname=={on}", "host", "bash", "-c", script
        return visitor(swarm, name, *words, until=is_running)

    def reports() -> list[str]:
        status = " ".join(swarm.attempt("status").out.split())
        return [status] * (f"sends plaintext of encrypted network late to {other}" in status)

    def remove_network() -> list[str]:
        return swarm.attempt("network", "rm", "late").err.splitlines()  # in use until its tasks have ended

    requests.await_calm(swarm)
    swarm.command("network", "create", "--opt=encrypted=false", "late")
    with task("collector", other, "exec sleep 1d"), task("sender", host, _SENDER):
        swarm.command("node", "wait")
        swarm.lab.kill(host, daemon="worker")
        if encrypts_first:
            swarm.command("network", "update", "--opt=encrypted", "--detach", "late")
        is_down = "node", "inspect", "--format={{.Status.State}}", host
        waits.until_none(swarm, _INVARIANT, lambda: [f"{host} is up"] * ("ready" in swarm.command(*is_down)))
        removal = swarm.attempt("node", "rm", "--force", host)
        has_warned = removal.status == 0 and "plaintext" in removal.err
        require_none(_INVARIANT, [] if has_warned else [f"node rm gave no warning: {removal}"])
        swarm.command("network", "update", "--opt=encrypted", "late")
        waits.until_none(swarm, _INVARIANT, lambda: [] if reports() else ["status reports no plaintext"])
        swarm.lab.start(host, daemon="worker")
        swarm.attempt("swarm", "leave", "--worker", on=host)  # fails if the worker has learned of its removal
        waits.until_none(swarm, _INVARIANT, reports)
    waits.until_none(swarm, "commands_succeed", remove_network)
