"""The services on each network, with the names, virtual IPs and ports that assignments carry."""

from collections.abc import Mapping

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import NO_SERVICE, STACK_LABEL, service_mark
from swarmnet.core.network.addressing.addresses import bare
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.orchestrator.last_rules import ruling_spec
from swarmnet.core.orchestrator.references import References
from swarmnet.core.orchestrator.slots.updates import is_unfinished
from swarmnet.core.store.state import State


class ServiceNames:
    """A cache of the services on each network.

    A network's entry is built on first use and then updated with each change, so a new leader does not read
    all services.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._known: dict[str, dict[str, bytes]] = {}
        self._marks: dict[str, set[str]] = {}
        """The marks of the services in `_known`, by network."""
        self._leaving: dict[str, dict[str, tuple[str, bytes]]] = {}
        """The id and entry of each leaving service, by network and mark."""

    def on(self, network_id: str) -> dict[str, bytes]:
        """Return the encoded entries of the services whose spec has the network, by id."""
        self._load(network_id)
        return self._known[network_id].copy()

    def leaving(self, network_id: str, marks: Mapping[str, frozenset[str]]) -> dict[str, bytes]:
        """Return the encoded entries of the other services that `marks` lists for some node, by id."""
        self._load(network_id)
        before, found = self._leaving.pop(network_id, {}), {}
        for node_id, on_node in marks.items():
            unlisted = on_node - self._marks[network_id] - {NO_SERVICE}
            for id_ in self._state.get_index(EndpointIndex).ids_on(network_id, node_id) if unlisted else ():
                mark = service_mark(id_)
                if mark in unlisted and mark not in found and (task := self._state.get(types.Task, id_)):
                    found[mark] = before.get(mark) or (task.service_id, _leaving_entry(self._state, task))
        if found:
            self._leaving[network_id] = found
        return dict(found.values())

    def replace(self, id_: str, old: types.Service | None, new: types.Service | None) -> set[str]:
        """Update the cache for a changed service. Return the ids of the networks whose lists may differ."""
        before, after, mark = _entries(old), _entries(new), service_mark(id_)
        changed = {each for each in before.keys() | after.keys() if before.get(each) != after.get(each)}
        for network_id in changed & self._known.keys():
            if network_id in after:
                self._known[network_id][id_] = after[network_id]
                self._marks[network_id].add(mark)
            else:
                self._known[network_id].pop(id_, None)
                self._marks[network_id].discard(mark)
        return changed | {each for each, leaving in self._leaving.items() if leaving.pop(mark, None)}

    def forget(self, network_id: str) -> None:
        for cache in self._known, self._marks, self._leaving:
            cache.pop(network_id, None)

    def _load(self, network_id: str) -> None:
        if network_id not in self._known:
            users = self._state.get_index(References).users("network", network_id).values()
            known = self._known[network_id] = {
                each.meta.id: _entry(each, network_id).SerializeToString()
                for each in users
                if network_id in each.spec.networks
            }
            self._marks[network_id] = set(map(service_mark, known))


def _leaving_entry(state: State, task: types.Task) -> bytes:
    spec = ruling_spec(state, task)
    stack = spec.labels.get(STACK_LABEL, "")
    return dispatcher.NetworkService(
        id=task.service_id, name=spec.name, stack=stack, allow_from=spec.allow_from, leaving=True
    ).SerializeToString()


def _entries(service: types.Service | None) -> dict[str, bytes]:
    if service is None:
        return {}
    return {each: _entry(service, each).SerializeToString() for each in service.spec.networks}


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
        joining=is_unfinished(service) and network_id not in service.previous_spec.networks,
    )


def _bare_addresses(service: types.Service, network_id: str) -> list[str]:
    virtual = next((each for each in service.virtual_addresses if each.network_id == network_id), None)
    return [bare(each) for each in (virtual.address, virtual.address_v6) if each] if virtual else []
