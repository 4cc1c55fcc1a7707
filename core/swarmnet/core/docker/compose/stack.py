"""Parsing of stack files, and the plan of swarm objects that deploying a stack requires."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from swarmnet.core.docker.compose.interpolation import escape_dollars, interpolate
from swarmnet.core.docker.compose.merging import merge_service, merge_values
from swarmnet.core.docker.compose.services import DEPRECATED, IGNORED, Service, StackContext, read_service
from swarmnet.core.docker.compose.specs import Scope, service_spec
from swarmnet.core.docker.compose.values import Section, flag, labels, text
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument

_KINDS: Final = ("networks", "volumes", "secrets", "configs")
_DEFAULT: Final = "default"


@dataclass
class Stack:
    """The merged contents of a stack's files, keyed by object name. Services use the long syntax."""

    services: dict[str, Service] = field(default_factory=dict)
    networks: dict[str, Any] = field(default_factory=dict)
    volumes: dict[str, Any] = field(default_factory=dict)
    secrets: dict[str, Any] = field(default_factory=dict)
    configs: dict[str, Any] = field(default_factory=dict)

    def document(self) -> Document:
        """Return the stack as the contents of one equivalent stack file."""
        return {name: escape_dollars(value) for name, value in vars(self).items() if value}


def read_stack(files: Iterable[Any], place: StackContext) -> Stack:
    """Build a stack from parsed YAML files, each overriding the earlier ones.

    Raise InvalidArgument if a file is invalid.
    """
    stack = Stack()
    for given in files:
        body = Section(given, "the file")
        body.take("version")
        body.take("name")
        for name, value in Section(
            interpolate(body.take("services"), place.environment, "services"), "services"
        ).items():
            service = read_service(value, f"services.{name}", place)
            stack.services[name] = merge_service(stack.services.get(name, {}), service)
        for kind in _KINDS:
            definitions = Section(interpolate(body.take(kind), place.environment, kind), kind)
            for name, value in definitions.items():
                known = getattr(stack, kind)
                known[name] = merge_values(known.get(name), value)
        if unknown := body.unread():
            raise InvalidArgument(
                f"unknown keys in the file: {', '.join(each.rpartition('.')[2] for each in unknown)}",
                hint="Prefix custom keys with `x-`.",
            )
    if not stack.services:
        raise InvalidArgument("the stack has no services", hint="Define at least one under `services`.")
    return stack


def ignored_key_warnings(stack: Stack) -> list[str]:
    """Return the docker CLI's warnings about the unsupported and deprecated keys that the stack uses."""
    used = {key for service in stack.services.values() for key in service}
    lines = list(_external_name_warnings(stack))
    if found := sorted(used & set(IGNORED)):
        lines.append(f"Ignoring unsupported options: {', '.join(found)}")
    if old := [f"{key}: {why}" for key, why in DEPRECATED.items() if key in used]:
        lines.append("\n\n".join(("Ignoring deprecated options:", *old)))
    return lines


def _external_name_warnings(stack: Stack) -> Iterator[str]:
    for kind in _KINDS:
        noun = kind.removesuffix("s")
        for key, value in getattr(stack, kind).items():
            if isinstance(value, dict) and isinstance(value.get("external"), dict):
                yield f"{noun} {key}: {noun}.external.name is deprecated in favor of {noun}.name"


class BlobFile(NamedTuple):
    """A secret or config that the stack creates from a file."""

    name: str
    labels: dict[str, str]
    file: str
    template_driver: str


@dataclass(frozen=True)
class RequiredObjects:
    """The networks, secrets and configs that a stack creates.

    `external` lists, by kind, the names of the objects that must already exist.
    """

    networks: list[Document]
    secrets: list[BlobFile]
    configs: list[BlobFile]
    external: dict[str, list[str]]


class Plan:
    """The swarm objects needed to deploy a stack under a given name."""

    def __init__(self, name: str, stack: Stack) -> None:
        self.name = name
        self._stack = stack
        used = {
            each for service in stack.services.values() for each in service.get("networks") or {_DEFAULT: {}}
        }
        given = stack.networks | {_DEFAULT: stack.networks.get(_DEFAULT)}
        self._networks = {key: value for key, value in given.items() if key in used}
        self._external: dict[str, list[str]] = {kind: [] for kind in _KINDS}
        objects = {kind: self._networks if kind == "networks" else getattr(stack, kind) for kind in _KINDS}
        self._names = {
            kind: {key: self._name(kind, key, each) for key, each in definitions.items()}
            for kind, definitions in objects.items()
        }
        self._scope = Scope(name, self._names, {})

    def _name(self, kind: str, key: str, value: Any) -> str:
        section = Section(value, f"{kind}.{key}")
        external: Any = section.take("external")
        name = text(section.take("name"), section.where("name"))
        if isinstance(external, dict):
            name, external = text(external.get("name"), section.path) or name, True
        if external is not None and flag(external, section.where("external")):
            section.end()
            self._external[kind].append(name or key)
            return name or key
        return name or f"{self.name}_{key}"

    def required_objects(self) -> RequiredObjects:
        own_names = {
            kind: set(names.values()) - set(self._external[kind]) for kind, names in self._names.items()
        }
        return RequiredObjects(
            [
                self._network(key)
                for key, name in self._names["networks"].items()
                if name in own_names["networks"]
            ],
            [
                self._blob("secrets", key)
                for key, name in self._names["secrets"].items()
                if name in own_names["secrets"]
            ],
            [
                self._blob("configs", key)
                for key, name in self._names["configs"].items()
                if name in own_names["configs"]
            ],
            self._external,
        )

    def services(self, ids: Mapping[str, str]) -> list[Document]:
        """Return the Docker API spec of each service. `ids` maps `secrets/NAME` and `configs/NAME` to IDs."""
        scope = Scope(self.name, self._names, ids)
        volumes = {key: self._volume(key) for key in self._names["volumes"]}
        return [service_spec(name, each, scope, volumes) for name, each in self._stack.services.items()]

    def _definition(self, kind: str, key: str, definitions: Mapping[str, Any]) -> Section:
        """Return the stack file's section for a network, volume, secret or config that the stack creates.

        Its `name` and `external` keys are marked as already read.
        """
        section = Section(definitions[key], f"{kind}.{key}")
        section.take("name")
        section.take("external")  # false
        return section

    def _network(self, key: str) -> Document:
        section = self._definition("networks", key, self._networks)
        document: Document = {
            "Name": self._names["networks"][key],
            "Driver": text(section.take("driver"), section.path) or "overlay",
            "Options": labels(section.take("driver_opts"), section.where("driver_opts")),
            "Labels": self._scope.labelled(labels(section.take("labels"), section.where("labels"))),
        }
        for name, into in (
            ("attachable", "Attachable"),
            ("internal", "Internal"),
            ("enable_ipv6", "EnableIPv6"),
        ):
            if name in section:
                document[into] = flag(section.take(name), section.where(name))
        ipam = section.section("ipam")
        ranges = ipam.sections("config")
        document["IPAM"] = {
            "Driver": text(ipam.take("driver"), ipam.path),
            "Config": [
                {
                    "Subnet": text(subnet.take("subnet"), subnet.where("subnet")),
                    "Gateway": text(subnet.take("gateway"), subnet.where("gateway")),
                    "IPRange": text(subnet.take("ip_range"), subnet.where("ip_range")),
                    "AuxiliaryAddresses": labels(subnet.take("aux_addresses"), subnet.where("aux_addresses")),
                }
                for subnet in ranges
            ],
        }
        for each in (*ranges, ipam):
            each.end()
        section.end()
        return document

    def _volume(self, key: str) -> Document:
        """Return the VolumeOptions for mounts of a volume. They are empty for an external volume."""
        if self._names["volumes"][key] in self._external["volumes"]:
            return {}
        section = self._definition("volumes", key, self._stack.volumes)
        document: Document = {
            "Labels": self._scope.labelled(labels(section.take("labels"), section.where("labels")))
        }
        driver, options = (
            text(section.take("driver"), section.path),
            labels(section.take("driver_opts"), section.path),
        )
        if driver or options:
            document["DriverConfig"] = {"Name": driver, "Options": options}
        section.end()
        return document

    def _blob(self, kind: str, key: str) -> BlobFile:
        section = self._definition(kind, key, getattr(self._stack, kind))
        file = text(section.take("file"), section.path)
        own_labels = labels(section.take("labels"), section.path)
        driver = text(section.take("template_driver"), section.path)
        section.end()
        if not file:
            raise InvalidArgument(f"{section.path} has no file", hint="Set `file`, or `external: true`.")
        return BlobFile(self._names[kind][key], self._scope.labelled(own_labels), file, driver)
