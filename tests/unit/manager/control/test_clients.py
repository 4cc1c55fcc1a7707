"""Listing, revocation and renewal of clients, and audit events for privileged calls."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmnetError,
    Unauthenticated,
)
from swarmnet.core.identity.clients import is_client_accepted, remove_all_clients
from swarmnet.host.node.identity import new_key, signing_request
from swarmnet.manager.ca.authority import Authority, subject_of
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.migrations.unlisted_clients import list_older_client
from swarmnet.manager.server.bootstrap import CertificateService, Issuer
from swarmnet.manager.server.role_check import OpenStreams, check_recognized
from swarmnet.manager.server.server import AUTHORITY, CONTROL

ROOT = Caller("", CallerRole.CLIENT)
OLD = Caller("o" * 25, CallerRole.CLIENT)
"""A client with a certificate that state format 1 left unlisted."""
CSR = signing_request(new_key()).decode()


class Swarm:
    """The control API on a swarm with a CA and a fake clock."""

    def __init__(self) -> None:
        self.store = make_swarm()
        self.now = time.time()
        self.store._clock = lambda: self.now
        root = self.root = Authority.create("cluster", datetime.now(UTC))
        cluster = types.Cluster(root_certificate_pem=root.root_pem.decode(), root_digest=root.digest)
        local.edit(self.store.state, types.Cluster, "cluster", lambda c: c.MergeFrom(cluster))
        secret = store.ClusterSecrets(
            root_key_pem=root.key_pem.reveal(), worker_token_secret=bytes(16), manager_token_secret=bytes(16)
        )
        local.edit(self.store.state, store.ClusterSecrets, "cluster", lambda s: s.MergeFrom(secret))
        self.api = make_api(self.store, FakeManagers(), answered)
        self.authority = CertificateService(self.store, Issuer(self.store, list), HERE, members=tuple)

    async def issue(self, caller: Caller, **fields: Any) -> x509.Certificate:
        set_caller(caller)
        request = ca_pb2.RenewCertificateRequest(csr_pem=CSR, **fields)
        answer = await self.authority.IssueClientCertificate(request, NO_CONTEXT)
        return x509.load_pem_x509_certificate(answer.certificate_pem.encode())

    async def make(self, caller: Caller = ROOT, **fields: Any) -> Caller:
        """Create a client."""
        subject = subject_of(await self.issue(caller, another=True, **fields))
        return Caller(subject.node_id, subject.role)

    async def remove(self, ref: str) -> control.RemoveClientResponse:
        set_caller(ROOT)
        return await self.api.RemoveClient(control.GetRequest(ref=ref), NO_CONTEXT)

    async def listed(self) -> dict[str, types.Client]:
        answer = await self.api.ListClients(control.ListClientsRequest(), NO_CONTEXT)
        return {each.name: each for each in answer.clients}

    def admits(self, caller: Caller) -> bool:
        try:
            for service in (CONTROL, AUTHORITY):
                check_recognized(self.store.state, (HERE,), caller, service)
        except Unauthenticated:
            return False
        return True

    def audit_events(self) -> list[tuple[str, str]]:
        """Return the audit events as (action, caller) pairs."""
        events = self.store.state.all(types.Event)
        return [(each.action, each.attributes["by"]) for each in events if "by" in each.attributes]


async def answered(node_ids: Any, question: dispatcher.Question) -> dict[str, dispatcher.Answer]:
    return {each: dispatcher.Answer() for each in node_ids}


@pytest.fixture
def swarm() -> Swarm:
    return Swarm()


async def test_removed_client_is_rejected_immediately_and_never_renewed(swarm: Swarm) -> None:
    alice, bob = await swarm.make(name="alice"), await swarm.make(name="bob")
    assert swarm.admits(alice)
    await swarm.remove("alice")
    assert (swarm.admits(alice), swarm.admits(bob)) == (False, True)
    with pytest.raises(Unauthenticated):
        await swarm.issue(alice)
    assert {name: each.removed for name, each in (await swarm.listed()).items()} == {
        "alice": True,
        "bob": False,
    }


async def test_get_client_reports_the_status_by_id(swarm: Swarm) -> None:
    async def get_client(id_: str) -> types.Client:
        return await swarm.api.GetClient(control.GetRequest(ref=id_), NO_CONTEXT)

    alice = await swarm.make(name="alice")
    assert ((await get_client(alice.node_id)).name, (await get_client(alice.node_id)).removed) == (
        "alice",
        False,
    )
    assert (await get_client(OLD.node_id)).removed
    local.edit(
        swarm.store.state, types.Cluster, "cluster", lambda c: c.unlisted_clients_before.GetCurrentTime()
    )
    assert await get_client(OLD.node_id) == types.Client(id=OLD.node_id)
    await swarm.remove("alice")
    assert (await get_client(alice.node_id)).removed
    await swarm.store.transact(remove_all_clients)
    assert (await get_client(OLD.node_id)).removed
    with pytest.raises(InvalidArgument):
        await get_client("alice")


async def test_removal_ends_the_clients_streams(swarm: Swarm) -> None:
    alice, bob = await swarm.make(name="alice"), await swarm.make(name="bob")
    state = swarm.store.state
    streams = OpenStreams(lambda caller, service: check_recognized(state, (HERE,), caller, service))

    async def follow(caller: Caller) -> None:
        set_caller(caller)
        with streams.serving(CONTROL):
            await asyncio.Event().wait()

    monitor, of_alice, of_bob = map(
        asyncio.create_task, (streams.run(swarm.store), follow(alice), follow(bob))
    )
    await asyncio.sleep(0)  # let the tasks start
    await swarm.remove("alice")
    with pytest.raises(Unauthenticated, match="client alice is no longer part"):
        async with asyncio.timeout(60):
            await of_alice
    assert not of_bob.done()
    for stream in (monitor, of_bob):
        stream.cancel()


async def test_removed_client_is_listed_until_its_certificate_expires(
    swarm: Swarm,
) -> None:
    alice = await swarm.make(name="alice")
    await swarm.remove(alice.node_id)
    swarm.now += timedelta(days=89).total_seconds()
    await swarm.make()
    assert not swarm.admits(alice)
    swarm.now += timedelta(days=2).total_seconds()
    await swarm.make()
    assert "alice" not in await swarm.listed()
    assert swarm.store.state.get(store.ScopeSecrets, f"client/{alice.node_id}") is None


async def test_early_renewal_keeps_the_identity_and_expiry(swarm: Swarm) -> None:
    """A stolen copy that is renewed during a root rotation must remain revocable."""
    alice = await swarm.make(name="alice")
    (before,) = (await swarm.listed()).values()
    swarm.now += timedelta(days=30).total_seconds()
    renewed = await swarm.issue(alice)
    assert subject_of(renewed).node_id == alice.node_id
    left = renewed.not_valid_after_utc - datetime.now(UTC)
    assert timedelta(days=59) < left < timedelta(days=61)
    (after,) = (await swarm.listed()).values()
    assert (after.id, after.name) == (before.id, "alice")
    assert after.renewed_at.ToSeconds() > before.renewed_at.ToSeconds()
    await swarm.remove("alice")
    assert not swarm.admits(Caller(subject_of(renewed).node_id, CallerRole.CLIENT))


async def test_renewal_after_half_the_lifetime_restores_the_full_lifetime(swarm: Swarm) -> None:
    alice = await swarm.make()
    swarm.now += timedelta(days=46).total_seconds()
    left = (await swarm.issue(alice)).not_valid_after_utc - datetime.now(UTC)
    assert left > timedelta(days=89)


async def test_legacy_client_is_accepted_and_listed_after_its_first_call(
    swarm: Swarm,
) -> None:
    assert swarm.admits(OLD)
    for caller in (ROOT, Caller("node-w1", CallerRole.WORKER), OLD):
        await list_older_client(swarm.store, caller)
    (old,) = (await swarm.listed()).values()
    assert (old.id, old.name, old.made_by) == (OLD.node_id, "client-1", "")
    await swarm.remove("client-1")
    assert not swarm.admits(OLD)


async def test_unlisted_client_is_removed_by_its_full_id(swarm: Swarm) -> None:
    await swarm.remove(OLD.node_id)
    assert not swarm.admits(OLD)
    with pytest.raises(NotFound, match="no such client: ooo"):
        await swarm.remove("ooo")


async def test_legacy_client_keeps_its_identity_on_renewal(swarm: Swarm) -> None:
    assert subject_of(await swarm.issue(OLD)).node_id == OLD.node_id
    await swarm.remove(OLD.node_id)
    assert not swarm.admits(OLD)


async def test_names_are_unique_among_valid_clients(swarm: Swarm) -> None:
    await swarm.make(name="alice")
    before = swarm.store.state.index
    with pytest.raises(AlreadyExists, match="alice already exists"):
        await swarm.make(name="alice")
    with pytest.raises(InvalidArgument, match="invalid client name"):
        await swarm.make(name="al\x1bice")
    assert swarm.store.state.index == before
    await swarm.remove("alice")
    await swarm.make(name="alice")
    for _ in range(2):
        await swarm.make()
    assert (await swarm.listed()).keys() == {"alice", "client-1", "client-2"}


async def test_removal_lists_the_clients_that_the_client_created(swarm: Swarm) -> None:
    alice = await swarm.make(name="alice")
    await swarm.make(alice, name="thief")
    assert (await swarm.listed())["thief"].made_by == "alice"
    assert list((await swarm.remove("alice")).made) == ["thief"]


async def test_read_only_client_can_renew_but_not_create_clients(swarm: Swarm) -> None:
    reader = await swarm.make(name="graphs", read_only=True)
    assert reader.role is CallerRole.READER
    assert subject_of(await swarm.issue(reader)).role is CallerRole.READER
    with pytest.raises(PermissionDenied):
        await swarm.make(reader)


async def test_restore_revokes_all_earlier_certificates(swarm: Swarm) -> None:
    """A client may have been removed since the backup."""
    alice = await swarm.make(name="alice")
    local.commit(swarm.store.state, remove_all_clients)
    assert not swarm.admits(alice)
    assert not swarm.admits(OLD)
    assert swarm.admits(await swarm.make(name="new"))
    assert is_client_accepted(swarm.store.state, "") is False
    assert swarm.admits(ROOT)


async def _backup(api: Control) -> None:
    request = control.BackupRequest(key=bytes(32), salt=bytes(32))
    assert [piece async for piece in api.Backup(request, NO_CONTEXT)]


PRIVILEGED_CALLS: dict[str, Callable[[Control], Coroutine[Any, Any, object]]] = {
    "backup": _backup,
    "join-token-show": lambda api: api.GetJoinTokens(control.GetJoinTokensRequest(), NO_CONTEXT),
    "unlock-key-change": lambda api: api.UpdateCluster(
        control.UpdateClusterRequest(autolock=True), NO_CONTEXT
    ),
    "unlock-key-show": lambda api: api.GetUnlockKey(control.GetUnlockKeyRequest(), NO_CONTEXT),
    "exec": lambda api: api.ExecTask(control.ExecTaskRequest(ref="task", command=["id"]), NO_CONTEXT),
}


async def test_privileged_calls_record_an_event_with_the_caller(swarm: Swarm) -> None:
    local.put(
        swarm.store.state,
        types.Task(meta=types.Meta(id="task-1"), node_id="node-w1", state=types.TASK_STATE_RUNNING),
    )
    alice = await swarm.make(name="alice")
    await swarm.issue(alice)
    for ask in PRIVILEGED_CALLS.values():
        set_caller(alice)
        await ask(swarm.api)
        set_caller(Caller("", CallerRole.CLIENT, via="node-m2"))
        await ask(swarm.api)
    await swarm.remove("alice")
    expected = [("credentials-create", "root@m1"), ("credentials-renew", "alice")]
    for action in PRIVILEGED_CALLS:
        expected.append((action, "alice"))
        if action != "unlock-key-change":  # autolock is already on
            expected.append((action, "root@m2"))
    assert swarm.audit_events() == [*expected, ("credentials-remove", "root@m1")]


async def test_secrets_are_withheld_if_the_audit_event_fails(swarm: Swarm) -> None:
    raft: Any = swarm.store._raft
    set_caller(ROOT)
    await PRIVILEGED_CALLS["unlock-key-change"](swarm.api)
    for action in ("backup", "join-token-show", "unlock-key-show"):
        raft.failures.append(SwarmnetError("no majority"))
        with pytest.raises(SwarmnetError, match="no majority"):
            await PRIVILEGED_CALLS[action](swarm.api)
