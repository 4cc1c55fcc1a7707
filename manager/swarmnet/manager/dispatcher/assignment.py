"""Builds each worker's assignment: its complete desired state, with only the keys that it is entitled to.

A task stays in the assignment until it has ended; a desired state above RUNNING asks the worker to stop it. A
task's reported state and message are not sent back, so that a report causes no new assignment.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, cast

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.roles import is_being_promoted
from swarmnet.core.ids import service_mark
from swarmnet.core.limits import HEARTBEAT_PERIOD_S
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.faults.beside_docker import IMPORTED_LABEL
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.entitlement import holders, may_hold_networks, scopes_of
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.network.rules import policy
from swarmnet.core.orchestrator import contents
from swarmnet.core.orchestrator.last_rules import task_rules
from swarmnet.core.orchestrator.mounts import is_single_writer
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.preparation import requested_node
from swarmnet.core.orchestrator.slots.nodes import is_lost, is_restarting
from swarmnet.core.orchestrator.task_table import as_task_change
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Event, Object, State
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.ca.roots import trusted_roots
from swarmnet.manager.dispatcher.assigned_tasks import AssignedTasks, filled_blobs
from swarmnet.manager.dispatcher.displaced import DisplacedWorkers
from swarmnet.manager.dispatcher.kept_images import KeptImages
from swarmnet.manager.dispatcher.network_view import NetworkView, Peer
from swarmnet.manager.dispatcher.service_names import ServiceNames
from swarmnet.manager.dispatcher.workers import Workers
from swarmnet.manager.network.endpoint_keys import Vouchers, last_number_sent

KINDS: Final[tuple[type[Object], ...]] = (
    types.Cluster,
    types.Node,
    types.Network,
    types.Service,
    types.Task,
    types.NetworkEndpoint,
    types.KeyScope,
    store.ScopeSecrets,
)


def heartbeat_period_s(cluster: types.Cluster | None) -> float:
    return (seconds(cluster.heartbeat_period) if cluster is not None else 0) or HEARTBEAT_PERIOD_S


@dataclass(frozen=True, slots=True)
class NodeAssignment:
    """The parts of one node's assignment.

    `keys` is an encoded Keys, and `base` is the assignment without keys and networks. The entries of
    `networks` are shared between nodes, so their peers still include this node.
    """

    keys: SecretBytes
    base: dispatcher.Assignment
    networks: Mapping[str, NetworkView] = field(default_factory=dict)
    tasks: Mapping[str, bytes] = field(default_factory=dict, compare=False, repr=False)
    """The tasks of `base` by id, each as an encoded Assignment."""
    attachable: Mapping[str, bytes] = field(default_factory=dict)
    """The `attachable_networks` by id, each as an encoded Assignment. Shared between nodes."""
    kept_images: frozenset[str] = frozenset()


class _Common(NamedTuple):
    """The fields that every worker's assignment takes from the Cluster object."""

    endpoint_public_key: bytes = b""
    heartbeat_period_ms: int = round(HEARTBEAT_PERIOD_S * 1000)
    root_certificates_pem: str = ""
    more_endpoint_public_keys: tuple[bytes, ...] = ()
    cluster_version: int = 0
    data_path_port: int = 0


class _Cached(NamedTuple):
    """The cached parts of one worker's assignment: its key scopes and networks."""

    scopes: tuple[str, ...]
    """Ids of the scopes whose keys the node holds."""
    networks: Mapping[str, NetworkView]


class Assignments:
    """A cache of all workers' assignments. Pass every change of the state to `note` to keep it current."""

    def __init__(self, state: State, managers: Sequence[dispatcher.ManagerAddress]) -> None:
        self._state = state
        self.managers = managers
        self._networks: dict[str, NetworkView | None] = {}
        self._marks: dict[str, dict[str, frozenset[str]]] = {}
        """The service marks on the networks that have a policy, by network and node."""
        self._keys: dict[str, SecretBytes] = {}
        self._cached: dict[str, _Cached] = {}
        self._bases: dict[str, tuple[dispatcher.Assignment, dict[str, bytes]]] = {}
        """Both are keyed by node id. A rotation invalidates neither, and a change of a network no base."""
        self._unprepared: dict[str, list[Callable[[], object]]] = {}
        """The steps that `prepare` has left, by node."""
        self._tasks = AssignedTasks(state)
        self._names = ServiceNames(state)
        self._images = KeptImages(state.all(types.Service))
        self._workers = Workers(state.all(types.Node))
        self._displaced = DisplacedWorkers(state.all(types.Node))
        self._endpoints_version = state.get_index(EndpointIndex).version
        self._seeds: dict[str, list[dispatcher.GossipPeer]] = {}
        self._vouchers = Vouchers(state)
        self._common = _common(state.cluster())
        self._attachable = {e.meta.id: _outline(e) for e in state.all(types.Network) if e.attachable}
        self._needing_esp = {each.meta.id for each in state.all(types.Network) if needs_esp(each)}

    def note(self, events: Iterable[Event]) -> set[str] | None:
        """Apply changes of the state. Return the ids of the nodes whose assignment may differ now, or None
        for all.
        """
        node_ids = self._note_endpoints()
        affects_all = False
        for event in events:
            if event.kind is types.Cluster:
                affects_all |= self._note_cluster()
            elif event.kind in (types.KeyScope, store.ScopeSecrets):
                node_ids |= self._note_key(event)
            else:
                concerned = {*self._note(event), *self._note_owner(_changed(event))}
                for node_id in concerned:
                    self._cached.pop(node_id, None)
                node_ids.update(concerned)
                if event.kind is types.Network:
                    node_ids.update(self._note_attachable(event))
                    affects_all |= self._note_encryption(event)
                elif event.kind is types.Service:
                    new = cast("types.Service | None", event.new)
                    affects_all |= self._images.replace(_changed(event).meta.id, new)
        return None if affects_all else node_ids

    def _note_attachable(self, event: Event) -> list[str]:
        """Handle a network's change. Return the nodes with a Docker driver, if their list changed."""
        id_, new = _changed(event).meta.id, cast("types.Network | None", event.new)
        outline = _outline(new) if new is not None and new.attachable else None
        if outline == self._attachable.get(id_):
            return []
        self._attachable = dict(self._attachable)  # sessions compare with the one that they sent
        if outline is None:
            del self._attachable[id_]
        else:
            self._attachable[id_] = outline
        return [each.meta.id for each in self._state.all(types.Node) if each.capabilities.docker_driver]

    def _note_encryption(self, event: Event) -> bool:
        """Handle a network's change. Report whether the swarm has begun or ceased to need ESP."""
        was_needed = bool(self._needing_esp)
        self._needing_esp.discard(_changed(event).meta.id)
        if isinstance(event.new, types.Network) and needs_esp(event.new):
            self._needing_esp.add(event.new.meta.id)
        if has_changed := was_needed != bool(self._needing_esp):
            self._bases.clear()
        return has_changed

    def _note_endpoints(self) -> set[str]:
        """Invalidate the cached networks that a node joined or left. Return the ids of the nodes on them."""
        endpoints = self._state.get_index(EndpointIndex)
        node_ids: set[str] = set()
        for network_id in endpoints.changed_since(self._endpoints_version):
            node_ids |= self._invalidate_network(network_id)
        self._endpoints_version = endpoints.version
        for node_id in node_ids:
            self._cached.pop(node_id, None)
        return node_ids

    def _note_owner(self, changed: Object) -> Iterator[str]:
        """Invalidate each network whose peers must learn of a change of the object's endpoint there.

        That is if its node is down, or gained or lost a service under a policy. Yield those networks' nodes.
        """
        if isinstance(changed, types.Task):
            network_ids: Sequence[str] = changed.spec.networks
        elif isinstance(changed, types.NetworkEndpoint):
            network_ids = [changed.interface.network_id]
        else:
            return
        node = self._workers.get(changed.node_id)
        is_down = node is not None and node.state == types.NODE_STATE_DOWN
        for network_id in network_ids:
            if is_down:
                yield from self._invalidate_network(network_id)
            sent = self._marks.get(network_id, {}).get(changed.node_id)
            if sent is not None and sent != self._marks_of(network_id, changed.node_id):
                del self._marks[network_id][changed.node_id]
                yield from self._invalidate_network(network_id)

    def _marks_of(self, network_id: str, node_id: str) -> frozenset[str]:
        return frozenset(map(service_mark, self._state.get_index(EndpointIndex).ids_on(network_id, node_id)))

    def _note_key(self, event: Event) -> frozenset[str]:
        """Handle a key scope's change. Return the nodes that hold its keys, if the keys changed."""
        scope_id = _changed(event).meta.id
        before = self._keys.pop(scope_id, None)
        if before is not None and event.new is not None and self._keys_of(scope_id) == before:
            return frozenset()
        return frozenset([each.meta.id for each in holders(self._state, scope_id)])

    def _note(self, event: Event) -> Collection[str]:
        changed = _changed(event)
        if isinstance(changed, types.NetworkEndpoint):
            view = as_task_change(event)
            return {changed.node_id, *(self._note(view) if view.kind is types.Task else ())}
        if event.kind is types.Network:
            if event.new is None:
                self._marks.pop(changed.meta.id, None)
                self._names.forget(changed.meta.id)
            return self._invalidate_network(changed.meta.id)
        if event.kind is types.Service:
            return self._note_service(event)
        if event.kind is types.Task:
            return self._note_task(cast("types.Task | None", event.old), cast("types.Task | None", event.new))
        return self._note_node(changed.meta.id, cast("types.Node | None", event.new))

    def _note_cluster(self) -> bool:
        """Handle a change of the Cluster object, and report whether it affects the workers' assignments."""
        before, self._common = self._common, _common(self._state.cluster())
        if self._common == before:
            return False
        self._bases.clear()
        self._tasks = AssignedTasks(self._state)  # the cluster version decides which are stateful
        return True

    def _invalidate_network(self, network_id: str) -> set[str]:
        """Invalidate the cached network, and return the ids of the nodes on it."""
        self._networks.pop(network_id, None)
        return set(self._state.get_index(EndpointIndex).nodes_on(network_id))

    def _invalidate_bases(self, node_ids: Iterable[str]) -> None:
        for node_id in node_ids:
            self._bases.pop(node_id, None)

    def _note_node(self, node_id: str, new: types.Node | None) -> set[str]:
        """Handle a change of a node. Return the ids of the nodes whose assignments may have changed.

        These are the node itself, those whose gossip seeds changed, and its network peers if affected.
        """
        before = self._workers.get(node_id)
        node_ids = self._workers.put(new) if new is not None else self._workers.remove(node_id)
        if new is None:
            self._vouchers.forget(node_id)
            self._unprepared.pop(node_id, None)
        self._tasks.forget_node(node_id)  # templates use its name and platform
        node_ids.add(node_id)
        for each in node_ids:
            self._seeds.pop(each, None)
        self._invalidate_bases(node_ids)
        peer_ids = self._displaced.replace(node_id, new)
        if _as_peer(before) != _as_peer(self._workers.get(node_id)):
            peer_ids |= {node_id}
        for each in peer_ids:
            for network_id in self._state.get_index(EndpointIndex).networks_on(each):
                node_ids |= self._invalidate_network(network_id)
        return node_ids

    def _note_service(self, event: Event) -> Collection[str]:
        """Handle a service's change. Return the nodes whose networks or tasks carry what changed."""
        old, new = cast("types.Service | None", event.old), cast("types.Service | None", event.new)
        service_id = _changed(event).meta.id
        node_ids: set[str] = set()
        if old is None or new is None or _ruling_part(old.spec) != _ruling_part(new.spec):
            tasks = list(filter(is_on_node, self._state.get_index(Placement).tasks_of(service_id).values()))
            node_ids = {each.node_id for each in tasks}
            self._tasks.forget(tasks)
            self._invalidate_bases(node_ids)
        for network_id in self._names.replace(service_id, old, new):
            node_ids |= self._invalidate_network(network_id)
        return node_ids

    def _note_task(self, old: types.Task | None, new: types.Task | None) -> Collection[str]:
        """Handle a change of a task. Return its node's id, or no id if only its reported status changed."""
        running = [each for each in (old, new) if each is not None and is_on_node(each)]
        if len(running) == 2 and self._tasks.are_alike(*running):
            return ()
        self._tasks.forget(running)
        # A worker also learns of an ended task's removal, because it keeps the task's logs until then.
        tasks: Sequence[types.Task | None] = running if old is not None and new is not None else (old, new)
        node_ids = {each.node_id for each in tasks if each is not None and each.node_id}
        if _request_of(old) != _request_of(new):
            node_ids |= set(filter(None, map(requested_node, (old, new))))
        self._invalidate_bases(node_ids)
        return node_ids

    def node(self, node_id: str) -> types.Node | None:
        return self._workers.get(node_id)

    def prepare(self, node_id: str, has_time: Callable[[], bool]) -> bool:
        """Precompute a node's assignment in steps while `has_time` is true. Return False if steps remain.

        At least one step runs. Each network and task is visited once, so this ends however often they change.
        """
        steps = self._unprepared.pop(node_id, None)
        if node_id in self._cached:
            return True
        steps = steps or self._steps_for(node_id)
        while steps:
            steps.pop()()
            if steps and not has_time():
                self._unprepared[node_id] = steps
                return False
        return True

    def _steps_for(self, node_id: str) -> list[Callable[[], object]]:
        networks = scopes_of(self._state, node_id) - {GOSSIP_SCOPE}
        return [
            *(partial(self._network, each) for each in networks if each not in self._networks),
            *(partial(self._tasks.make, node_id, each) for each in self._tasks.missing(node_id)),
        ]

    def of(self, node: types.Node) -> NodeAssignment:
        """Return the node's assignment. The session sets its `sequence`."""
        if (cached := self._cached.get(node.meta.id)) is None:
            scopes = tuple(sorted(scopes_of(self._state, node.meta.id)))
            networks = ((scope, self._network(scope)) for scope in scopes)
            existing = {network_id: each for network_id, each in networks if each is not None}
            cached = self._cached[node.meta.id] = _Cached(scopes, existing)
        if node.meta.id not in self._bases:
            tasks = {} if is_lost(node) else self._tasks.encoded(node.meta.id)
            self._bases[node.meta.id] = self._base(node, tasks.values()), tasks
        base, tasks = self._bases[node.meta.id]
        keys = SecretBytes(b"".join(self._keys_of(scope).reveal() for scope in cached.scopes))
        attachable = self._attachable if node.capabilities.docker_driver else {}
        images = frozenset() if node.capabilities.network_only else self._images.names
        return NodeAssignment(keys, base, cached.networks, tasks, attachable, images)

    def _base(self, node: types.Node, encoded_tasks: Iterable[bytes]) -> dispatcher.Assignment:
        node_id = node.meta.id
        tasks = self._state.get_index(Placement).tasks_on(node_id)
        base = dispatcher.Assignment(
            node_id=node_id,
            node_index=node.index,
            endpoint_public_key=self._common.endpoint_public_key,
            more_endpoint_public_keys=self._common.more_endpoint_public_keys,
            gossip_peers=self._gossip_peers_of(node),
            voucher=self._vouchers.of(node),
            managers=self.managers,
            ended_tasks=self._state.get_index(Placement).ended_on(node_id),
            heartbeat_period_ms=self._common.heartbeat_period_ms,
            become_manager=is_being_promoted(node) and not tasks,
            root_certificate_pem=self._common.root_certificates_pem,
            cluster_version=self._common.cluster_version,
            data_path_port=self._common.data_path_port,
            drained=node.availability == types.AVAILABILITY_DRAIN,
            has_kept_images=not node.capabilities.network_only,
            departure=node.capabilities.departure,
            needs_no_esp=not self._needing_esp,
        )
        if not is_lost(node):
            base.MergeFromString(b"".join(encoded_tasks))
            requested = filter(requested_node, self._state.get_index(Placement).preparing_on(node_id))
            for task in sorted(requested, key=lambda task: task.meta.id):
                base.preparations.add(task_id=task.meta.id, number=task.preparation.number, spec=task.spec)
            credentials = {request.spec.registry_auth for request in base.preparations} - {""}
            base.blobs.extend(self._blobs((tasks[each] for each in sorted(tasks)), credentials))
        return base

    def _blobs(self, tasks: Iterable[types.Task], credentials: set[str]) -> list[dispatcher.AssignedBlob]:
        """Return `credentials`, and the secrets, configs and credentials of the tasks that are wanted."""
        tasks = [each for each in tasks if _has_blobs(each.spec) and is_wanted(each)]
        wanted = [task.spec for task in tasks]
        secrets = {each.id for spec in wanted for each in spec.secrets}
        secrets |= credentials | {spec.registry_auth for spec in wanted if spec.registry_auth}
        configs = {each.id for spec in wanted for each in spec.configs}
        filled: list[dispatcher.AssignedBlob] = []
        for task in tasks:
            if templates := contents.templates(self._state, task.spec):
                filled += filled_blobs(self._state, task, templates)
                for template, _ in templates:
                    secrets.discard(template.id)
                    configs.discard(template.id)
        stored = (
            *(self._state.get(store.SecretData, id_) for id_ in sorted(secrets)),
            *(self._state.get(types.Config, id_) for id_ in sorted(configs)),
        )
        blobs = [
            dispatcher.AssignedBlob(id=each.meta.id, data=each.data) for each in stored if each is not None
        ]
        return blobs + filled

    def _gossip_peers_of(self, node: types.Node) -> list[dispatcher.GossipPeer]:
        if (seeds := self._seeds.get(node.meta.id)) is None:
            seeds = self._seeds[node.meta.id] = [
                dispatcher.GossipPeer(node_id=seed.meta.id, address=seed.address, pair_key=seed.pair_key)
                for seed in self._workers.seeds_for(node)
            ]
        return seeds

    def _network(self, network_id: str) -> NetworkView | None:
        """Return the network's assignment entry, with all nodes that hold its keys as peers; None if gone."""
        if network_id not in self._networks:
            self._networks[network_id] = self._with_all_holders(network_id)
        return self._networks[network_id]

    def _with_all_holders(self, network_id: str) -> NetworkView | None:
        if (network := self._state.get(types.Network, network_id)) is None:
            return None
        ordered = sorted(holders(self._state, network_id), key=lambda node: node.index)
        nodes = {each.meta.id: each for each in ordered if each.meta.id not in self._displaced.ids}
        known, marks = self._marks.pop(network_id, {}), {}
        if policy.mode_of(network.options) is not policy.Mode.OFF:
            marks = {id_: known.get(id_) or self._marks_of(network_id, id_) for id_ in nodes}
            self._marks[network_id] = marks
        peers = {
            id_: Peer(
                _peer(node, self._kept(network_id, node)).SerializeToString(), marks.get(id_, frozenset())
            )
            for id_, node in nodes.items()
        }
        shut_out = set(self._state.get_index(EndpointIndex).nodes_on(network_id)) - nodes.keys()
        services, leaving = self._names.on(network_id), self._names.leaving(network_id, marks)
        return NetworkView(network, peers, services, leaving, tuple(sorted(shut_out)))

    def _kept(self, network_id: str, node: types.Node) -> dispatcher.KeptEndpoints | None:
        if node.state != types.NODE_STATE_DOWN:
            return None
        ids = self._state.get_index(EndpointIndex).ids_on(network_id, node.meta.id)
        return dispatcher.KeptEndpoints(ids=sorted(ids), last_number=last_number_sent(self._state, node))

    def _keys_of(self, scope_id: str) -> SecretBytes:
        """Return a key scope's keys as an encoded Keys message. Such messages can be concatenated."""
        if scope_id not in self._keys:
            made = dispatcher.Keys(scopes=self._make_keys(scope_id))
            self._keys[scope_id] = SecretBytes(made.SerializeToString())
        return self._keys[scope_id]

    def _make_keys(self, scope_id: str) -> Iterator[dispatcher.ScopeKeys]:
        scope = self._state.get(types.KeyScope, scope_id)
        secrets = self._state.get(store.ScopeSecrets, scope_id)
        if scope is None or secrets is None:
            return
        epochs = (
            dispatcher.EpochKey(
                number=epoch.number,
                role=epoch.role,
                secret=secrets.secrets[epoch.number],
                derivation=epoch.derivation,
                pair_keys=secrets.pair_keys.get(epoch.number, b""),
            )
            for epoch in scope.epochs
        )
        behind = [] if scope_id == GOSSIP_SCOPE else sorted(skipped(scope.epochs))
        yield dispatcher.ScopeKeys(scope=scope_id, epochs=epochs, skipped=behind)


def _changed(event: Event) -> Object:
    changed = event.new if event.new is not None else event.old
    assert changed is not None, "a change without an object"
    return changed


def _outline(network: types.Network) -> bytes:
    """Return an encoded Assignment with what a node may know of an attachable network before it joins."""
    outline = types.Network(
        meta=types.Meta(id=network.meta.id),
        name=network.name,
        driver=network.driver,
        scope=network.scope,
        subnets=[types.Subnet(cidr=each.cidr, gateway=each.gateway) for each in network.subnets],
        internal=network.internal,
        encrypted=network.encrypted,
        attachable=True,
        labels={IMPORTED_LABEL: ""} if IMPORTED_LABEL in network.labels else {},
    )
    return dispatcher.Assignment(attachable_networks=[outline]).SerializeToString()


def _request_of(task: types.Task | None) -> tuple[object, ...]:
    """Return what a worker is sent of a task's preparation, which its progress does not change."""
    return (task.preparation, task.spec) if task is not None and requested_node(task) else ()


def _has_blobs(spec: types.ServiceSpec) -> bool:
    return bool(spec.secrets or spec.configs or spec.registry_auth)


def _peer(node: types.Node, kept: dispatcher.KeptEndpoints | None) -> dispatcher.NetworkPeer:
    return dispatcher.NetworkPeer(
        node_id=node.meta.id,
        node_index=node.index,
        data_path_address=node.data_path_address,
        data_path_udp=node.data_path_udp,
        data_path_translated=node.data_path_translated,
        pair_key=node.pair_key,
        down=node.state == types.NODE_STATE_DOWN or is_restarting(node),
        kept=kept,
        drained=node.availability == types.AVAILABILITY_DRAIN,
    )


def _as_peer(node: types.Node | None) -> tuple[object, ...] | None:
    """Return the node's fields that are sent to its network peers, or None if it may hold no network keys."""
    if node is None or not may_hold_networks(node):
        return None
    down, drained = node.state == types.NODE_STATE_DOWN, node.availability == types.AVAILABILITY_DRAIN
    data_path = node.data_path_address, node.data_path_udp, node.data_path_translated
    return (
        node.index,
        *data_path,
        node.pair_key,
        down,
        is_restarting(node),
        drained,
        down and node.meta.version,
    )


def _ruling_part(spec: types.ServiceSpec) -> object:
    """Return the part of a service's spec that changes what its running tasks are told."""
    return task_rules(spec), is_single_writer(spec)


def _common(cluster: types.Cluster | None) -> _Common:
    if cluster is None:
        return _Common()
    roots = trusted_roots(cluster).decode()
    keys = cluster.endpoint_keys
    more = tuple(filter(None, (keys.next_public_key, keys.former_public_key)))
    heartbeat_ms = round(heartbeat_period_s(cluster) * 1000)
    return _Common(
        cluster.endpoint_public_key,
        heartbeat_ms,
        roots,
        more,
        cluster.cluster_version,
        cluster.data_path_port,
    )
