"""Derives audit events from a command while it is applied, so they are as durable as the change itself.

Code that changes the state need not know about events. They cover keys and their holders, docker's object
events (create, update, remove), and rotations of join tokens and the root.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, cast

from google.protobuf.message import Message

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.limits import EPOCHS_SKIPPED
from swarmnet.core.network.changes.encrypting import progress_word
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.entitlement import holders, may_hold_networks, recipients, scopes_of
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.orchestrator.attached import task_view
from swarmnet.core.store.events import CollectedEvents, Facts, Subject
from swarmnet.core.store.key_reasons import KeyReason
from swarmnet.core.store.state import Event, State, Written

_KEY: Final = types.EVENT_TYPE_KEY


class Audit:
    """Derives the audit events of one command. Create it with the command's writes before
    they are applied."""

    def __init__(self, state: State, written: Sequence[Written]) -> None:
        self._state = state
        state.get_index(EndpointIndex).take_moves()  # those of a restored snapshot are not events
        node_ids = [each.object.meta.id for each in written if each.table == "node"]
        self._before = {node_id: scopes_of(state, node_id) for node_id in node_ids}

    def facts(self, changes: Sequence[Event]) -> list[Facts]:
        """Return the audit events of the command's changes, after they were applied."""
        events = CollectedEvents()
        gained = self._add_entitlement_events(events, changes)
        scopes = {_id_of(each): each for each in changes if each.kind is types.KeyScope}.values()
        for change in scopes:
            _add_scope_events(events, self._state, change, gained)
        for change in changes:
            _add_object_events(events, change)
            if change.kind is types.NetworkEndpoint and _is_used(change.old) != _is_used(change.new):
                _add_endpoint_event(events, self._state, change)
        for change in scopes:  # last, so that old log entries give their other events the same ids
            _add_skip_events(events, self._state, change)
        return events.facts()

    def _add_entitlement_events(
        self, events: CollectedEvents, changes: Sequence[Event]
    ) -> set[tuple[str, str]]:
        """Add audit events for keys that nodes gained or lost. Return the gained (key scope, node) pairs."""
        moves = self._state.get_index(EndpointIndex).take_moves()
        gained: set[tuple[str, str]] = set()
        if not moves and not self._before:
            return gained
        nodes = {_id_of(each): each for each in changes if each.kind is types.Node}
        for node_id in sorted(self._before.keys() | moves.keys()):
            change, after = nodes.get(node_id), scopes_of(self._state, node_id)
            if (before := self._before.get(node_id)) is None:  # only its endpoints changed
                node = self._state.get(types.Node, node_id)
                before = after ^ moves[node_id] if node is not None and may_hold_networks(node) else after
            has_returned = _has_returned(change) and is_enabled(self._state, Feature.UNREACHABLE_TASKS)
            for scope_id in sorted(after if has_returned else after - before):
                why = KeyReason.NODE_RETURNED if scope_id in before else _why_gained(change, scope_id)
                gained.add((scope_id, node_id))
                for subject in self._live_epochs(scope_id):
                    events.add(_KEY, "issue", subject, (node_id,), why)
            action, why = _why_lost(change)
            for scope_id in sorted(before - after):
                for subject in self._live_epochs(scope_id):
                    events.add(_KEY, action, subject, (node_id,), why)
        return gained

    def _live_epochs(self, scope_id: str) -> Iterator[Subject]:
        scope = self._state.get(types.KeyScope, scope_id)
        name = _name_of(self._state, scope_id)
        return ((scope_id, name, epoch.number) for epoch in (scope.epochs if scope is not None else ()))


def _id_of(change: Event) -> str:
    subject = change.new if change.new is not None else change.old
    assert subject is not None, "a change without an object"
    return subject.meta.id


def _name_of(state: State, scope_id: str) -> str:
    network = None if scope_id == GOSSIP_SCOPE else state.get(types.Network, scope_id)
    return network.name if network is not None else scope_id


def _has_returned(change: Event | None) -> bool:
    """Report whether a node stops being down, and so is sent the epochs that were created without it."""
    if change is None or change.old is None or change.new is None:
        return False
    old, new = cast("types.Node", change.old), cast("types.Node", change.new)
    return old.state == types.NODE_STATE_DOWN != new.state


def _issued_to(state: State, scope_id: str) -> frozenset[str]:
    """Return the nodes that a new epoch is issued to. Old log entries also list those that are down."""
    if is_enabled(state, Feature.UNREACHABLE_TASKS):
        return recipients(state, scope_id)
    return frozenset([each.meta.id for each in holders(state, scope_id)])


def _why_gained(change: Event | None, scope_id: str) -> str:
    if change is None:
        return KeyReason.TASK_ASSIGNED
    if change.old is None:
        return KeyReason.NODE_JOINED
    return KeyReason.NODE_IS_WORKER if scope_id == GOSSIP_SCOPE else KeyReason.TASK_ASSIGNED


def _why_lost(change: Event | None) -> tuple[str, str]:
    """Return the audit event's (action, reason) for a node that lost its right to keys in this change."""
    if change is None:
        return "withdraw", KeyReason.LAST_TASK_ENDED
    if change.new is None:
        return "withdraw", KeyReason.NODE_REMOVED
    node = cast("types.Node", change.new)
    if node.fenced:  # only in old log entries
        return "fence", node.message or "fenced"
    if node.role == types.ROLE_MANAGER:
        return "withdraw", KeyReason.NODE_PROMOTED
    return "withdraw", KeyReason.NODE_DRAINED_BY_FORCE if node.drained_by_force else KeyReason.LAST_TASK_ENDED


def _add_scope_events(
    events: CollectedEvents, state: State, change: Event, gained: set[tuple[str, str]]
) -> None:
    old, new = cast("types.KeyScope | None", change.old), cast("types.KeyScope | None", change.new)
    scope_id = _id_of(change)
    name = _name_of(state, scope_id)
    reason = _reason(state, old, new)
    before = {each.number for each in old.epochs} if old is not None else set()
    after = {each.number for each in new.epochs} if new is not None else set()
    for number in sorted(after - before):
        events.add(_KEY, "create", (scope_id, name, number), (), reason)
        if nodes := [n for n in _issued_to(state, scope_id) if (scope_id, n) not in gained]:
            events.add(_KEY, "issue", (scope_id, name, number), nodes, reason)
    if old is not None and new is not None:
        current = _current(new)
        if current != _current(old):
            events.add(_KEY, "switch", (scope_id, name, current), (), reason)
        if new.phase == types.ROTATION_PHASE_RETIRE != old.phase:
            left_out = skipped(new.epochs[-1:])
            up = list(recipients(state, scope_id).difference(left_out))
            # Old log entries always give it, and all managers must give events the same ids.
            if up or not left_out or not is_enabled(state, Feature.OMITTED_ACKNOWLEDGE):
                events.add(_KEY, "acknowledge", (scope_id, name, current), up, reason)
        if new.again and not old.again:
            events.add(
                _KEY,
                "rotate",
                (scope_id, name, current),
                (),
                new.again_reason or reason or KeyReason.REQUESTED,
            )
        elif new.deferred_for and not old.deferred_for:
            events.add(_KEY, "rotate", (scope_id, name, current), (), KeyReason.NODE_DOWN)
    if old is not None and before & after:  # the change that ends a rotation may begin the next one
        reason = old.reason or reason
    for number in sorted(before - after):
        events.add(_KEY, "retire", (scope_id, name, number), (), reason)


def _add_skip_events(events: CollectedEvents, state: State, change: Event) -> None:
    """Add an event for the nodes that a key rotation has just continued without."""
    old, new = cast("types.KeyScope | None", change.old), cast("types.KeyScope | None", change.new)
    if old is None or new is None:
        return
    known = {(e.number, each.late, node) for e in old.epochs for each in e.skipped for node in each.nodes}
    for epoch in new.epochs:
        for each in epoch.skipped:
            if nodes := [node for node in each.nodes if (epoch.number, each.late, node) not in known]:
                subject = new.meta.id, _name_of(state, new.meta.id), epoch.number
                events.add(_KEY, "fence" if each.late else "skip", subject, nodes, each.reason)


def _reason(state: State, old: types.KeyScope | None, new: types.KeyScope | None) -> str:
    if old is None:
        return (
            KeyReason.SWARM_CREATED
            if new is not None and new.meta.id == GOSSIP_SCOPE
            else KeyReason.NETWORK_CREATED
        )
    if new is None:
        return KeyReason.NETWORK_REMOVED
    if {each.number for each in old.epochs} & {each.number for each in new.epochs}:
        return new.reason or old.reason
    # Without holders, a whole rotation is one change. Reasons decide how events merge, and so their ids.
    if _current(new) - _current(old) < EPOCHS_SKIPPED and is_enabled(state, Feature.INSTANT_ROTATIONS):
        is_deferred = old.deferred_for and is_enabled(state, Feature.DEFERRED_REASONS)
        return old.again_reason or old.reason or (KeyReason.NODE_DOWN if is_deferred else KeyReason.SCHEDULED)
    return KeyReason.SWARM_RECOVERED


def _current(scope: types.KeyScope) -> int:
    return next((each.number for each in scope.epochs if each.role == types.EPOCH_ROLE_CURRENT), 0)


def _add_object_events(events: CollectedEvents, change: Event) -> None:
    """Add the audit events for a change of one object, if it has any."""
    if change.kind is store.ClusterSecrets:
        _add_token_events(events, change.old, change.new)
    if change.kind is types.Cluster:
        _add_root_event(events, change.old, change.new)
    if (named := _NAMED.get(change.kind)) is None:
        return
    type_, name_of = named
    subject: Any = change.new if change.new is not None else change.old
    if change.old is None or change.new is None:
        events.add(
            type_, "create" if change.old is None else "remove", (subject.meta.id, name_of(subject), 0)
        )
    elif (changed := _CHANGED[change.kind](change.old, change.new)) is not None:
        events.add(type_, "update", (subject.meta.id, name_of(subject), 0), **changed)


def _is_used(endpoint: object) -> bool:
    view = task_view(endpoint)
    return endpoint is not None and not (view is not None and view.retained)


def _add_endpoint_event(events: CollectedEvents, state: State, change: Event) -> None:
    """Add docker's `connect` or `disconnect` event for an attachment whose use began or ended."""
    endpoint = cast("types.NetworkEndpoint", change.old if change.new is None else change.new)
    interface = endpoint.interface
    events.add(
        types.EVENT_TYPE_NETWORK,
        "connect" if _is_used(change.new) else "disconnect",
        (interface.network_id, _name_of(state, interface.network_id), 0),
        (endpoint.node_id,),
        container=endpoint.meta.id,
        address=interface.address,
        names=",".join(interface.names),
    )


def _node_changed(old: types.Node, new: types.Node) -> Mapping[str, str] | None:
    """Return the attributes of a node's update event, or None if the change needs no event."""
    attributes = dict(
        _enum_attributes("availability", types.Availability, old.availability, new.availability)
    )
    attributes |= _enum_attributes("role", types.Role, old.role, new.role)
    attributes |= _enum_attributes("state", types.NodeState, old.state, new.state)
    same = old.hostname == new.hostname and old.labels == new.labels
    return None if same and not attributes else attributes


def _enum_attributes(what: str, enum: Any, old: int, new: int) -> Iterator[tuple[str, str]]:
    """Yield docker's event attributes `NAME.old` and `NAME.new`, if an enum field changed."""
    if old != new:
        for when, value in (("old", old), ("new", new)):
            yield f"{what}.{when}", _short_name(enum, value)


def _short_name(enum: Any, value: int) -> str:
    """Return an enum value's short name, such as `rollback_started` for UPDATE_STATE_ROLLBACK_STARTED."""
    prefix = "".join(f"_{c}" if c.isupper() else c for c in enum.DESCRIPTOR.name)[1:].upper()
    return str(enum.Name(value)).removeprefix(f"{prefix}_").lower()


def _service_changed(old: types.Service, new: types.Service) -> Mapping[str, str] | None:
    states = [each.update_status.state for each in (old, new)]
    attributes = (
        dict(_enum_attributes("updatestate", types.UpdateState, *states)) if new.update_status.state else {}
    )
    if old.spec.replicas != new.spec.replicas:
        attributes |= {"replicas.old": str(old.spec.replicas), "replicas.new": str(new.spec.replicas)}
    if old.spec.allow_from != new.spec.allow_from:
        attributes["allow-from.old"] = policy.to_label(old.spec.allow_from, "")
        attributes["allow-from.new"] = policy.to_label(new.spec.allow_from, "")
    if old.spec == new.spec:
        return attributes or None
    before, after = _outside_access(old.spec), _outside_access(new.spec)
    for name, value in after.items():
        if value != before[name]:
            attributes |= {f"{name}.old": before[name], f"{name}.new": value}
    return attributes


def _outside_access(spec: types.ServiceSpec) -> dict[str, str]:
    """Return a service's egress rules, egress mode and port sources as event attributes."""
    sources = [
        f"{port.published or port.target}/{_short_name(types.PortProtocol, port.protocol)}={source}"
        for port in spec.endpoint.ports
        for source in port.allow_from
    ]
    return {
        "allow-to": egress_policy.to_label(spec.allow_to),
        # Not parsed: applying a command must not fail.
        "egress-policy": spec.egress_policy or ("enforce" if spec.allow_to else "off"),
        "publish-from": ", ".join(sources),
    }


def _labels_changed(
    old: types.Config | types.Secret, new: types.Config | types.Secret
) -> Mapping[str, str] | None:
    return None if _maps_equal(old.labels, new.labels) else {}


def _maps_equal(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    """Report whether two protobuf maps are equal. Protobuf's own comparison takes three times as long."""
    return len(old) == len(new) and all(key in new and old[key] == new[key] for key in old)


def _network_changed(old: types.Network, new: types.Network) -> Mapping[str, str] | None:
    before, after = policy.mode_of(old.options).value, policy.mode_of(new.options).value
    attributes = {} if before == after else {"policy.old": before, "policy.new": after}
    old_rules, new_rules = old.options.get(policy.RULES_OPTION, ""), new.options.get(policy.RULES_OPTION, "")
    if old_rules != new_rules:
        attributes |= {"allow-from.old": old_rules, "allow-from.new": new_rules}
    if (was := progress_word(old)) != (is_now := progress_word(new)):
        attributes |= {"encryption.old": was, "encryption.new": is_now}
    if old.mtu != new.mtu:
        attributes |= {"mtu.old": str(old.mtu), "mtu.new": str(new.mtu)}
    if old.path_mtu != new.path_mtu:
        attributes |= {"path-mtu.old": str(old.path_mtu), "path-mtu.new": str(new.path_mtu)}
    return attributes or None


def _add_token_events(events: CollectedEvents, old: Any, new: Any) -> None:
    if old is None or new is None:
        return
    for role in ("worker", "manager"):
        if getattr(old, f"{role}_token_secret") != getattr(new, f"{role}_token_secret"):
            events.add(types.EVENT_TYPE_SWARM, "join-token-rotate", (new.meta.id, "", 0), role=role)


def _add_root_event(events: CollectedEvents, old: Any, new: Any) -> None:
    if old is not None and new is not None and old.root_digest != new.root_digest:
        events.add(types.EVENT_TYPE_SWARM, "root-rotate", (new.meta.id, "", 0), digest=new.root_digest)


_NAMED: Final[Mapping[type[Message], tuple[types.EventType.ValueType, Callable[[Any], str]]]] = {
    types.Node: (types.EVENT_TYPE_NODE, lambda node: node.hostname),
    types.Network: (types.EVENT_TYPE_NETWORK, lambda network: network.name),
    types.Service: (types.EVENT_TYPE_SERVICE, lambda service: service.spec.name),
    types.Config: (types.EVENT_TYPE_CONFIG, lambda config: config.name),
    types.Secret: (types.EVENT_TYPE_SECRET, lambda secret: secret.name),
}
_CHANGED: Final[Mapping[type[Message], Callable[[Any, Any], Mapping[str, str] | None]]] = {
    types.Node: _node_changed,
    types.Network: _network_changed,
    types.Service: _service_changed,
    types.Config: _labels_changed,
    types.Secret: _labels_changed,
}
