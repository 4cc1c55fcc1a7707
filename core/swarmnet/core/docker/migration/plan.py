"""What an import makes of the objects of Docker's swarm, and what it tells the user about each."""

import json
import shlex
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import sha256
from ipaddress import ip_network
from typing import Any, Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.blobs import blob_request
from swarmnet.core.docker.json_fields import is_set
from swarmnet.core.docker.migration import homes
from swarmnet.core.docker.migration.record import LABEL, Record, is_stopped, own_spec, record_of, stopped_spec
from swarmnet.core.docker.migration.swarms import Swarm, host_of, listed
from swarmnet.core.docker.migration.switch import Move, without_engine
from swarmnet.core.docker.networks import VNIS, network_request
from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.option_labels import port_name
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, SwarmnetError
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.faults.beside_docker import IMPORTED_LABEL
from swarmnet.core.orchestrator.constraints import parse_constraint
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.mounts import is_single_writer
from swarmnet.core.text.timestamps import seconds

_NETWORK_KEYS: Final = ("Name", "Driver", "IPAM", "Internal", "Attachable", "EnableIPv6")


@dataclass(frozen=True)
class Theirs:
    """Docker's swarm, and the documents that its API lists."""

    swarm: Swarm
    services: Sequence[Document]
    networks: Sequence[Document]
    secrets: Sequence[Document]
    configs: Sequence[Document]


@dataclass(frozen=True)
class Ours:
    """Our swarm. `configs` has the data of those that Docker has too."""

    swarm: Swarm
    networks: Sequence[types.Network]
    secrets: Sequence[types.Secret]
    configs: Sequence[types.Config]


@dataclass
class Item:
    """One object of the plan. `request` imports it, and is None if there is nothing to do."""

    kind: str
    name: str
    action: str = "exists"
    request: Any = None
    notes: list[str] = field(default_factory=list)
    error: str = ""
    """Why it cannot be imported."""
    needs: list[Item] = field(default_factory=list)

    def refuse(self, error: SwarmnetError) -> None:
        self.request, self.error = None, f"{error.message}. {error.hint}".strip()


def fingerprint(document: Document, spec: types.ServiceSpec) -> str:
    """Return a digest of what an import reads of a Docker service. `spec` is its `own_spec`."""
    own = _own_document(document, spec)
    own["Mode"] = [spec.mode]  # a switch carries the number of replicas along
    return sha256(json.dumps(_without_unset(own), sort_keys=True).encode()).hexdigest()[:16]


def is_outdated(move: Move, document: Document) -> bool:
    """Report whether Docker's service, which `move` would stop, has changed since ours was made from it."""
    record = record_of(move.arriving) or Record()
    if record.origin != fingerprint(document, own_spec(move.leaving)):
        return True
    # The import of release 0.8.0 marked single replicas as stateful, which several must not inherit.
    return move.arriving.stateful and record.replicas <= 1 < move.last_run.replicas


def with_spec(document: Document, spec: types.ServiceSpec) -> Document:
    """Return a Docker service's spec with the fields that a switch changes taken from `spec`."""
    changed: Document = deepcopy(document["Spec"])
    changed["Labels"] = dict(spec.labels)
    changed["TaskTemplate"].setdefault("Placement", {})["Constraints"] = list(spec.constraints)
    if spec.mode == types.SERVICE_MODE_REPLICATED:
        changed["Mode"] = {"Replicated": {"Replicas": spec.replicas}}
    return changed


def _own_document(document: Document, spec: types.ServiceSpec) -> Document:
    """Return the spec to import, in which ports have the numbers that Docker chose for them."""
    own = with_spec(document, spec)
    allocated = list(document.get("Endpoint", {}).get("Ports", ()))
    ports = own.get("EndpointSpec", {}).get("Ports", ())
    for port in sorted(ports, key=lambda each: not each.get("PublishedPort")):
        if match := next((each for each in allocated if port.items() <= each.items()), None):
            allocated.remove(match)
            port.update(match)
    return own


def _without_unset(value: object) -> object:
    """Drop the empty fields, which Docker's releases add and omit at will."""
    if isinstance(value, dict):
        return {key: _without_unset(each) for key, each in value.items() if is_set(each)}
    return [_without_unset(each) for each in value] if isinstance(value, list) else value


def networks_of(document: Document) -> set[str]:
    spec = document["Spec"]
    return {each["Target"] for each in (*spec["TaskTemplate"].get("Networks", ()), *spec.get("Networks", ()))}


def cut_off(document: Document, services: Iterable[Document], moving: Iterable[str]) -> list[str]:
    """Return the services that share a network with this one, and go on running in Docker."""
    staying = (each for each in services if LABEL not in (each["Spec"].get("Labels") or {}))
    sharing = {each["Spec"]["Name"] for each in staying if networks_of(each) & networks_of(document)}
    return sorted(sharing - set(moving))


class Planner:
    """Plans the import of some stacks and services, or of everything if none is named."""

    def __init__(
        self,
        theirs: Theirs,
        ours: Ours,
        stacks: Sequence[str],
        services: Sequence[str],
        *,
        read_secrets: bool,
    ) -> None:
        theirs.swarm.check_known(stacks, services)
        self._theirs, self._ours, self._stacks = theirs, ours, stacks
        self._read_secrets = read_secrets
        self._takes_all = not stacks and not services
        names = theirs.swarm.select(stacks, services)
        chosen = (each for each in theirs.services if self._takes_all or each["Spec"]["Name"] in names)
        self._chosen = {each["Spec"]["Name"]: each for each in chosen}
        self._used = {id_ for each in self._chosen.values() for id_ in _references(each)}

    def plan(self) -> list[Item]:
        """Return the items in the order in which to import them."""
        theirs, objects = self._theirs, dict[str, Item]()
        for each in theirs.networks:
            if each["Scope"] == "swarm" and not each["Ingress"] and self._is_chosen(each["Id"], each):
                objects[each["Id"]] = _planned(Item("network", each["Name"]), self._network, each)
        for kind, plan, blobs in (
            ("secret", self._secret, theirs.secrets),
            ("config", self._config, theirs.configs),
        ):
            for each in blobs:
                if self._is_chosen(each["ID"], each["Spec"]):
                    objects[each["ID"]] = _planned(Item(kind, each["Spec"]["Name"]), plan, each)
        services = []
        for name, each in sorted(self._chosen.items()):
            needs = [objects[id_] for id_ in sorted(_references(each)) if id_ in objects]
            services.append(_planned(Item("service", name, needs=needs), self._service, each))
        nodes = [self._node(host, node) for host, node in sorted(theirs.swarm.hosts.items())]
        return [*nodes, *sorted(objects.values(), key=_creation_order), *services]

    def _is_chosen(self, id_: str, spec: Document) -> bool:
        stack = (spec.get("Labels") or {}).get(STACK_LABEL)
        return self._takes_all or id_ in self._used or stack in self._stacks

    def _node(self, host: str, theirs: types.Node) -> Item:
        item = Item("node", theirs.hostname, "matches a worker")
        if (ours := self._ours.swarm.hosts.get(host)) is None:
            item.action = "has no worker of that name, so no task can run there"
            return item
        if missing := {key: value for key, value in theirs.labels.items() if key not in ours.labels}:
            item.action = f"add labels {listed(f'{key}={value}' for key, value in missing.items())}"
            item.request = control.UpdateNodeRequest(ref=ours.meta.id, labels=missing)
        for key, value in sorted(theirs.labels.items()):
            if ours.labels.get(key, value) != value:
                item.notes.append(f"keeps its label {key}={ours.labels[key]}, which is {value} in Docker")
        if without_engine(self._ours.swarm, {host}):
            item.notes.append("its worker lacks --docker-host, so it cannot use Docker's volumes and images")
        if theirs.availability != ours.availability:
            availability = types.Availability.Name(theirs.availability).rpartition("_")[2].lower()
            item.notes.append(f"its availability in Docker, {availability}, is not copied")
        return item

    @cached_property
    def _labelled_workers(self) -> list[types.Node]:
        """Our workers as they will be after the import."""
        workers = deepcopy(list(self._ours.swarm.nodes))
        for worker in workers:
            if theirs := self._theirs.swarm.hosts.get(host_of(worker)):
                worker.labels.update({**theirs.labels, **worker.labels})
        return workers

    def _network(self, item: Item, document: Document) -> None:
        if document["Driver"] != "overlay":
            raise InvalidArgument(f"its driver is {document['Driver']}", hint="Use an overlay network.")
        options = {key: value for key, value in (document["Options"] or {}).items() if key != VNIS}
        if "encrypted" in options:
            options["encrypted"] = ""  # Docker encrypts whatever the value says
        labels = (document["Labels"] or {}) | {IMPORTED_LABEL: "true"}
        request = network_request(
            {key: document.get(key) for key in _NETWORK_KEYS} | {"Options": options, "Labels": labels}
        )
        if existing := next((each for each in self._ours.networks if each.name == item.name), None):
            if ("encrypted" in options and not existing.encrypted) or (
                request.internal and not existing.internal
            ):
                raise FailedPrecondition(
                    "swarmnet has a network of that name which is not encrypted or internal, as Docker's is",
                    hint="Remove that network.",
                )
            return
        item.action, item.request = "create, encrypted" if "encrypted" in options else "create", request
        taken = [ip_network(subnet.cidr) for each in self._ours.networks for subnet in each.subnets]
        if clashing := [each for each in request.subnets if any(map(ip_network(each).overlaps, taken))]:
            item.notes.append(f"gets a new subnet, because swarmnet already uses {listed(clashing)}")
            del request.subnets[:], request.details[:]
        if request.attachable:
            item.notes.append("`docker run --network` uses Docker's network of that name until that is gone")

    def _secret(self, item: Item, document: Document) -> None:
        spec = document["Spec"]
        if existing := next((each for each in self._ours.secrets if each.name == item.name), None):
            theirs = types.Meta()
            theirs.created_at.FromJsonString(document["CreatedAt"])
            if seconds(theirs.created_at) > seconds(existing.meta.created_at):
                item.notes.append(
                    "Docker's is newer. To copy it, remove this one and the services that use it"
                )
            return
        create = f"`swarmnet secret create {shlex.quote(item.name)} FILE`"
        if is_set(spec.get("Driver")) or is_set(spec.get("Templating")):
            raise FailedPrecondition(
                "it has a driver or is a template, so no task sees it", hint=f"Run {create}."
            )
        if not self._read_secrets:
            raise FailedPrecondition(
                "Docker's API does not return secrets", hint=f"Add --read-secrets, or run {create}."
            )
        item.action = "read through a temporary service, and create"
        item.request = control.CreateSecretRequest(name=item.name, labels=spec.get("Labels"))

    def _config(self, item: Item, document: Document) -> None:
        blob = blob_request(document["Spec"], "configs")
        existing = next((each for each in self._ours.configs if each.name == item.name), None)
        if existing is None:
            item.action, item.request = "create", control.CreateConfigRequest(**blob._asdict())
        elif (existing.data, existing.template_driver) != (blob.data, blob.template_driver):
            raise FailedPrecondition(
                "swarmnet has a config of that name with other content",
                hint="Remove that config and the services that use it.",
            )

    def _service(self, item: Item, document: Document) -> None:
        docker, ours = self._theirs.swarm, self._ours.swarm
        if item.name not in docker.services:
            raise InvalidArgument("it runs plugins, not containers", hint="Install the plugin on each host.")
        existing = ours.services.get(item.name)
        if existing is not None and not is_stopped(existing.spec):
            item.action = "has been started in swarmnet, and is left alone"
            return
        own = own_spec(docker.services[item.name].spec)
        spec, origin = self._translate(item, document, own), fingerprint(document, own)
        record = (record_of(existing.spec) if existing else None) or Record()
        has_ended = homes.is_finished(docker, item.name) or is_job(spec)
        stopped = stopped_spec(
            spec, replace(record, replicas=spec.replicas, origin=origin, may_start=has_ended)
        )
        if existing is None:
            item.action = "create, stopped"
            item.request = control.CreateServiceRequest(
                spec=stopped, use_engine_copies=True
            )  # as Docker does
        elif not is_outdated(Move(item.name, docker, ours), document):
            item.action, stopped = "is imported, and stopped", existing.spec
        else:
            item.action = "update, because it has changed in Docker"
            item.notes += ["loses any changes that were made while it ran in swarmnet"] * (record.turn > 0)
            item.request = control.UpdateServiceRequest(
                ref=existing.meta.id, version=existing.meta.version, spec=stopped, use_engine_copies=True
            )
        planned = types.Service(meta=types.Meta(id="planned"), spec=stopped)
        imported = replace(ours, nodes=self._labelled_workers, services={item.name: planned})
        item.notes += self._service_notes(Move(item.name, docker, imported), document)

    def _translate(self, item: Item, document: Document, own: types.ServiceSpec) -> types.ServiceSpec:
        """Return our spec for a Docker service, with names in place of Docker's IDs."""
        request = service_request(_own_document(document, own))
        spec, names = request.spec, {each["Id"]: each["Name"] for each in self._theirs.networks}
        item.notes += request.warnings
        overlays = {each["Id"] for each in self._theirs.networks if each["Scope"] == "swarm"}
        if not overlays.issuperset(spec.networks):
            raise InvalidArgument(
                "it uses a network that is local to each host, such as `host`",
                hint="Publish its ports with mode=host instead.",
            )
        if homes.names_data_by_id(spec):
            raise InvalidArgument(
                "a mount is named after an ID, which differs in swarmnet", hint="Use the name in its place."
            )
        spec.networks[:] = [names[each] for each in spec.networks]
        for aliases in spec.aliases:
            aliases.network = names[aliases.network]
        for file in (*spec.secrets, *spec.configs):
            file.id = file.name
        spec.constraints[:] = [self._constraint(item, each) for each in spec.constraints]
        return spec

    def _constraint(self, item: Item, text: str) -> str:
        constraint = parse_constraint(text)
        node = self._theirs.swarm.nodes_by_id.get(constraint.value)
        if constraint.key != "node.id" or node is None:
            return text
        by_name = f"node.hostname{'==' if constraint.equal else '!='}{host_of(node)}"
        item.notes.append(f"its constraint {text} becomes {by_name}; change that in a stack file too")
        return by_name

    def _service_notes(self, move: Move, document: Document) -> Iterator[str]:
        spec = move.wanted
        if homes.is_finished(move.source, move.name) or is_job(spec):
            yield "runs to completion, so a switch does not start it; `swarmnet stack deploy` does"
            return
        if move.is_halfway():
            yield "runs in neither swarm: a switch is unfinished. Repeat that, or switch the other way"
        if used := {host for _, host in move.homes}:
            yield f"data: {', '.join(homes.data_of(spec))} on {listed(used)}"
        if unused := move.hosts_with_copies() - used:
            yield f"copies that Docker is not using: on {listed(unused)}"
        if homes.has_data_per_slot(spec) and move.shares_hosts():
            yield "cannot switch back: Docker cannot be told on which host each slot's data is"
        if spec.endpoint.ports:
            yield f"ports: {', '.join(map(port_name, spec.endpoint.ports))}, which move at the switch"
        before, after = move.source.eligible_hosts(own_spec(move.leaving)), move.target.eligible_hosts(spec)
        if spec.constraints and before != after:
            yield f"its constraints allow {listed(after) or 'no host'}; in Docker, {listed(before) or 'none'}"
        if others := cut_off(document, self._theirs.services, self._chosen):
            yield f"once switched, it cannot reach or be reached by name from {listed(others)}"
        yield from _mount_notes(spec)
        obstacles = (*move.stop_obstacles(), *move.placement_obstacles())
        yield from (f"a switch would refuse: {each}" for each in obstacles)


def _mount_notes(spec: types.ServiceSpec) -> Iterator[str]:
    for mount in spec.mounts:
        if mount.type == types.MOUNT_TYPE_VOLUME and not mount.source:
            yield f"loses the anonymous volume at {mount.target}, as it does whenever a task is replaced"
        if mount.source.endswith("/docker.sock"):
            yield f"sees Docker's swarm through {mount.source}; `swarmnet docker-api` serves this one"
    if homes.written_directories(spec) and spec.mode in REPLICATED and not is_single_writer(spec):
        yield "its bind mounts keep no task on its host after the switch; a constraint does"


def _planned(item: Item, plan: Any, document: Document) -> Item:
    try:
        plan(item, document)
    except SwarmnetError as error:
        item.refuse(error)
    return item


def _creation_order(item: Item) -> tuple[str, bool, str]:
    """Put networks that keep their subnets first, or a new subnet could take one of those."""
    return item.kind, not getattr(item.request, "subnets", True), item.name


def _references(document: Document) -> set[str]:
    """Return the IDs of the networks, secrets and configs that a service uses."""
    container = document["Spec"]["TaskTemplate"].get("ContainerSpec", {})
    files = {each[f"{kind}ID"] for kind in ("Secret", "Config") for each in container.get(f"{kind}s", ())}
    return files | networks_of(document)
