"""Networks, as docker's clients read and ask for them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Choices, Filters, Tests, has_label
from swarmnet.core.docker.objects import Document, moment, ordered
from swarmnet.core.docker.reading import Fields, refuse_rest
from swarmnet.core.docker.streams import parse_until
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.ipam import check_families, check_scope, subnet_document
from swarmnet.core.text.timestamps import seconds

_VNIS: Final = "com.docker.network.driver.overlay.vxlanid_list"
SHOWN: Final = "swarmnet"
"""The driver of swarm networks in a worker's engine."""
BUILT_IN: Final = ("bridge", "host", "none")
"""The networks that each engine has for itself."""

TESTS: Final[Tests[Document]] = {
    "id": lambda each, value: each["Id"].startswith(value),
    "name": lambda each, value: value in each["Name"],
    "driver": lambda each, value: each["Driver"] == value,
    "scope": lambda each, value: each["Scope"] == value,
    "label": lambda each, value: has_label(each["Labels"], value),
    "type": lambda each, value: value.lower() == ("builtin" if each["Name"] in BUILT_IN else "custom"),
    "dangling": lambda each, value: (value.lower() in ("true", "1")) == (not each["Containers"]),
}
CHOICES: Final[Choices] = {"type": ("builtin", "custom"), "dangling": ("true", "1", "false", "0")}


def network_document(network: types.Network, containers: Document | None = None) -> Document:
    """Docker's JSON of a network. `containers`: its tasks by id, which lists leave out."""
    encrypted = {"encrypted": ""} if network.encrypted else {}
    given = {name: value for name, value in network.options.items() if name != "encrypted"}
    return {
        "Name": network.name,
        "Id": network.meta.id,
        "Created": moment(network.meta.created_at),
        "Scope": "swarm",
        "Driver": "overlay",
        "EnableIPv4": any(":" not in each.cidr for each in network.subnets),
        "EnableIPv6": any(":" in each.cidr for each in network.subnets),
        "IPAM": {
            "Driver": "default",
            "Options": None,
            "Config": [subnet_document(each) for each in network.subnets],
        },
        "Internal": network.internal,
        "Attachable": network.attachable,
        "Ingress": network.ingress,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": containers,
        "Options": ordered({_VNIS: str(network.vni), **given, **encrypted}),
        "Labels": ordered(network.labels) or None,
    }


def endpoint_document(task: types.Task, name: str, on: types.Attachment) -> Document:
    """A task, as `docker network inspect` lists the containers of a network."""
    return {
        "Name": name,
        "EndpointID": task.meta.id,
        "MacAddress": on.mac,
        "IPv4Address": "" if ":" in on.address else on.address,
        "IPv6Address": on.address if ":" in on.address else on.address_v6,
    }


def is_engines(document: Document) -> bool:
    """Whether a network in an engine's list is its own. Workers add the swarm's networks there, to refuse
    containers on them."""
    return document["Scope"] != "swarm" and document.get("Driver") != SHOWN


def not_for_services(name: str) -> InvalidArgument:
    """The error for a service on one of the networks of its host, which docker's swarm allows."""
    return InvalidArgument(
        f"no service can be on network {name}, which is its host's own",
        hint="Leave it out. For a port of the host itself: --publish published=8080,target=80,mode=host.",
    )


def is_local(document: object) -> bool:
    """Whether the request is for a network that only the engine of this host makes."""
    body = Fields(document)
    return body.text("Driver") != "overlay" and body.text("Scope") != "swarm"


def prunable(filters: Filters, now_s: float) -> Callable[[types.Network], bool]:
    """The test for the networks that `docker network prune` removes if nothing uses them. InvalidArgument for
    an invalid filter."""
    if unknown := filters.keys() - {"until", "label", "label!"}:
        raise InvalidArgument(f"Invalid filter '{min(unknown)}'")
    until = [parse_until(each, now_s) for each in filters.get("until", [])]
    without = filters.get("label!", [])

    def wanted(network: types.Network) -> bool:
        labels = network.labels
        return (
            not network.ingress
            and all(seconds(network.meta.created_at) < each for each in until)
            and all(has_label(labels, each) for each in filters.get("label", []))
            and not any(has_label(labels, each) for each in without)
        )

    return wanted


def network_request(document: object) -> control.CreateNetworkRequest:
    """Reads a request to create a network. InvalidArgument for what a swarm network cannot have."""
    body = Fields(document)
    driver = body.text("Driver") or "overlay"
    ipam = body.fields("IPAM")
    if ipam.text("Driver") not in ("", "default"):
        raise InvalidArgument("swarmnet chooses addresses by itself: there is no other IPAM driver")
    details = [_subnet(each) for each in ipam.objects("Config")]
    subnets = [each.cidr for each in details if each.cidr]
    request = control.CreateNetworkRequest(
        name=body.text("Name"),
        driver=driver,
        options=body.labels("Options"),
        subnets=subnets,
        details=(each for each in details if each.gateway or each.ip_range or each.aux_addresses),
        labels=body.labels("Labels"),
        internal=body.flag("Internal"),
        attachable=body.flag("Attachable"),
        ingress=body.flag("Ingress"),
    )
    _check_families(body, subnets)
    check_scope(body.text("Scope"))
    body.ignore("CheckDuplicate")
    refuse_rest(body, "networks")
    return request


def _subnet(config: Fields) -> types.Subnet:
    said = types.Subnet(
        cidr=config.text("Subnet"),
        gateway=config.text("Gateway"),
        ip_range=config.text("IPRange"),
        aux_addresses=config.labels("AuxiliaryAddresses"),
    )
    if not said.cidr and said.ListFields():
        raise InvalidArgument(
            "a gateway, range or aux address without its subnet", hint="Give --subnet, too."
        )
    return said


def _check_families(body: Fields, subnets: list[str]) -> None:
    """A network has the IP versions of its subnets. InvalidArgument if the request asks for others."""
    families = {":" in each for each in subnets} or {False}
    check_families(subnets, ipv6=body.flag("EnableIPv6"))
    if body.has("EnableIPv4") and not body.flag("EnableIPv4") and False in families:
        raise InvalidArgument(
            "a network without IPv4 has IPv6 subnets alone", hint="Use --subnet fd00:1::/64 only."
        )
