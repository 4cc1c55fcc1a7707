"""An incrementally updated index of the objects that services refer to."""

from collections.abc import Iterable, Mapping
from typing import Final, Literal, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Transaction

ReferenceKind: TypeAlias = Literal["name", "network", "config", "secret", "credentials", "port"]
"""The kinds of reference. The key of a port is `port_entry`, that of a service's own name is `name_entry`,
and all others are ids.
"""
Reference: TypeAlias = tuple[ReferenceKind, str]
_NONE: Final[Mapping[str, types.Service]] = {}


def port_entry(port: types.PublishedPort) -> str:
    return f"{port.protocol}/{port.published}"


def name_entry(name: str) -> str:
    """Return the index key for a service name: lower case, because DNS names are case-insensitive."""
    return name.lower()


def references(service: types.Service) -> set[Reference]:
    """Return a service's name and published ports, and the objects that its current or previous spec uses."""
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
    """Return the keys on which a service write conflicts with others: its new references and addresses."""
    before = references(old) if old is not None else set()
    keys: list[tuple[str, ...]] = [("uses", *each) for each in references(new) - before]
    if old is None or old.virtual_addresses != new.virtual_addresses:
        keys += [("addresses", each.network_id) for each in new.virtual_addresses]
    if old is None or (old.spec.addresses, old.upcoming_addresses) != (
        new.spec.addresses,
        new.upcoming_addresses,
    ):
        keys += [("addresses", each.network) for each in (*new.spec.addresses, *new.upcoming_addresses)]
    return keys


def services_using(transaction: Transaction, what: ReferenceKind, id_: str) -> list[types.Service]:
    """Return the services that refer to an object. The commit is rejected if another starts to first."""
    transaction.require_unchanged("uses", what, id_)
    stored = transaction.get_index(References).users(what, id_).values()
    found = transaction.with_changes(types.Service, stored)
    return [each for each in found if (what, id_) in references(each)] if transaction.changed else found


class References:
    """An index of the services that use each network, secret, config or other referenced object."""

    def __init__(self) -> None:
        self._services: dict[Reference, dict[str, types.Service]] = {}

    def users(self, kind: ReferenceKind, id_: str) -> Mapping[str, types.Service]:
        """Return the services that refer to an object, by id, oldest first."""
        return self._services.get((kind, id_), _NONE)

    def replace(self, old: types.Service | None, new: types.Service | None) -> None:
        """Update the index after a service was created, changed or removed."""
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
