"""Which callers a manager refuses, and when it confirms first that its state is current."""

import asyncio
import ssl
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from tests.unit import local_raft as local
from tests.unit.control_api import HERE
from tests.unit.manager.control.test_clients import ROOT
from tests.unit.manager.server.test_listed_keys import MANAGER, W1, WORKER, Keys, caller_of

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, V0_7
from swarmnet.core.errors import FailedPrecondition, NoLeader, PermissionDenied, Unauthenticated, Unavailable
from swarmnet.manager.identity import UnlistedKey, set_caller
from swarmnet.manager.raft.transport.trust import Trust
from swarmnet.manager.server.admission import RPCS
from swarmnet.manager.server.authorizer import Authorizer
from swarmnet.manager.server.server import AUTHORITY, CONTROL, DISPATCHER, RAFT

M2 = "node-m2"
READ, WRITE = f"/{CONTROL}/ListNodes", f"/{CONTROL}/CreateConfig"
SESSION, RENEW = f"/{DISPATCHER}/Session", f"/{AUTHORITY}/RenewCertificate"


class Raft(local.LocalRaft):
    has_majority = True

    async def read_barrier(self, timeout_s=5.0):
        if not self.has_majority:
            raise NoLeader


class Manager(Keys):
    """An authorizer, and a client, a worker and another manager whose keys are listed."""

    async def start(self):
        local.set_version(self.store.state, CURRENT)
        self.raft = Raft(self.store)
        self.store.attach(self.raft)
        self.leads = self.loops_run = True
        self.members, self.reachable, self.shown, self.audited = {HERE, M2}, {HERE}, [], []
        self.own = await self.report(self.signed(HERE, MANAGER))
        self.peer = caller_of(await self.report(self.signed(M2, MANAGER)))
        self.worker = caller_of(await self.report(self.signed(W1, WORKER)))
        self.client = caller_of((await self.issue(ROOT, another=True)).public_bytes(Encoding.PEM))
        peers = SimpleNamespace(
            leads=lambda: self.leads,
            leader_id=lambda: M2,
            members=lambda: self.members,
            is_member=self.members.__contains__,
            reachable=self.reachable.__contains__,
        )
        self.authorizer = Authorizer(
            self.store,
            peers,
            lambda: SimpleNamespace(node_id=HERE, certificate_pem=self.own),
            SimpleNamespace(note=lambda error, node_id: self.audited.append(node_id)),
            loops_run=lambda: self.loops_run,
            is_listed_peer=lambda _: True,
            show_refusal=lambda node_id, error: self.shown.append(node_id),
            on_call=lambda: None,
        )
        self.authorizer.on_leadership(True)
        return self

    async def admit(self, caller, path):
        set_caller(caller)
        await self.authorizer.admit_leading(RPCS[path])

    async def join(self, caller, version=CURRENT):
        set_caller(caller)
        await self.authorizer.admit_member(caller.node_id, version)

    def unlisted(self, caller):
        return caller_of(self.signed(caller.node_id, caller.role))


def forwarded(caller, by):
    return replace(caller, via=by.node_id, via_credential=by.credential)


@pytest.fixture
async def manager():
    return await Manager().start()


async def test_only_a_direct_clients_config_writes_skip_the_read_barrier(manager):
    manager.raft.has_majority = False
    admitted = set()
    for caller in (manager.client, forwarded(manager.client, manager.peer), manager.peer, manager.worker):
        for path, rpc in RPCS.items():
            try:
                await manager.admit(caller, path)
            except NoLeader:
                continue
            admitted.add((caller, rpc.name))
    assert admitted == {(manager.client, f"{verb}Config") for verb in ("Create", "Update", "Remove")}


async def test_workers_are_refused_until_the_control_loops_run(manager):
    manager.loops_run = False
    await manager.admit(manager.client, READ)
    with pytest.raises(NoLeader):
        await manager.admit(manager.worker, SESSION)


@pytest.mark.parametrize("path", [READ, WRITE])
async def test_removed_client_is_refused(manager, path):
    await manager.admit(manager.client, path)
    await manager.remove(manager.client.node_id)
    with pytest.raises(Unauthenticated, match="no longer part"):
        await manager.admit(manager.client, path)
    with pytest.raises(Unauthenticated, match="no longer part"):
        manager.authorizer.check_known(manager.client, CONTROL)


async def test_demoted_manager_can_neither_call_nor_forward(manager):
    manager.edit(M2, role=types.ROLE_WORKER)
    manager.members.remove(M2)
    for caller in (manager.peer, forwarded(manager.client, manager.peer)):
        with pytest.raises(Unauthenticated, match="no longer a manager"):
            await manager.admit(caller, READ)


@pytest.mark.parametrize(
    ("who", "path", "shown"), [("client", WRITE, []), ("peer", READ, []), ("worker", SESSION, [W1])]
)
async def test_unlisted_key_is_refused_and_shown_for_a_worker(manager, who, path, shown):
    caller = getattr(manager, who)
    await manager.admit(caller, path)
    with pytest.raises(UnlistedKey):
        await manager.admit(manager.unlisted(caller), path)
    assert manager.shown == shown


async def test_worker_is_not_blamed_for_the_key_of_the_forwarding_manager(manager):
    with pytest.raises(UnlistedKey, match=M2):
        await manager.admit(forwarded(manager.worker, manager.unlisted(manager.peer)), SESSION)
    assert manager.shown == []


async def test_promoted_workers_old_key_reaches_only_the_dispatcher(manager):
    former = caller_of(manager.signed(M2, WORKER))
    await manager.admit(former, SESSION)
    with pytest.raises(Unauthenticated):
        await manager.admit(former, RENEW)


async def test_leader_lists_its_own_reissued_key_and_no_other(manager):
    manager.own = manager.signed(HERE, MANAGER)
    await manager.admit(caller_of(manager.own), RENEW)
    with pytest.raises(UnlistedKey):
        await manager.admit(manager.unlisted(caller_of(manager.own)), RENEW)


@pytest.mark.parametrize(
    ("leads", "service", "kind"),
    [
        (True, CONTROL, Unauthenticated),
        (True, RAFT, Unauthenticated),
        (False, CONTROL, UnlistedKey),
        (False, RAFT, Unavailable),
    ],
)
async def test_local_refusal_of_a_key_is_final_only_on_the_leader(manager, leads, service, kind):
    manager.leads = leads
    manager.authorizer.check_known(manager.peer, service)
    with pytest.raises(kind) as refused:
        manager.authorizer.check_known(manager.unlisted(manager.peer), service)
    assert refused.type is kind


async def test_only_the_leader_checks_the_key_of_a_joining_manager(manager):
    manager.members.remove(M2)
    with pytest.raises(Unauthenticated):
        manager.authorizer.check_known(manager.unlisted(manager.peer), RAFT)
    manager.leads = False
    manager.authorizer.check_known(manager.unlisted(manager.peer), RAFT)


async def test_joining_raft_needs_the_role_a_listed_key_the_release_and_a_majority(manager):
    await manager.join(manager.peer)
    with pytest.raises(PermissionDenied):
        await manager.join(manager.worker)
    with pytest.raises(UnlistedKey):
        await manager.join(manager.unlisted(manager.peer))
    with pytest.raises(FailedPrecondition, match="too old"):
        await manager.join(manager.peer, V0_7)
    manager.raft.has_majority = False
    with pytest.raises(NoLeader):
        await manager.join(manager.peer)


@pytest.mark.parametrize(
    ("leads", "running", "audited", "shown"),
    [(True, [], [M2], [M2]), (True, [M2], [M2], []), (False, [], [], [])],
)
async def test_leader_records_a_refused_raft_peer(manager, leads, running, audited, shown):
    manager.leads = leads
    manager.reachable.update(running)
    certificate = ssl.PEM_cert_to_DER_cert(manager.signed(M2, MANAGER).decode())
    assert await asyncio.to_thread(manager.authorizer.local_keys.judge, certificate, False) is Trust.REFUSED
    assert (manager.audited, manager.shown) == (audited, shown)
