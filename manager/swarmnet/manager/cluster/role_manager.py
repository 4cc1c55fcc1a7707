"""Reconciles the nodes' desired roles with Raft's membership, as swarmkit's role manager does.

A promoted worker joins Raft itself, and becomes a manager once it is a member. A demoted manager is removed
from Raft, and then becomes a worker. Managers are removed one at a time, and never at the cost of the quorum.
A demoted leader first transfers leadership, and its successor removes it.
"""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotLeader, SwarmnetError
from swarmnet.core.identity.node_status import set_node_message
from swarmnet.core.identity.roles import wanted_role
from swarmnet.core.store.key_reasons import KeyReason
from swarmnet.core.store.state import Transaction
from swarmnet.core.text import hostport
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.cluster.roles import check_majority
from swarmnet.manager.cluster.stranded_workers import strand_workers
from swarmnet.manager.network.endpoint_keys import replace_endpoint_key
from swarmnet.manager.network.keymanager import rekey_without
from swarmnet.manager.raft.member import Member
from swarmnet.manager.store import Store, Subscription

log = structlog.get_logger()

_POLL_S: Final = (0.2, 5.0)
"""The interval for polling Raft's members: during a role change, and otherwise."""
_DEMOTED: Final = (
    "demoted: no swarmnet-worker has taken over on its host yet. Start it there, or remove the node with "
    "`swarmnet node rm {id}`"
)
_CERTIFICATE_FIELDS: Final = ("certificate_root", "certificate_expires_at", "trusted_roots")
"""The Node fields that the daemon of the new role reports again."""


class Managers(Protocol):
    """The operations on Raft's members that the loop for promotions and demotions needs."""

    def members(self) -> Mapping[str, Member]: ...
    def reachable(self, node_id: str) -> bool: ...
    async def remove(self, node_id: str) -> None:
        """Remove a Raft member. For this manager itself, transfer leadership and raise NotLeader."""


class RoleManager:
    """The leader's control loop for promotions and demotions. `node_id` is this manager's id."""

    name = "roles"

    def __init__(self, store: Store, managers: Managers, node_id: str) -> None:
        self._store = store
        self._managers = managers
        self._node_id = node_id
        self._last_error = ""

    async def run(self) -> None:
        """Reconcile roles until leadership is lost. Log each distinct failure once, and retry."""
        with self._store.subscribe(types.Node) as changes:
            while True:
                try:
                    await self.reconcile()
                except NotLeader as error:
                    log.info("control loop ended", loop=self.name, reason=error.message)
                    return
                except SwarmnetError as error:
                    self._log(error)
                await _wait_for_role_change(changes, _POLL_S[0] if self._has_pending_change() else _POLL_S[1])

    async def reconcile(self) -> None:
        """Record completed role changes, then remove at most one demoted manager from Raft."""
        await self._store.read_barrier()
        members = self._managers.members()
        await self._apply_membership(members)
        nodes = (self._store.state.get(types.Node, node_id) for node_id in members)
        leaving = [each for each in nodes if each is not None and wanted_role(each) == types.ROLE_WORKER]
        if leaving:
            await self._remove_from_raft(
                min(leaving, key=lambda each: each.meta.id == self._node_id), members
            )

    async def _remove_from_raft(self, node: types.Node, members: Mapping[str, Member]) -> None:
        check_majority(node, members.keys() - {node.meta.id}, self._managers.reachable)
        await self._managers.remove(node.meta.id)
        log.info("manager removed from raft", node=node.meta.id, hostname=node.hostname)
        rest = self._managers.members()
        await self._apply_membership(rest)

    async def _apply_membership(self, members: Mapping[str, Member]) -> None:
        present = [each.address for id_, each in members.items() if self._managers.reachable(id_)]
        now = seconds(self._store.now())
        await self._store.transact(
            lambda transaction: apply_raft_membership(transaction, members, present, now)
        )

    def _has_pending_change(self) -> bool:
        return any(each.desired_role for each in self._store.state.all(types.Node))

    def _log(self, error: SwarmnetError) -> None:
        if error.message != self._last_error:
            log.warning("role change is blocked", reason=error.message)
        self._last_error = error.message


async def _wait_for_role_change(changes: Subscription, longest_s: float) -> None:
    """Wait until a node's role or a manager's address changes, or for at most `longest_s`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(longest_s):
            while (events := await changes.next()) is not None:
                if any(_role_fields(event.old) != _role_fields(event.new) for event in events):
                    return


def _role_fields(node: object) -> tuple[object, ...] | None:
    if not isinstance(node, types.Node):
        return None
    return node.role, node.desired_role, node.address if node.role == types.ROLE_MANAGER else ""


def apply_raft_membership(
    transaction: Transaction, members: Mapping[str, Member], present: Collection[str], now: float
) -> None:
    """Update the nodes' roles and the managers' addresses to match Raft's members.

    `present` holds the addresses of the reachable members. A worker loses its `host_manager_id` when that
    manager is no longer a member.
    """
    addresses, moved = set[str](), False
    for node in transaction.scan(types.Node):
        member = members.get(node.meta.id)
        host_manager_left = bool(node.host_manager_id) and node.host_manager_id not in members
        if member is None and node.role == types.ROLE_WORKER and not (node.desired_role or host_manager_left):
            continue  # the common case
        changed = transaction.edit(node)
        if host_manager_left:
            changed.ClearField("host_manager_id")
        _apply_membership(changed, member)
        if node.role == types.ROLE_MANAGER:
            addresses.add(node.address)
            moved |= changed.role == node.role and changed.address != node.address
        if changed == node:
            continue
        if changed.role != node.role:
            is_promoted = changed.role == types.ROLE_MANAGER
            reason = KeyReason.NODE_PROMOTED if is_promoted else KeyReason.NODE_DEMOTED
            rekey_without(transaction, node.meta.id, reason)
            if node.role == types.ROLE_MANAGER:
                replace_endpoint_key(transaction, now)
            log.info(
                "node promoted" if is_promoted else "node demoted", node=node.meta.id, hostname=node.hostname
            )
        transaction.put(changed)
    if moved:
        strand_workers(transaction, addresses, present)


def _apply_membership(node: types.Node, member: Member | None) -> None:
    wanted = wanted_role(node)
    if member is not None and wanted == types.ROLE_MANAGER:
        if node.role == types.ROLE_WORKER:
            _become_manager(node)
        if node.address != member.address:
            node.bootstrap_address = _with_new_host(node.bootstrap_address, member.address)
            node.address = member.address
    elif member is None and wanted == types.ROLE_WORKER and node.role == types.ROLE_MANAGER:
        _become_worker(node)
    if node.desired_role == node.role and (member is not None) is (node.role == types.ROLE_MANAGER):
        node.desired_role = types.ROLE_UNSPECIFIED


def _become_manager(node: types.Node) -> None:
    node.role, node.state = types.ROLE_MANAGER, types.NODE_STATE_READY
    node.demoted = False
    set_node_message(node, "")
    volumes = node.capabilities.volumes.SerializeToString()
    for worker_field in (
        "data_path_address",
        "data_path_translated",
        "nat_address",
        "capabilities",
        "host_manager_id",
        *_CERTIFICATE_FIELDS,
    ):
        node.ClearField(worker_field)
    if volumes:  # they stay on its disk
        node.capabilities.volumes.ParseFromString(volumes)


def _become_worker(node: types.Node) -> None:
    node.role, node.state = types.ROLE_WORKER, types.NODE_STATE_DOWN
    node.demoted = True
    set_node_message(node, _DEMOTED.format(id=node.meta.id))
    for manager_field in ("address", "bootstrap_address", *_CERTIFICATE_FIELDS):
        node.ClearField(manager_field)


def _with_new_host(bootstrap: str, address: str) -> str:
    """Return the bootstrap address with its host replaced by that of the manager's new address."""
    if not bootstrap:
        return ""
    return hostport.join(hostport.host_of(address), hostport.split(bootstrap, 0)[1])
