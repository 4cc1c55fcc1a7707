"""What services refer to, updated with each change, so that nobody has to look at all services."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Literal, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Transaction

What: TypeAlias = Literal["name", "network", "config", "secret", "credentials", "port"]
"""The kinds of things that a service refers to by their ids; a port by `port_entry`, its own name by
`name_entry`."""
Reference: TypeAlias = tuple[What, str]
_NONE: Final[Mapping[str, types.Service]] = {}


def port_entry(port: types.PublishedPort) -> str:
    return f"{port.protocol}/{port.published}"


def name_entry(name: str) -> str:
    """The name in lower case. Tasks look names up by DNS, which does not distinguish capital letters."""
    return name.lower()


def references(service: types.Service) -> set[Reference]:
    """All that the service refers to: its spec, and the one that a rollback goes back to."""
    refs: set[Reference] = {("name", name_entry(service.spec.name))}
    for spec in (
        (service.spec, service.previous_spec) if service.HasField("previous_spec") else (service.spec,)
    ):
        refs.update(("network", each) for each in spec.networks)
        refs.update(("config", each.id) for each in spec.configs)
        refs.update(("secret", each.id) for each in spec.secrets)
        if spec.registry_auth:
            refs.add(("credentials", spec.registry_auth))
    refs.update(("port", port_entry(each)) for each in service.spec.endpoint.ports if each.published)
    return refs


def service_conflict_keys(old: types.Service | None, new: types.Service) -> Iterable[tuple[str, ...]]:
    """Return ("uses", WHAT, ID) for each reference that the write adds to a service."""
    before = references(old) if old is not None else set()
    return [("uses", *each) for each in references(new) - before]


def services_using(transaction: Transaction, what: What, id_: str) -> list[types.Service]:
    """Return the services that refer to an object. The commit is rejected if another starts to first."""
    transaction.require_unchanged("uses", what, id_)
    stored = transaction.get_index(References).users(what, id_).values()
    found = transaction.with_changes(types.Service, stored)
    return [each for each in found if (what, id_) in references(each)] if transaction.changed else found


class References:
    """The services that refer to each object."""

    def __init__(self) -> None:
        self._services: dict[Reference, dict[str, types.Service]] = {}

    def users(self, what: What, id_: str) -> Mapping[str, types.Service]:
        """The services that refer to the object, by id, oldest first."""
        return self._services.get((what, id_), _NONE)

    def replace(self, old: types.Service | None, new: types.Service | None) -> None:
        """Updates the references after a service was created, changed or removed."""
        after = references(new) if new is not None else set()
        if new is not None:
            for reference in after:
                self._services.setdefault(reference, {})[new.meta.id] = new
        if old is not None:
            for reference in references(old) - after:
                users = self._services[reference]
                del users[old.meta.id]
                if not users:
                    del self._services[reference]
