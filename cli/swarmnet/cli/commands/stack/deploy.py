"""The API calls of `stack deploy` and `stack rm`, in the same order as docker's client makes them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.stack.files import read
from swarmnet.cli.output.printing import echo
from swarmnet.core.docker.blobs import BlobRequest, config_update, secret_update
from swarmnet.core.docker.compose.specs import NAMESPACE
from swarmnet.core.docker.networks import network_request
from swarmnet.core.docker.service_request import ServiceRequest, service_request
from swarmnet.core.errors import NotFound
from swarmnet.core.limits import NETWORK_REMOVAL_S
from swarmnet.core.network.networks import check_request
from swarmnet.core.orchestrator.mounts import check_options

if TYPE_CHECKING:
    from swarmnet.cli.connection.manager import Manager
    from swarmnet.core.docker.compose.stack import BlobFile, Plan

Auth = Callable[[types.ServiceSpec], types.RegistryAuth | None]
_LIST_ALL: Final = control.ListRequest()


class Deployment:
    """One run of `stack deploy`. Relative paths in the stack are resolved against `folder`."""

    def __init__(self, manager: Manager, plan: Plan, folder: str, auth: Auth) -> None:
        self._manager = manager
        self._plan = plan
        self._folder = folder
        self._auth = auth

    def run(self, *, prune: bool) -> None:
        """Validate the whole stack, then create or update its networks, secrets, configs and services."""
        required_objects = self._plan.required_objects()
        networks = [network_request(each) for each in required_objects.networks]
        for network in networks:
            check_request(network)
        secrets, configs = map(self._read, (required_objects.secrets, required_objects.configs))
        specs = [service_request(each).spec for each in self._plan.services({})]
        for mount in (mount for spec in specs for mount in spec.mounts):
            check_options(mount)
        names = [spec.name for spec in specs]
        self._check_external(required_objects.external)
        if prune:
            remove_services(self._manager, (each for each in self._services() if each.spec.name not in names))
        self._make_networks(networks)
        known_secrets = {each.name: each for each in self._manager.ListSecrets(_LIST_ALL).secrets}
        for blob in secrets:
            self._put_secret(blob, known_secrets.get(blob.name))
        known_configs = {each.name: each for each in self._manager.ListConfigs(_LIST_ALL).configs}
        for blob in configs:
            self._put_config(blob, known_configs.get(blob.name))
        known = {each.spec.name: each for each in self._services()}
        for spec in self._plan.services(self._ids()):
            self._put_service(service_request(spec), known)

    def _read(self, required_objects: Iterable[BlobFile]) -> list[BlobRequest]:
        return [
            BlobRequest(blob.name, blob.labels, read(self._folder, blob.file), blob.template_driver)
            for blob in required_objects
        ]

    def _check_external(self, external: dict[str, list[str]]) -> None:
        existing = {
            "networks": {each.name for each in self._manager.ListNetworks(_LIST_ALL).networks},
            "secrets": {each.name for each in self._manager.ListSecrets(_LIST_ALL).secrets},
            "configs": {each.name for each in self._manager.ListConfigs(_LIST_ALL).configs},
        }
        for kind, known in existing.items():
            if missing := [name for name in external[kind] if name not in known]:
                noun = kind.removesuffix("s")
                raise NotFound(
                    f'{noun} "{missing[0]}" is declared as external, but could not be found',
                    hint=f"Create it first with `swarmnet {noun} create`.",
                )

    def _make_networks(self, required_objects: Iterable[control.CreateNetworkRequest]) -> None:
        known = {each.name for each in self._manager.ListNetworks(_LIST_ALL).networks}
        for network in required_objects:
            if network.name not in known:
                echo(f"Creating network {network.name}")
                self._manager.CreateNetwork(network)

    def _put_secret(self, request: BlobRequest, known: types.Secret | None) -> None:
        if known is None:
            echo(f"Creating secret {request.name}")
            self._manager.CreateSecret(control.CreateSecretRequest(**request._asdict()))
        else:
            self._manager.UpdateSecret(secret_update(request, known, known.meta.version))

    def _put_config(self, request: BlobRequest, known: types.Config | None) -> None:
        if known is None:
            echo(f"Creating config {request.name}")
            self._manager.CreateConfig(control.CreateConfigRequest(**request._asdict()))
        else:
            # unlike ListConfigs, includes the data
            current = self._manager.GetConfig(control.GetRequest(ref=known.meta.id))
            self._manager.UpdateConfig(config_update(request, current, current.meta.version))

    def _ids(self) -> dict[str, str]:
        secrets = self._manager.ListSecrets(_LIST_ALL).secrets
        configs = self._manager.ListConfigs(_LIST_ALL).configs
        return {f"secrets/{each.name}": each.meta.id for each in secrets} | {
            f"configs/{each.name}": each.meta.id for each in configs
        }

    def _services(self) -> Sequence[types.Service]:
        return services_of(self._manager, self._plan.name)

    def _put_service(self, request: ServiceRequest, known: dict[str, types.Service]) -> None:
        spec, auth = request.spec, self._auth(request.spec)
        if (current := known.get(spec.name)) is None:
            echo(f"Creating service {spec.name}")
            created = self._manager.CreateService(
                control.CreateServiceRequest(spec=spec, as_given=request.as_given, registry_auth=auth)
            )
            warnings = created.warnings
        else:
            echo(f"Updating service {spec.name} (id: {current.meta.id})")
            spec.force_update = current.spec.force_update  # Compose files cannot set this counter
            done = self._manager.UpdateService(
                control.UpdateServiceRequest(
                    ref=current.meta.id,
                    spec=spec,
                    as_given=request.as_given,
                    version=current.meta.version,
                    registry_auth=auth,
                )
            )
            warnings = done.warnings
        for warning in (*warnings, *request.warnings):
            echo(f"Warning: {warning}", err=True)


def services_of(manager: Manager, stack: str) -> list[types.Service]:
    found = (each.service for each in manager.ListServices(_LIST_ALL).services)
    return [each for each in found if each.spec.labels.get(NAMESPACE) == stack]


def remove_services(manager: Manager, services: Iterable[types.Service]) -> None:
    for service in services:
        echo(f"Removing service {service.spec.name}")
        manager.RemoveService(control.GetRequest(ref=service.meta.id))


def remove_stack(manager: Manager, stack: str) -> None:
    """Remove a stack's services, secrets, configs and networks. Raise NotFound if it has none.

    Removing a network waits for its last task to stop.
    """
    services = services_of(manager, stack)
    secrets = [each for each in manager.ListSecrets(_LIST_ALL).secrets if each.labels.get(NAMESPACE) == stack]
    configs = [each for each in manager.ListConfigs(_LIST_ALL).configs if each.labels.get(NAMESPACE) == stack]
    networks = [
        each for each in manager.ListNetworks(_LIST_ALL).networks if each.labels.get(NAMESPACE) == stack
    ]
    if not (services or secrets or configs or networks):
        raise NotFound(f"Nothing found in stack: {stack}", hint="Run `swarmnet stack ls` to list stacks.")
    remove_services(manager, services)
    for secret in secrets:
        echo(f"Removing secret {secret.name}")
        manager.RemoveSecret(control.GetRequest(ref=secret.meta.id))
    for config in configs:
        echo(f"Removing config {config.name}")
        manager.RemoveConfig(control.GetRequest(ref=config.meta.id))
    for network in networks:
        echo(f"Removing network {network.name}")
        manager.RemoveNetwork(control.GetRequest(ref=network.meta.id), timeout_s=NETWORK_REMOVAL_S)
