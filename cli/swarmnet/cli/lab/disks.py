"""The operations on a host's own disk. The host's init process carries them out, in host_disk.py."""

from typing import Literal, cast

from swarmnet.cli.lab import init_requests, power, processes
from swarmnet.cli.lab.instance import Host, Instance
from swarmnet.core.errors import FailedPrecondition

Action = Literal["attach", "fill", "freeze", "protect", "heal"]


def apply(lab: Instance, name: str, action: Action) -> None:
    host = lab.host(name)
    if action == "freeze":
        lab.require_on(host, "freeze the disk of")
    if action == "attach" and processes.on_host(lab, host):
        _attach_with_reboot(lab, host)
    else:
        _ask(lab, host, cast("init_requests.Request", f"{action}-disk"), action)


def _attach_with_reboot(lab: Instance, host: Host) -> None:
    """Attach the disk while the host is off, because running processes would keep the old files."""
    _ask(lab, host, "can-attach-disk", "attach")
    power.shutdown(lab, [host.name])
    try:
        _ask(lab, host, "attach-disk", "attach")
    finally:
        power.boot(lab, [host.name], wait=True)


def _ask(lab: Instance, host: Host, request: init_requests.Request, action: Action) -> None:
    if (answer := init_requests.exchange(lab, [host], request)[0]) != init_requests.YES:
        reason, _, hint = answer.decode().partition("\n")
        raise FailedPrecondition(f"cannot {action} the disk of {host.name}: {reason}", hint=hint.strip())
