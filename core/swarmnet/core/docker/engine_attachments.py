"""Rewriting of container creation requests for standalone containers on attachable swarm networks.

The container joins the network namespace of an attachment that the worker has set up. Options that need a
namespace of the container's own are rejected by name.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from swarmnet.core.docker.json_fields import is_set
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_NAME_LENGTH
from swarmnet.core.orchestrator.privileges import DEFAULT_CAPABILITIES, OPTIONAL_CAPABILITIES, capability_name

LABEL: Final = "swarmnet.place"
"""The label on a standalone container that holds the task id of its attachment."""
TASK_LABEL: Final = "swarmnet.task"
"""The label with the task's id, set on both of its containers."""
_UNSUPPORTED_HOST_CONFIG: Final = {
    "PortBindings": "-p: only services publish ports",
    "PublishAllPorts": "-P: only services publish ports",
    "Links": "--link: use the other container's hostname",
    "Dns": "--dns",
    "DnsSearch": "--dns-search",
    "DnsOptions": "--dns-option",
    "ExtraHosts": "--add-host",
    "Privileged": "--privileged: it could reconfigure its network",
}
_UNSUPPORTED_ENDPOINT: Final = {
    "IPAMConfig": "--ip: the swarm assigns addresses",
    "MacAddress": "--mac-address",
    "Links": "--link: use the other container's hostname",
    "DriverOpts": "driver options",
}
_RESTART_ON_BOOT: Final = ("always", "unless-stopped")
"""Restart policies that start a container after a host reboot, when its attachment no longer exists."""


class AttachedContainerRequest:
    """A `containers/create` request for a standalone container on an attachable network.

    The constructor raises InvalidArgument, naming the option, if the request uses an unsupported one.
    """

    def __init__(self, document: object, network: str, name: str = "") -> None:
        self._body = _CaseInsensitiveObject(document)
        self._host = _CaseInsensitiveObject(self._body.get("HostConfig"))
        self._endpoints = _CaseInsensitiveObject(
            _CaseInsensitiveObject(self._body.get("NetworkingConfig")).get("EndpointsConfig")
        )
        self._network = network
        self.hostname = str(self._body.get("Hostname") or name.removeprefix("/")[:MAX_NAME_LENGTH])
        """The container's hostname, which is also its DNS name on the network."""
        for option in self._unsupported_options():
            raise InvalidArgument(
                f"a container on network {network} cannot have {option}",
                hint="Remove the option, or create a service: see `docker service create --help`.",
            )

    def _unsupported_options(self) -> Iterator[str]:
        yield from (
            option for name, option in _UNSUPPORTED_HOST_CONFIG.items() if is_set(self._host.get(name))
        )
        for name in map(str, self._host.get("CapAdd") or ()):
            if capability_name(name) not in DEFAULT_CAPABILITIES | OPTIONAL_CAPABILITIES:
                yield f"--cap-add {name}: it could reconfigure its network"
        if is_set(self._body.get("MacAddress")):
            yield _UNSUPPORTED_ENDPOINT["MacAddress"]
        for endpoint in map(_CaseInsensitiveObject, self._endpoints.values.values()):
            yield from (
                option for name, option in _UNSUPPORTED_ENDPOINT.items() if is_set(endpoint.get(name))
            )
        if len(self._endpoints.values) > 1:
            yield "additional networks"
        if (
            policy := _CaseInsensitiveObject(self._host.get("RestartPolicy")).get("Name")
        ) in _RESTART_ON_BOOT:
            yield f"--restart {policy}: its attachment does not survive a host reboot"

    def warnings(self) -> list[str]:
        """Return warnings for the ignored options: a domain name, and aliases other than the hostname."""
        names = [
            name
            for endpoint in map(_CaseInsensitiveObject, self._endpoints.values.values())
            for name in endpoint.get("Aliases") or ()
        ]
        warnings = [
            f"alias {name} will not resolve on network {self._network}"
            for name in names
            if name != self.hostname
        ]
        if self._body.get("Domainname"):
            warnings.append(f"--domainname has no effect on network {self._network}")
        return warnings

    def rewritten(self, task_id: str, container_id: str) -> Document:
        """Return the request rewritten to share the network namespace of the container `container_id`.

        That container holds the namespace of the attachment `task_id`, which is recorded in a label.
        """
        host = self._host.with_(NetworkMode=f"container:{container_id}")
        labels = {**(self._body.get("Labels") or {}), LABEL: task_id}
        changed = self._body.with_(HostConfig=host, Labels=labels)
        dropped = ("hostname", "domainname", "networkingconfig", "exposedports", "macaddress")
        return {name: value for name, value in changed.items() if name.lower() not in dropped}


class _CaseInsensitiveObject:
    """A JSON object with case-insensitive keys, as the Docker engine reads it."""

    def __init__(self, value: object) -> None:
        self.values: Document = value if isinstance(value, dict) else {}

    def get(self, name: str) -> Any:
        return next((each for key, each in self.values.items() if key.lower() == name.lower()), None)

    def with_(self, **changed: object) -> Document:
        lowered = {name.lower() for name in changed}
        return {key: each for key, each in self.values.items() if key.lower() not in lowered} | changed
