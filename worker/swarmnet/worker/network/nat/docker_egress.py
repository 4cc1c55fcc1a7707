"""The egress restrictions of Docker's containers, as rules in their own namespaces.

Docker connects a container to docker_gwbridge only if none of its networks has a gateway. Rules on the host
would also hit the containers of other drivers on that bridge.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import structlog

from swarmnet.core.network.datapath.desired import Desired, DesiredSandbox, sandbox_name
from swarmnet.core.network.firewall.egress import CONTAINER_TABLE, container_rules
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.text.cidr import subnet_of
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces, in_namespace_at

log = structlog.get_logger()

_BRIDGE: Final = "docker_gwbridge"
_REMOVE: Final = f"add table inet {CONTAINER_TABLE}\ndelete table inet {CONTAINER_TABLE}"


class DockerEgress:
    """Keeps the rules in each Docker container that is on no network with open egress."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._applied: dict[tuple[str, str], str | None] = {}
        """The last commands by sandbox id and namespace, or None if they failed."""

    def update(self, desired: Desired | None, host: Netlink) -> None:
        """Install and remove rules. Call it while the sandboxes that are no longer desired still exist."""
        sandboxes = desired.sandboxes if desired else ()
        wanted = {(e.id, e.foreign.path): e for e in sandboxes if e.foreign and _is_dockers(e)}
        for key in self._applied.keys() - wanted.keys():
            del self._applied[key]
            with suppress(OSError), self._namespaces.entered(sandbox_name(key[0])):
                libnftables.run(_REMOVE)
        if not (desired and wanted and (bridge := rt.index_of(host, _BRIDGE))):
            return
        subnets = [subnet_of(each.address) for each in rt.list_addresses(host) if each.index == bridge]
        restrict = transaction(container_rules(subnets, desired.vxlan_port))
        for key, sandbox in wanted.items():
            before = self._applied.get(key, "")
            # The options of a lost network are unknown.
            is_open = sandbox.open_egress or (sandbox.unplugged and before == _REMOVE)
            if (commands := _REMOVE if is_open else restrict) == before:
                continue
            try:
                with in_namespace_at(key[1]):
                    libnftables.run(commands)
                self._applied[key] = commands
            except OSError as error:
                if before is not None:
                    log.warning("failed to restrict a container's egress", task=sandbox.id, error=str(error))
                self._applied[key] = None


def _is_dockers(sandbox: DesiredSandbox) -> bool:
    return any(not each.interface for each in (*sandbox.endpoints, *sandbox.unplugged))
