"""A worker's expired certificate is reissued only to the holder of its listed key."""

from datetime import UTC, datetime, timedelta

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, NO_CONTEXT
from tests.unit.manager.server.test_listed_keys import MANAGER, W1, WORKER, Keys

from swarmnet.api.v1 import ca_pb2
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition, Unauthenticated
from swarmnet.core.identity.certificates import validity_problem
from swarmnet.host.node.identity import SigningRequest, make_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.server.bootstrap import BootstrapService, Issuer

KEY = make_request()


class Swarm(Keys):
    def __init__(self) -> None:
        super().__init__()
        local.set_version(self.store.state, CURRENT)
        self.recorded: list[str] = []

    def aged(self, days: int, node_id: str = W1, role: CallerRole = WORKER) -> bytes:
        return self.root.issue(
            KEY.pem, Subject(node_id, role, "cluster"), datetime.now(UTC) - timedelta(days)
        )

    async def reissue(self, pem: bytes, key: SigningRequest = KEY) -> bytes:
        service = BootstrapService(
            self.store, Issuer(self.store, list), bytes, lambda node_id, _: self.recorded.append(node_id)
        )
        request = ca_pb2.ReissueCertificateRequest(certificate_pem=pem.decode(), csr_pem=key.pem.decode())
        return (await service.ReissueCertificate(request, NO_CONTEXT)).certificate_pem.encode()


@pytest.fixture
def swarm() -> Swarm:
    return Swarm()


@pytest.mark.parametrize("days", [400, -400])
async def test_listed_key_is_certified_again_without_a_write(swarm: Swarm, days: int) -> None:
    old = await swarm.report(swarm.aged(days))
    index = swarm.store.state.index
    new = await swarm.reissue(old)
    assert not validity_problem(new, datetime.now(UTC))
    assert (swarm.accepts(new), swarm.store.state.index) == ([True], index)


@pytest.mark.parametrize("was_listed", [True, False])
async def test_replaced_or_never_listed_key_is_refused_and_recorded(
    swarm: Swarm, *, was_listed: bool
) -> None:
    old = swarm.aged(400)
    if was_listed:
        await swarm.report(await swarm.renew(await swarm.report(old)))
    with pytest.raises(Unauthenticated, match="does not list the key"):
        await swarm.reissue(old)
    assert swarm.recorded == [W1]


async def test_caller_that_proves_no_workers_key_is_refused_and_not_recorded(swarm: Swarm) -> None:
    member = Authority.load(leaf := swarm.aged(0, "node-w2"), KEY.key)
    chained = member.issue(
        (other := make_request()).pem, Subject(W1, WORKER, "cluster"), datetime(2020, 1, 1, tzinfo=UTC)
    )
    for pem, key in (
        (await swarm.report(swarm.aged(400)), other),
        (await swarm.report(swarm.aged(400, HERE, MANAGER)), KEY),
        (swarm.aged(400, "removed"), KEY),
        (chained + leaf, other),
        (b"garbage", KEY),
    ):
        with pytest.raises(Unauthenticated):
            await swarm.reissue(pem, key)
    assert swarm.recorded == []


async def test_valid_certificate_is_not_extended(swarm: Swarm) -> None:
    with pytest.raises(FailedPrecondition, match="valid by the leader's clock"):
        await swarm.reissue(await swarm.report(swarm.aged(1)))


async def test_unconfirmed_worker_is_refused(swarm: Swarm) -> None:
    old = await swarm.report(swarm.aged(400))
    swarm.edit(W1, unconfirmed=True)
    with pytest.raises(FailedPrecondition, match="restored from a backup"):
        await swarm.reissue(old)
