"""Completes the assignments of a dispatcher session, which omit what the worker has already.

Each part is kept as an encoded message of its parent's type, so that joining the parts encodes the whole.
Unlike submessages, bytes keep no earlier assignment and its keys in memory.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import Internal


def services_of(network: dispatcher.AssignedNetwork) -> list[dispatcher.NetworkService]:
    """Return the network's services, whether or not a Merger has encoded them."""
    return [*network.services, *map(dispatcher.NetworkService.FromString, network.encoded_services)]


class Merger:
    """The tasks and networks that a worker has received in one session."""

    def __init__(self) -> None:
        self._networks: dict[str, _Network] = {}
        self._tasks: dict[str, bytes] = {}
        self._ended: dict[str, None] = {}
        self._images: list[str] = []
        self._attachable: dict[str, bytes] = {}

    def complete(self, assignment: dispatcher.Assignment) -> None:
        """Fill in what the session's next assignment omits, and move services to `encoded_services`.

        Raise Internal if it refers to a network that the previous one lacked.
        """
        self._complete_attachable(assignment)
        self._complete_images(assignment)
        self._complete_tasks(assignment)
        before, self._networks = self._networks, {}
        for assigned in assignment.networks:
            id_ = assigned.network.meta.id
            known = before.get(id_) if assigned.unchanged or assigned.delta else _Network()
            if known is None:
                raise Internal(f"the assignment omits parts of network {id_}, which was never sent")
            if not assigned.unchanged:
                known.apply(assigned)
            assigned.ParseFromString(known.encoded)
            self._networks[id_] = known

    def _complete_attachable(self, assignment: dispatcher.Assignment) -> None:
        if not assignment.delta:
            self._attachable = {}
        _discard(self._attachable, assignment.removed_attachable_networks)
        for each in assignment.attachable_networks:
            alone = dispatcher.Assignment(attachable_networks=[each])
            self._attachable[each.meta.id] = alone.SerializeToString()
        assignment.ClearField("attachable_networks")
        assignment.ClearField("removed_attachable_networks")
        assignment.MergeFromString(b"".join(self._attachable.values()))

    def _complete_images(self, assignment: dispatcher.Assignment) -> None:
        if not assignment.delta:
            self._images = []
        if assignment.kept_images or assignment.removed_kept_images:
            self._images = sorted(
                {*self._images, *assignment.kept_images} - {*assignment.removed_kept_images}
            )
        assignment.ClearField("removed_kept_images")
        assignment.kept_images[:] = self._images

    def _complete_tasks(self, assignment: dispatcher.Assignment) -> None:
        if not assignment.delta:
            self._tasks, self._ended = {}, {}
        _discard(self._tasks, assignment.removed_tasks)
        _discard(self._ended, assignment.removed_ended_tasks)
        for each in assignment.tasks:
            self._tasks[each.task.meta.id] = dispatcher.Assignment(tasks=[each]).SerializeToString()
        self._ended.update(dict.fromkeys(assignment.ended_tasks))
        if assignment.delta:
            for name in ("delta", "tasks", "removed_tasks", "ended_tasks", "removed_ended_tasks"):
                assignment.ClearField(name)
            assignment.MergeFromString(b"".join(map(self._tasks.__getitem__, sorted(self._tasks))))
            assignment.ended_tasks.extend(self._ended)


class _Peer(NamedTuple):
    node_index: int
    encoded: bytes
    marks: list[str]


class _Network:
    def __init__(self) -> None:
        self.encoded = b""
        """The complete AssignedNetwork."""
        self._peers: dict[str, _Peer] = {}
        self._services: dict[str, bytes] = {}

    def apply(self, change: dispatcher.AssignedNetwork) -> None:
        _discard(self._peers, change.removed_peers)
        _discard(self._services, change.removed_services)
        for peer in change.peers:
            self._apply_peer(peer)
        for service in change.services:
            alone = dispatcher.AssignedNetwork(encoded_services=[service.SerializeToString()])
            self._services[service.id] = alone.SerializeToString()
        head = dispatcher.AssignedNetwork(
            network=change.network, shut_out=change.shut_out
        ).SerializeToString()
        peers = [each.encoded for each in sorted(self._peers.values())]
        self.encoded = b"".join([head, *peers, *self._services.values()])

    def _apply_peer(self, peer: dispatcher.NetworkPeer) -> None:
        marks = known.marks if (known := self._peers.get(peer.node_id)) else []
        if removed := set(peer.removed_marks):
            marks = [each for each in marks if each not in removed]
        peer.service_marks[:] = marks = sorted([*marks, *peer.service_marks])
        peer.ClearField("removed_marks")
        encoded = dispatcher.AssignedNetwork(peers=[peer]).SerializeToString()
        self._peers[peer.node_id] = _Peer(peer.node_index, encoded, marks)


def _discard(parts: dict[str, Any], ids: Iterable[str]) -> None:
    for each in ids:
        parts.pop(each, None)
