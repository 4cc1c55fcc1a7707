"""Containers of the host's engine on attachable networks of the swarm, as the engine is asked for them.

Each container joins the network namespace of a place, which a worker has made. So options that docker would
apply to a network of its own are refused by name.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.reading import is_said
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.privileges import DEFAULT_CAPABILITIES, OPTIONAL_CAPABILITIES, capability_name

LABEL: Final = "swarmnet.place"
TASK_LABEL: Final = "swarmnet.task"
_HOST: Final = {
    "PortBindings": "-p: a service publishes ports",
    "PublishAllPorts": "-P: a service publishes ports",
    "Links": "--link: names are of services",
    "Dns": "--dns",
    "DnsSearch": "--dns-search",
    "DnsOptions": "--dns-option",
    "ExtraHosts": "--add-host",
    "Privileged": "--privileged: it could undo its network",
}
_ENDPOINT: Final = {
    "IPAMConfig": "--ip: the swarm chooses addresses",
    "MacAddress": "--mac-address",
    "Links": "--link: names are of services",
    "DriverOpts": "driver options",
}
_BOOTS: Final = ("always", "unless-stopped")
"""Restart policies that start a container again with its host, where its place is gone then."""


class Asked:
    """The body of `containers/create`. InvalidArgument names the option that a container on this network
    cannot have."""

    def __init__(self, document: object, network: str) -> None:
        self._body = _Keys(document)
        self._host = _Keys(self._body.get("HostConfig"))
        self._endpoints = _Keys(_Keys(self._body.get("NetworkingConfig")).get("EndpointsConfig"))
        self._network = network
        self.hostname = str(self._body.get("Hostname") or "")
        for refused in self._refused():
            raise InvalidArgument(
                f"a container on network {network} cannot have {refused}",
                hint="Make it a service: `docker service create --help`.",
            )

    def _refused(self) -> Iterator[str]:
        yield from (why for name, why in _HOST.items() if is_said(self._host.get(name)))
        for name in map(str, self._host.get("CapAdd") or ()):
            if capability_name(name) not in DEFAULT_CAPABILITIES | OPTIONAL_CAPABILITIES:
                yield f"--cap-add {name}: it could undo its network"
        if is_said(self._body.get("MacAddress")):
            yield _ENDPOINT["MacAddress"]
        for endpoint in map(_Keys, self._endpoints.values.values()):
            yield from (why for name, why in _ENDPOINT.items() if is_said(endpoint.get(name)))
        if len(self._endpoints.values) > 1:
            yield "other networks as well"
        if (policy := _Keys(self._host.get("RestartPolicy")).get("Name")) in _BOOTS:
            yield f"--restart {policy}: it would not come back with its host"

    def warnings(self) -> list[str]:
        """Warnings about options that have no effect, and that a container can do without."""
        names = [
            name
            for endpoint in map(_Keys, self._endpoints.values.values())
            for name in endpoint.get("Aliases") or ()
        ]
        return [f"nobody on network {self._network} finds it by the name {name}" for name in names]

    def placed(self, task_id: str, container_id: str) -> Document:
        """The request, changed for the network namespace of the place `task_id`, which the container
        `container_id` has."""
        host = self._host.with_(NetworkMode=f"container:{container_id}")
        labels = {**(self._body.get("Labels") or {}), LABEL: task_id}
        changed = self._body.with_(HostConfig=host, Labels=labels)
        gone = ("hostname", "domainname", "networkingconfig", "exposedports", "macaddress")
        return {name: value for name, value in changed.items() if name.lower() not in gone}


class _Keys:
    """A JSON object whose keys are read in any case, as the engine does."""

    def __init__(self, value: object) -> None:
        self.values: Document = value if isinstance(value, dict) else {}

    def get(self, name: str) -> Any:
        return next((each for key, each in self.values.items() if key.lower() == name.lower()), None)

    def with_(self, **changed: object) -> Document:
        lowered = {name.lower() for name in changed}
        return {key: each for key, each in self.values.items() if key.lower() not in lowered} | changed
