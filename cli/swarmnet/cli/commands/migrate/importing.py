"""The API calls and the output of `migrate import`."""

from collections.abc import Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.commands.migrate.docker_swarm import DockerSwarm
from swarmnet.cli.commands.migrate.our_swarm import OurSwarm
from swarmnet.cli.commands.migrate.secret_reader import read_secrets
from swarmnet.cli.commands.service.registry_auth import Logins
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.printing import echo, pluralize
from swarmnet.client.gates import check_supported
from swarmnet.core.compat.features import Feature
from swarmnet.core.docker.migration.plan import Item, Ours, Planner, Theirs
from swarmnet.core.docker.migration.record import as_started, is_stopped
from swarmnet.core.docker.migration.swarms import listed
from swarmnet.core.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
)

_ALL: Final = control.ListRequest()
_REFUSALS: Final = (AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted)
_CHANGES: Final = {field.message_type: field.name for field in control.PlannedChange.DESCRIPTOR.fields}
_CHECK_TIMEOUT_S: Final = 120.0
"""The time for checking a service, during which the managers may look up its image."""


class Import:
    """One run of `migrate import`."""

    def __init__(self, docker: DockerSwarm, manager: Manager) -> None:
        self._docker, self._manager = docker, manager
        self._items: list[Item] = []
        self._secret_ids: dict[str, str] = {}

    def plan(
        self, stacks: Sequence[str], services: Sequence[str], *, read_secrets: bool, with_registry_auth: bool
    ) -> None:
        """Read both swarms, have the managers check each object, and print the plan."""
        # An older cluster would move an imported database away from its volume.
        check_supported(self._manager.GetCluster(control.GetClusterRequest()).cluster, Feature.SINGLE_WRITERS)
        theirs, ours = self._read()
        self._secret_ids = {each["Spec"]["Name"]: each["ID"] for each in theirs.secrets}
        self._items = Planner(theirs, ours, stacks, services, read_secrets=read_secrets).plan()
        logins = Logins() if with_registry_auth else None
        for item in self._items:
            if logins and item.kind == "service" and not item.error:
                _add_login(item, ours, logins)
            self._check(item)
            result = f"cannot be imported: {item.error}" if item.error else item.action
            echo(f"{item.kind} {item.name}: {result}")
            for note in item.notes:
                echo(f"    {note}")

    def conclude(self) -> None:
        changes = pluralize(sum(each.request is not None for each in self._items), "change")
        echo(f"\nThis is only a plan, with {changes}. To carry it out, add --apply.")

    def apply(self) -> None:
        """Import what can be imported. Raise FailedPrecondition if that leaves out a service."""
        changes = [each for each in self._items if each.request is not None]
        secrets = {each.name: self._secret_ids[each.name] for each in changes if each.kind == "secret"}
        data = read_secrets(self._docker, secrets) if secrets else {}
        for item in changes:
            if item.kind == "secret":
                item.request.data = data[item.name].reveal()
            getattr(self._manager, item.request.DESCRIPTOR.name.removesuffix("Request"))(item.request)
        echo(f"\nMade {pluralize(len(changes), 'change')}, and started nothing.")
        if missing := [each.name for each in self._items if each.kind == "service" and each.error]:
            raise FailedPrecondition(
                f"cannot import {listed(missing)}",
                hint="The plan above says why. Correct that, and import again.",
            )

    def _read(self) -> tuple[Theirs, Ours]:
        docker, manager = self._docker, self._manager
        swarm = docker.read()
        lists = (docker.get(path) for path in ("/networks", "/secrets", "/configs"))
        theirs = Theirs(swarm, list(docker.documents.values()), *lists)
        shared = {each.name for each in manager.ListConfigs(_ALL).configs}
        shared &= {each["Spec"]["Name"] for each in theirs.configs}
        configs = [manager.GetConfig(control.GetRequest(ref=name)) for name in shared]  # lists omit the data
        networks, secrets = manager.ListNetworks(_ALL).networks, manager.ListSecrets(_ALL).secrets
        return theirs, Ours(OurSwarm(manager).read(), networks, secrets, configs)

    def _check(self, item: Item) -> None:
        """Refuse an item that the managers would refuse. Check a service as it will run, with its ports."""
        if item.request is None or item.kind == "node":
            return
        if lacking := [f"{each.kind} {each.name}" for each in item.needs if each.error]:
            item.refuse(FailedPrecondition(f"it needs {listed(lacking)}"))
            return
        check = control.CheckChangesRequest()
        for each in (*item.needs, item):
            if each.request is not None:
                kind = _CHANGES[each.request.DESCRIPTOR]
                request = getattr(check.changes.add(**{kind: each.request}), kind)
                if each.kind == "service":
                    request.spec.CopyFrom(as_started(request.spec))
                elif each.kind == "secret" or (each.kind == "config" and each is not item):
                    request.data = request.data if request.template_driver else b"-"
        try:
            self._manager.CheckChanges(check, timeout_s=_CHECK_TIMEOUT_S)
        except _REFUSALS as error:
            item.refuse(error)


def _add_login(item: Item, ours: Ours, logins: Logins) -> None:
    """Add the registry's credentials to a service's request, also if it was imported without them."""
    existing = ours.swarm.services.get(item.name)
    request = item.request
    if request is None and existing is not None and is_stopped(existing.spec):
        request = control.UpdateServiceRequest(
            ref=existing.meta.id, version=existing.meta.version, spec=existing.spec
        )
    if request is not None and (auth := logins.for_image(request.spec.image)):
        request.registry_auth.CopyFrom(auth)
        item.request = request
        item.notes.append("gets your login for its image's registry")
