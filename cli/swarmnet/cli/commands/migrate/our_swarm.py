"""Our swarm, behind the same two calls as Docker's."""

from collections.abc import Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.core.docker.migration.swarms import SWARMNET, Swarm


class OurSwarm:
    def __init__(self, manager: Manager) -> None:
        self._manager = manager

    def read(self, names: Sequence[str] = ()) -> Swarm:
        """Read the workers, and the named services or else all, with their tasks."""
        views = self._manager.ListServices(control.ListRequest(names=names)).services
        services = {each.service.spec.name: each.service for each in views}
        tasks = self._manager.ListTasks(control.ListTasksRequest(services=names)).tasks
        nodes = (each.node for each in self._manager.ListNodes(control.ListNodesRequest()).nodes)
        return Swarm(SWARMNET, [each for each in nodes if each.role == types.ROLE_WORKER], services, tasks)

    def update(self, service: types.Service, spec: types.ServiceSpec) -> Sequence[str]:
        """Change a service. Raise Conflict if it has changed since it was read."""
        request = control.UpdateServiceRequest(ref=service.meta.id, version=service.meta.version, spec=spec)
        response = self._manager.UpdateService(request)
        return [each for each in response.warnings if each not in response.service.access_changes]
