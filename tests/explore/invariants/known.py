"""The known faults, which are counted but do not end an episode. Delete each one when it is fixed."""

from __future__ import annotations

from tests.explore.driver.traffic import Connection
from tests.explore.model.access import admits, is_internal
from tests.explore.model.names import Lookup
from tests.explore.model.routes import Route, ToPort
from tests.explore.model.state import OUTSIDE_NAME, Model


def of_probe(model: Model, target: Route | Lookup, reply: object) -> str:
    if isinstance(target, Lookup):
        service = model.services.get(target.source.owner)
        in_mesh = service and any(not each.host_mode for each in service.ports.values())
        if target.label == OUTSIDE_NAME and reply and not any(target.answers) and in_mesh:
            return "a published port lets an internal service send DNS queries out"
    elif isinstance(target, ToPort) and not reply and target.publisher in model.services:
        networks = list(model.services[target.publisher].networks)
        if target.options.host_mode and is_internal(model, networks):
            return "a host-mode port is dead if all networks are internal"
    return ""


def of_open_connection(model: Model, connection: Connection) -> str:
    route, client_port = connection.route, connection.sock.getsockname()[1]
    ends = connection.server.owner, route.source.owner
    if route.network and admits(model, *ends, route.network, client_port, "tcp"):
        return "a rule in the opposite direction keeps a denied connection open"
    return ""
