"""The services on each network, with the names, virtual IPs and ports that assignments carry."""

from __future__ import annotations

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.addresses import bare
from swarmnet.core.orchestrator.references import References


class ServiceNames:
    """A cache of the services on each network.

    A network's entry is built on first use and then updated with each change, so a new leader does not read
    all services.
    """

    def __init__(self, references: References) -> None:
        self._references = references
        self._known: dict[str, dict[str, dispatcher.NetworkService]] = {}

    def on(self, network_id: str) -> list[dispatcher.NetworkService]:
        """Return the services on the network, ordered by id."""
        if (known := self._known.get(network_id)) is None:
            users = self._references.users("network", network_id).values()
            entries = (_entry(each, network_id) for each in users if network_id in each.spec.networks)
            known = self._known[network_id] = {each.id: each for each in entries}
        return [known[id_] for id_ in sorted(known)]

    def replace(self, old: types.Service | None, new: types.Service | None) -> set[str]:
        """Update the cache for a changed service. Return the ids of networks whose service list changed."""
        before = _entries(old) if old is not None else {}
        after = _entries(new) if new is not None else {}
        for network_id, known in self._known_of(before.keys() | after.keys()):
            if network_id in after:
                known[after[network_id].id] = after[network_id]
            else:
                known.pop(before[network_id].id, None)
        return {each for each in before.keys() | after.keys() if before.get(each) != after.get(each)}

    def _known_of(self, network_ids: set[str]) -> list[tuple[str, dict[str, dispatcher.NetworkService]]]:
        return [(each, self._known[each]) for each in network_ids if each in self._known]


def _entries(service: types.Service) -> dict[str, dispatcher.NetworkService]:
    return {each: _entry(service, each) for each in service.spec.networks}


def _entry(service: types.Service, network_id: str) -> dispatcher.NetworkService:
    ports = service.spec.endpoint.ports
    return dispatcher.NetworkService(
        id=service.meta.id,
        name=service.spec.name,
        aliases=next((each.names for each in service.spec.aliases if each.network == network_id), ()),
        addresses=_bare_addresses(service, network_id),
        ports=[each for each in ports if each.mode == types.PUBLISH_MODE_INGRESS],
        stack=service.spec.labels.get(STACK_LABEL, ""),
        prefer_local=service.spec.endpoint.prefer_local,
        allow_from=service.spec.allow_from,
    )


def _bare_addresses(service: types.Service, network_id: str) -> list[str]:
    virtual = next((each for each in service.virtual_addresses if each.network_id == network_id), None)
    return [bare(each) for each in (virtual.address, virtual.address_v6) if each] if virtual else []
