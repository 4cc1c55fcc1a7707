"""Makes roles come true, as swarmkit's role manager does: the wishes in the state against Raft's members.

A worker that is wanted as a manager brings itself into Raft; once it is a member, it is a manager. A manager
that is not wanted as one is taken out of Raft; once it is no member, it is a worker. One node at a time, and
never at the cost of the majority. A leader that is to go hands over first, and the next one carries it out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotLeader, SwarmnetError
from swarmnet.core.store.state import Transaction
from swarmnet.core.text import hostport
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.cluster.roles import check_majority, wanted_role
from swarmnet.manager.cluster.stranded_workers import strand_workers
from swarmnet.manager.network.endpoint_keys import replace_endpoint_key
from swarmnet.manager.network.keymanager import rekey_without
from swarmnet.manager.raft.member import Member
from swarmnet.manager.store import Store, Subscription

log = structlog.get_logger()

_LOOK_S: Final = (0.2, 5.0)
"""How often Raft's members are looked at: while a change is on its way, and otherwise."""
_DEMOTED: Final = (
    "demoted: no swarmnet-worker has taken over on its host yet. Start it there to have a worker, or remove "
    "the node: `swarmnet node rm`"
)
_OF_A_CERTIFICATE: Final = ("certificate_root", "certificate_expires_at", "trusted_roots")
"""Fields that are told again by the daemon that the node is from now on."""


class Managers(Protocol):
    """The managers as Raft sees them."""

    def members(self) -> Mapping[str, Member]: ...
    def reachable(self, node_id: str) -> bool: ...
    async def remove(self, node_id: str) -> None:
        """NotLeader for this manager itself, which hands over then."""


class RoleManager:
    """Runs on the leader. `node_id` is this manager."""

    name = "roles"

    def __init__(self, store: Store, managers: Managers, node_id: str) -> None:
        self._store = store
        self._managers = managers
        self._node_id = node_id
        self._last_error = ""

    async def run(self) -> None:
        """Returns when this manager no longer leads. What cannot be done now is logged once, and tried
        again."""
        with self._store.subscribe(types.Node) as changes:
            while True:
                try:
                    await self.reconcile()
                except NotLeader as error:
                    log.info("control loop ended", loop=self.name, reason=error.message)
                    return
                except SwarmnetError as error:
                    self._log(error)
                await _until_concerned(changes, _LOOK_S[0] if self._unfinished() else _LOOK_S[1])

    async def reconcile(self) -> None:
        """Write down what has come true, then take at most one manager out of Raft."""
        await self._store.read_barrier()
        members = self._managers.members()
        await self._settle(members)
        nodes = (self._store.state.get(types.Node, node_id) for node_id in members)
        leaving = [each for each in nodes if each is not None and wanted_role(each) == types.ROLE_WORKER]
        if leaving:
            await self._take_out(min(leaving, key=lambda each: each.meta.id == self._node_id), members)

    async def _take_out(self, node: types.Node, members: Mapping[str, Member]) -> None:
        check_majority(node, members.keys() - {node.meta.id}, self._managers.reachable)
        await self._managers.remove(node.meta.id)
        log.info("manager taken out of raft", node=node.meta.id, hostname=node.hostname)
        rest = self._managers.members()
        await self._settle(rest)

    async def _settle(self, members: Mapping[str, Member]) -> None:
        present = [each.address for id_, each in members.items() if self._managers.reachable(id_)]
        now = seconds(self._store.now())
        await self._store.transact(
            lambda transaction: apply_raft_membership(transaction, members, present, now)
        )

    def _unfinished(self) -> bool:
        return any(each.desired_role for each in self._store.state.all(types.Node))

    def _log(self, error: SwarmnetError) -> None:
        if error.message != self._last_error:
            log.warning("a change of roles has to wait", reason=error.message)
        self._last_error = error.message


async def _until_concerned(changes: Subscription, longest_s: float) -> None:
    """Returns when a change of a node may be one for its role (workers change all the time), after
    `longest_s` at the latest."""
    with suppress(TimeoutError):
        async with asyncio.timeout(longest_s):
            while (events := await changes.next()) is not None:
                if any(_of_role(event.old) != _of_role(event.new) for event in events):
                    return


def _of_role(node: object) -> tuple[object, ...] | None:
    if not isinstance(node, types.Node):
        return None
    return node.role, node.desired_role, node.address if node.role == types.ROLE_MANAGER else ""


def apply_raft_membership(
    transaction: Transaction, members: Mapping[str, Member], present: Collection[str], now: float
) -> None:
    """Give every node the role, and every manager the address, that Raft's members say it has. `present`: the
    addresses of those that can be reached.

    A worker counts as a manager for as long as the one on its host is one.
    """
    addresses, moved = set[str](), False
    for node in transaction.scan(types.Node):
        member = members.get(node.meta.id)
        left_alone = bool(node.host_manager_id) and node.host_manager_id not in members
        if member is None and node.role == types.ROLE_WORKER and not (node.desired_role or left_alone):
            continue  # as nearly all are
        changed = transaction.edit(node)
        if left_alone:
            changed.ClearField("host_manager_id")
        _settle(changed, member)
        if node.role == types.ROLE_MANAGER:
            addresses.add(node.address)
            moved |= changed.role == node.role and changed.address != node.address
        if changed == node:
            continue
        if changed.role != node.role:
            what = "node promoted" if changed.role == types.ROLE_MANAGER else "node demoted"
            rekey_without(transaction, node.meta.id, what)
            if node.role == types.ROLE_MANAGER:
                replace_endpoint_key(transaction, now)
            log.info(what, node=node.meta.id, hostname=node.hostname)
        transaction.put(changed)
    if moved:
        strand_workers(transaction, addresses, present)


def _settle(node: types.Node, member: Member | None) -> None:
    wanted = wanted_role(node)
    if member is not None and wanted == types.ROLE_MANAGER:
        if node.role == types.ROLE_WORKER:
            _become_manager(node)
        if node.address != member.address:
            node.bootstrap_address = _moved(node.bootstrap_address, member.address)
            node.address = member.address
    elif member is None and wanted == types.ROLE_WORKER and node.role == types.ROLE_MANAGER:
        _become_worker(node)
    if node.desired_role == node.role and (member is not None) is (node.role == types.ROLE_MANAGER):
        node.desired_role = types.ROLE_UNSPECIFIED


def _become_manager(node: types.Node) -> None:
    node.role, node.state = types.ROLE_MANAGER, types.NODE_STATE_READY
    node.fenced, node.demoted, node.message = False, False, ""
    for of_a_worker in ("data_path_address", "capabilities", "host_manager_id", *_OF_A_CERTIFICATE):
        node.ClearField(of_a_worker)


def _become_worker(node: types.Node) -> None:
    node.role, node.state = types.ROLE_WORKER, types.NODE_STATE_DOWN
    node.demoted, node.message = True, _DEMOTED
    for of_a_manager in ("address", "bootstrap_address", *_OF_A_CERTIFICATE):
        node.ClearField(of_a_manager)


def _moved(bootstrap: str, address: str) -> str:
    """The bootstrap port's address once the manager has this address: both ports are at one host."""
    if not bootstrap:
        return ""
    return hostport.join(hostport.host_of(address), hostport.split(bootstrap, 0)[1])
