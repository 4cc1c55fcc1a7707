"""A certificate is accepted because the replicated state lists its key."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, NO_CONTEXT
from tests.unit.manager.control.test_clients import ROOT, Swarm

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, UNKNOWN
from swarmnet.core.errors import PermissionDenied, Unauthenticated
from swarmnet.core.identity.certificates import parse_certificates
from swarmnet.core.identity.clients import legacy_client, put_client, remove_client
from swarmnet.core.identity.listed_keys import (
    CLIENT_KEYS,
    PENDING_KEYS,
    add_client_key,
    credential_in,
    mark_keys_stale,
)
from swarmnet.core.identity.session_proof import renewal_message
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import make_request
from swarmnet.manager.ca.authority import Authority, Subject, subject_of
from swarmnet.manager.cluster import root_rotation
from swarmnet.manager.identity import Caller, CallerRole, UnlistedKey, set_caller
from swarmnet.manager.migrations.oldest import raise_to_oldest
from swarmnet.manager.raft.transport.trust import Trust
from swarmnet.manager.server.key_check import BEHIND_S, ListedClients, LocalKeyCheck, check_key, list_own_key

W1, WORKER, MANAGER = "node-w1", CallerRole.WORKER, CallerRole.MANAGER
DAY = timedelta(days=1)


def caller_of(pem: bytes) -> Caller:
    subject = subject_of(parse_certificates(pem)[0])
    return Caller(subject.node_id, subject.role, credential=credential_in(pem))


class Keys(Swarm):
    """A swarm whose certificates are passed as PEM. `signed` issues one without listing it, as an earlier
    release, a restored copy or a thief with the root key would.
    """

    def signed(self, id_: str, role: CallerRole, age: timedelta = DAY, days: int = 90) -> bytes:
        subject = Subject(id_, role, "cluster")
        return self.root.issue(make_request().pem, subject, datetime.now(UTC) - age, days * 86400)

    def accepts(self, *pems: bytes) -> list[bool]:
        return [self.accepts_caller(caller_of(pem)) for pem in pems]

    def accepts_caller(self, caller: Caller) -> bool:
        try:
            check_key(self.store.state, caller)
        except UnlistedKey:
            return False
        return True

    async def report(self, pem: bytes) -> bytes:
        set_caller(caller_of(pem))
        roots = self.root.root_pem.decode()
        request = ca_pb2.ReportCertificateRequest(certificate_pem=pem.decode(), root_certificate_pem=roots)
        await self.authority.ReportCertificate(request, NO_CONTEXT)
        return pem

    async def renew(
        self, pem: bytes, role: types.Role.ValueType = types.ROLE_UNSPECIFIED, signer: PairKey | None = None
    ) -> bytes:
        set_caller(caller := caller_of(pem))
        request = ca_pb2.RenewCertificateRequest(csr_pem=make_request().pem.decode(), role=role)
        if signer is not None:
            request.proof = signer.sign(renewal_message(request.csr_pem))
        rpc = self.authority.IssueClientCertificate if caller.is_client else self.authority.RenewCertificate
        return (await rpc(request, NO_CONTEXT)).certificate_pem.encode()

    async def check_client(self, pem: bytes) -> None:
        await self.api.CheckClient(control.CheckClientRequest(certificate_pem=pem.decode()), NO_CONTEXT)

    def edit(self, node_id: str, **fields: object) -> None:
        for name, value in fields.items():
            local.edit(self.store.state, types.Node, node_id, lambda n, k=name, v=value: setattr(n, k, v))  # type: ignore[misc]

    def upgrade(self) -> None:
        """Raise the state from format 1."""
        local.set_version(self.store.state, UNKNOWN)
        local.commit(self.store.state, lambda t: raise_to_oldest(t, self.now - 60))


@pytest.fixture
def swarm() -> Keys:
    made = Keys()
    local.set_version(made.store.state, CURRENT)
    return made


async def test_a_copy_is_refused_once_the_node_uses_its_renewed_key(swarm: Keys) -> None:
    old = await swarm.report(swarm.signed(W1, WORKER))
    thiefs, new = await swarm.renew(old), await swarm.renew(old)
    await swarm.report(new)
    assert swarm.accepts(new, old, thiefs, swarm.signed(W1, WORKER)) == [True, False, False, False]
    with pytest.raises(UnlistedKey, match="lists another certificate"):
        await swarm.renew(old)


async def test_a_copy_cannot_renew_a_registered_workers_certificate(swarm: Keys) -> None:
    real, other = (PairKey(SecretBytes(bytes([each]) * 32)) for each in (1, 2))
    current = await swarm.report(swarm.signed(W1, WORKER))
    swarm.edit(W1, signs_hello=True, signing_key=real.signing_key, desired_role=types.ROLE_MANAGER)
    for role, signer in ((types.ROLE_WORKER, None), (types.ROLE_WORKER, other), (types.ROLE_MANAGER, other)):
        with pytest.raises(PermissionDenied, match="only the worker that has registered"):
            await swarm.renew(current, role, signer)
    assert swarm.accepts(await swarm.renew(current, signer=real)) == [True]


async def test_node_keeps_a_listed_key_after_a_kill_or_lost_response(swarm: Keys) -> None:
    old = await swarm.report(swarm.signed(W1, WORKER))
    lost = [await swarm.renew(old) for _ in range(2 * PENDING_KEYS)]
    saved, late = await swarm.renew(old), await swarm.renew(old)
    await swarm.report(old)
    assert swarm.accepts(old, saved, late, lost[0]) == [True, True, True, False]
    again = await swarm.renew(saved)  # killed before its report, and due again
    assert swarm.accepts(saved, again, old, late) == [True, True, False, False]


async def test_promotion_lists_both_the_manager_and_worker_keys_until_done(swarm: Keys) -> None:
    worker = await swarm.report(swarm.signed(W1, WORKER))
    swarm.edit(W1, desired_role=types.ROLE_MANAGER)
    manager = await swarm.renew(worker, types.ROLE_MANAGER)
    worker = await swarm.report(await swarm.renew(worker))
    assert swarm.accepts(worker, manager, swarm.signed(W1, MANAGER)) == [True, True, False]
    assert not swarm.accepts_caller(replace(caller_of(worker), role=MANAGER))
    swarm.edit(W1, role=types.ROLE_MANAGER, desired_role=types.ROLE_UNSPECIFIED)
    await swarm.report(manager)
    assert swarm.accepts(worker, manager) == [False, True]


async def test_a_forwarded_call_needs_the_listed_keys_of_caller_and_manager(swarm: Keys) -> None:
    manager = credential_in(await swarm.report(swarm.signed(HERE, MANAGER)))
    worker = replace(
        caller_of(await swarm.report(swarm.signed(W1, WORKER))), via=HERE, via_credential=manager
    )
    forged = credential_in(swarm.signed(HERE, MANAGER))
    assert swarm.accepts_caller(worker)
    assert not swarm.accepts_caller(replace(worker, credential=None))
    assert not swarm.accepts_caller(replace(ROOT, via=HERE, via_credential=forged))
    await list_own_key(swarm.store, HERE, forged)  # as a leader does after losing its key
    assert swarm.accepts_caller(replace(ROOT, via=HERE, via_credential=forged))


async def test_after_a_restore_a_node_may_have_a_newer_key_but_no_older_one(swarm: Keys) -> None:
    older, newer = swarm.signed(W1, WORKER, 3 * DAY), swarm.signed(W1, WORKER, DAY)
    listed = await swarm.report(swarm.signed(W1, WORKER, 2 * DAY))
    local.commit(swarm.store.state, mark_keys_stale)
    assert swarm.accepts(older, listed, newer) == [False, True, True]
    await swarm.report(newer)
    assert swarm.accepts(listed, newer, swarm.signed(W1, WORKER, DAY / 2)) == [False, True, False]


async def test_an_operator_lets_a_node_with_an_unlisted_key_back_in(swarm: Keys) -> None:
    listed, restored = await swarm.report(swarm.signed(W1, WORKER)), swarm.signed(W1, WORKER, 9 * DAY)
    set_caller(ROOT)
    await swarm.api.UpdateNode(control.UpdateNodeRequest(ref=W1, accept_certificate=True), NO_CONTEXT)
    await swarm.report(restored)
    assert swarm.accepts(listed, restored) == [False, True]
    assert swarm.audit_events() == [("node-certificate-accept", "root@m1")]


async def test_a_new_swarm_accepts_only_the_clients_that_it_made(swarm: Keys) -> None:
    own = (await swarm.issue(ROOT, another=True)).public_bytes(Encoding.PEM)
    forged, of_a_copy = (
        swarm.signed(caller_of(own).node_id, CallerRole.CLIENT),
        swarm.signed("c" * 25, CallerRole.CLIENT),
    )
    assert swarm.accepts(own, forged, of_a_copy) == [True, False, False]
    renewed = [await swarm.renew(own) for _ in range(CLIENT_KEYS)]
    assert swarm.accepts(own, renewed[-1], renewed[1], renewed[0]) == [True, True, True, False]


async def test_an_upgraded_swarm_lists_older_clients_until_their_end_or_a_root_rotation(swarm: Keys) -> None:
    client = CallerRole.CLIENT
    local.commit(
        swarm.store.state, lambda t: put_client(t, legacy_client("b" * 25, swarm.now, read_only=False))
    )
    of_0_1, of_0_2, unused = (swarm.signed(each * 25, client) for each in "abc")
    swarm.upgrade()
    of_a_copy, too_long = (
        swarm.signed("d" * 25, client, timedelta()),
        swarm.signed("e" * 25, client, days=999),
    )
    assert swarm.accepts(of_0_1, of_0_2, unused, of_a_copy, too_long) == [True, True, True, False, False]
    for pem in (of_0_1, of_0_2):
        await swarm.check_client(pem)
    new_root = Authority.create("cluster", datetime.now(UTC))
    local.commit(swarm.store.state, lambda t: root_rotation.begin(t, new_root, swarm.now))
    assert swarm.accepts(of_0_1, of_0_2, unused) == [True, True, False]
    with pytest.raises(Unauthenticated, match="does not list"):
        await swarm.check_client(unused)


async def test_docker_api_gets_no_node_or_foreign_certificate_accepted_as_a_client(swarm: Keys) -> None:
    swarm.upgrade()
    foreign = Subject("f" * 25, CallerRole.CLIENT, "other")
    of_another_swarm = swarm.root.issue(make_request().pem, foreign, datetime.now(UTC) - DAY)
    for pem in (swarm.signed(W1, WORKER), swarm.root.root_pem, of_another_swarm):
        with pytest.raises(Unauthenticated):
            await swarm.check_client(pem)


async def test_raft_refuses_an_unlisted_key_unless_this_manager_may_be_behind(swarm: Keys) -> None:
    listed_pem, unlisted_pem = await swarm.report(swarm.signed(HERE, MANAGER)), swarm.signed(HERE, MANAGER)
    listed, unlisted = (
        parse_certificates(each)[0].public_bytes(Encoding.DER) for each in (listed_pem, unlisted_pem)
    )
    current, now, refused = True, 0.0, []
    keys = LocalKeyCheck(swarm.store.state, lambda: current, lambda _, id_: refused.append(id_), lambda: now)

    def verdicts() -> list[Trust]:
        """Return the verdicts on the unlisted key, for a new connection and for an established one."""
        keys.refresh()
        assert keys.judge(listed, False) is Trust.LISTED
        return [keys.judge(unlisted, established) for established in (False, True)]

    assert verdicts() == [Trust.REFUSED, Trust.REFUSED]
    assert refused == [HERE, HERE]
    current = False  # an election
    assert verdicts() == [Trust.REFUSED, Trust.PROVISIONAL]
    with pytest.raises(UnlistedKey):
        keys.check(caller_of(unlisted_pem))
    now += BEHIND_S
    assert verdicts() == [Trust.PROVISIONAL, Trust.PROVISIONAL]
    keys.check(caller_of(unlisted_pem))
    current = True
    assert verdicts() == [Trust.REFUSED, Trust.REFUSED]


async def test_quick_check_accepts_only_a_current_client_with_its_own_key_and_role(swarm: Keys) -> None:
    caller, other_key = (caller_of(swarm.signed("c" * 25, CallerRole.READER)) for _ in range(2))
    state, client = swarm.store.state, legacy_client(caller.node_id, swarm.now, read_only=True)
    listed = ListedClients(state)
    assert not listed.includes(caller)
    assert caller.credential is not None
    add_client_key(client, caller.credential)
    local.commit(state, lambda transaction: put_client(transaction, client))
    assert listed.includes(caller)
    others = other_key, replace(caller, role=CallerRole.CLIENT), replace(caller, via=HERE)
    assert not any(map(listed.includes, others))
    local.commit(state, lambda transaction: remove_client(transaction, client))
    assert not listed.includes(caller)
