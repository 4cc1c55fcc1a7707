"""Docker Engine API format of networks, and parsing of network requests."""

from collections.abc import Callable, Container, Iterable
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Choices, Filters, Predicates, has_label, matches_pattern
from swarmnet.core.docker.json_fields import Fields, reject_unread_fields
from swarmnet.core.docker.objects import Document, format_time, ordered
from swarmnet.core.docker.streams import parse_until
from swarmnet.core.docker.tasks import full_name
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.addressing.ipam import check_families, check_scope, subnet_document
from swarmnet.core.orchestrator.attached import is_external
from swarmnet.core.text.timestamps import seconds

VNIS: Final = "com.docker.network.driver.overlay.vxlanid_list"
MIRROR_DRIVER: Final = "swarmnet"
"""The driver name under which swarm networks appear in a worker's Docker engine."""
MIRROR_LABEL: Final = "swarmnet.network"
"""The label that holds the swarm's id of such a network, if it is attachable."""
BUILT_IN: Final = ("bridge", "host", "none")
"""The predefined local networks of every Docker engine."""

CHOICES: Final[Choices] = {"type": ("builtin", "custom"), "dangling": ("true", "1", "false", "0")}


def network_filters(used: Container[str]) -> Predicates[Document]:
    """Return the predicates for network filters. `used` has the IDs of the networks that are not dangling."""
    return {
        "id": lambda each, value: each["Id"].startswith(value),
        "name": lambda each, value: matches_pattern(each["Name"], value),
        "driver": lambda each, value: each["Driver"] == value,
        "scope": lambda each, value: each["Scope"] == value,
        "label": lambda each, value: has_label(each["Labels"], value),
        "type": lambda each, value: value.lower() == ("builtin" if each["Name"] in BUILT_IN else "custom"),
        "dangling": lambda each, value: (value.lower() in ("true", "1")) == (each["Id"] not in used),
    }


def network_document(network: types.Network, containers: Document | None = None) -> Document:
    """Return a network as Docker API JSON. `containers` maps IDs to its endpoints; lists omit it."""
    encrypted = {"encrypted": ""} if network.encrypted else {}
    given = {name: value for name, value in network.options.items() if name != "encrypted"}
    return {
        "Name": network.name,
        "Id": network.meta.id,
        "Created": format_time(network.meta.created_at),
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
        "Options": ordered({VNIS: str(network.vni), **given, **encrypted}),
        "Labels": ordered(network.labels) or None,
    }


def containers_document(network_id: str, tasks: Iterable[types.Task]) -> Document:
    """Return the `Containers` field of `docker network inspect`: the network's running tasks by ID."""
    return {task.meta.id: container_document(task, on) for task, on in _running_on(network_id, tasks)}


def container_document(task: types.Task, on: types.Attachment) -> Document:
    return {
        "Name": task.spec.hostname if is_external(task) else full_name(task),
        "EndpointID": task.meta.id,
        "MacAddress": on.mac,
        "IPv4Address": "" if ":" in on.address else on.address,
        "IPv6Address": on.address if ":" in on.address else on.address_v6,
    }


def services_document(
    network_id: str, services: Iterable[types.Service], tasks: Iterable[types.Task]
) -> Document:
    """Return the `Services` field of `docker network inspect --verbose`."""
    backends: dict[str, list[Document]] = {}
    for task, on in _running_on(network_id, tasks):
        backend = {
            "Name": full_name(task),
            "EndpointID": task.meta.id,
            "EndpointIP": on.address.split("/")[0],
        }
        backends.setdefault(task.service_id, []).append(backend)
    document = {}
    for service in (each for each in services if each.meta.id in backends and not each.spec.mesh):
        vips = (each.address for each in service.virtual_addresses if each.network_id == network_id)
        document[service.spec.name] = {
            "VIP": next(vips, "").split("/")[0],
            "Ports": [f"Target: {p.target}, Publish: {p.published}" for p in service.spec.endpoint.ports],
            "Tasks": backends[service.meta.id],
        }
    return document


def _running_on(network_id: str, tasks: Iterable[types.Task]) -> list[tuple[types.Task, types.Attachment]]:
    running = (task for task in tasks if task.state == types.TASK_STATE_RUNNING)
    return [(task, on) for task in running for on in task.attachments if on.network_id == network_id]


def is_engine_local(document: Document) -> bool:
    """Report whether a network listed by the Docker engine is local to that engine.

    The list also has the mirrors of swarm networks, which workers add.
    """
    return document["Scope"] != "swarm" and document.get("Driver") != MIRROR_DRIVER


def local_network_error(name: str) -> InvalidArgument:
    """Build the error for a service that requests a host-local network, which only Docker's swarm allows."""
    return InvalidArgument(
        f"cannot attach a service to network {name}: the network is local to each host",
        hint="Remove the network. To use a host port, pass --publish published=8080,target=80,mode=host.",
    )


def is_local(document: object) -> bool:
    """Report whether a network creation request is for a host-local network rather than a swarm network."""
    body = Fields(document)
    return body.text("Driver") != "overlay" and body.text("Scope") != "swarm"


def prunable(filters: Filters, now_s: float) -> Callable[[types.Network], bool]:
    """Return a predicate for the networks that `docker network prune` may remove if they are unused.

    Raise InvalidArgument for an invalid filter.
    """
    if unknown := filters.keys() - {"until", "label", "label!"}:
        raise InvalidArgument(f"Invalid filter '{min(unknown)}'")
    until = [parse_until(each, now_s) for each in filters.get("until", [])]
    without = filters.get("label!", [])

    def matches(network: types.Network) -> bool:
        labels = network.labels
        return (
            not network.ingress
            and all(seconds(network.meta.created_at) < each for each in until)
            and all(has_label(labels, each) for each in filters.get("label", []))
            and not any(has_label(labels, each) for each in without)
        )

    return matches


def network_request(document: object) -> control.CreateNetworkRequest:
    """Parse a Docker API request to create a network. Raise InvalidArgument for unsupported options."""
    body = Fields(document)
    driver = body.text("Driver") or "overlay"
    ipam = body.fields("IPAM")
    if ipam.text("Driver") not in ("", "default"):
        raise InvalidArgument("only the default IPAM driver is supported")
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
    reject_unread_fields(body, "networks")
    return request


def _subnet(config: Fields) -> types.Subnet:
    subnet = types.Subnet(
        cidr=config.text("Subnet"),
        gateway=config.text("Gateway"),
        ip_range=config.text("IPRange"),
        aux_addresses=config.labels("AuxiliaryAddresses"),
    )
    if not subnet.cidr and subnet.ListFields():
        raise InvalidArgument("a gateway, IP range or aux address requires a subnet", hint="Add --subnet.")
    return subnet


def _check_families(body: Fields, subnets: list[str]) -> None:
    """Raise InvalidArgument if EnableIPv4 or EnableIPv6 contradicts the address families of the subnets."""
    families = {":" in each for each in subnets} or {False}
    check_families(subnets, ipv6=body.flag("EnableIPv6"))
    if body.has("EnableIPv4") and not body.flag("EnableIPv4") and False in families:
        raise InvalidArgument(
            "a network with IPv4 disabled must have only IPv6 subnets",
            hint="Pass only IPv6 subnets, such as --subnet fd00:1::/64.",
        )
