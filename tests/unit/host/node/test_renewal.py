"""Both daemons keep their certificate: renewed in time, of the root that issues, and reported."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import CLUSTER, StandIn, running

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Internal, Unauthenticated, Unavailable
from swarmnet.core.identity.certificates import digests_of
from swarmnet.host.node import renewal as renewal_module
from swarmnet.host.node.identity import Identity
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.host.node.renewal import Renewal
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.server.identity import CallerRole

START = datetime.now(UTC)


@pytest.fixture
async def manager() -> AsyncIterator[StandIn]:
    manager = StandIn()
    async with running(manager):
        yield manager


class Clock:
    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture(params=["worker", "manager"])
def files(request: pytest.FixtureRequest, tmp_path: Path) -> IdentityFiles | ManagerFiles:
    return IdentityFiles(tmp_path) if request.param == "worker" else ManagerFiles(tmp_path)


@pytest.fixture
def renewal(manager: StandIn, files: IdentityFiles | ManagerFiles, clock: Clock) -> Renewal:
    is_worker = isinstance(files, IdentityFiles)
    manager.role = types.ROLE_WORKER if is_worker else types.ROLE_MANAGER
    mine = manager.node(CallerRole.WORKER if is_worker else CallerRole.MANAGER)
    files.save(mine)
    return Renewal(mine, files, lambda: [manager.address], random.Random(1), now=clock)


@asynccontextmanager
async def kept(renewal: Renewal) -> AsyncIterator[None]:
    job = asyncio.create_task(renewal.run())
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    finally:
        job.cancel()
        await asyncio.gather(job, return_exceptions=True)


async def pauses_of(renewal: Renewal, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The first ten, none of which is waited for."""
    pauses: list[float] = []
    enough = asyncio.Event()

    async def sleep(longest_s: float) -> bool:
        pauses.append(longest_s)
        if len(pauses) == 10:
            enough.set()
            await asyncio.Event().wait()
        return False

    monkeypatch.setattr(renewal, "_sleep", sleep)
    async with kept(renewal):
        await enough.wait()
    return pauses


def rotate(manager: StandIn) -> Authority:
    """The manager issues by another root, which the old one vouches for, and has a certificate of it."""
    old, manager.root = manager.root, Authority.create(CLUSTER, START)
    manager.chain_pem = old.certify(manager.root.root_pem, START)
    manager.roots_pem = manager.root.root_pem + old.root_pem
    fresh = manager.node(CallerRole.MANAGER, "m" * 25)
    manager.mine = Identity(fresh.certificate_pem + manager.chain_pem, fresh.key, manager.roots_pem)
    return old


async def test_what_is_in_use_is_reported(manager: StandIn, renewal: Renewal) -> None:
    await renewal.keep()
    assert manager.renewals == []
    (report,) = manager.reports
    assert report.certificate_pem.encode() == renewal.identity.certificate_pem
    assert report.root_certificate_pem.encode() == manager.root.root_pem


@pytest.mark.parametrize(("days", "renewals"), [(44, 0), (73, 1)])
async def test_it_is_renewed_between_half_and_four_fifths_of_its_life(
    days: int,
    renewals: int,
    manager: StandIn,
    renewal: Renewal,
    files: IdentityFiles | ManagerFiles,
    clock: Clock,
) -> None:
    before = renewal.identity
    clock.now += timedelta(days=days)
    await renewal.keep()
    assert len(manager.renewals) == renewals
    assert (renewal.identity.key != before.key) == bool(renewals)
    assert renewal.identity.node_id == before.node_id
    assert manager.reports[-1].certificate_pem.encode() == renewal.identity.certificate_pem
    assert files.load() == renewal.identity


async def test_a_key_that_may_be_known_is_replaced_until_it_is(manager: StandIn, renewal: Renewal) -> None:
    before, manager.renewal_error = renewal.identity, Unavailable("not now")
    with pytest.raises(Unavailable):
        await renewal.replace_key()
    manager.renewal_error = None
    await renewal.keep()
    assert renewal.identity.key != before.key
    await renewal.keep()
    assert len(manager.renewals) == 2


async def test_a_host_that_slept_renews_as_soon_as_it_wakes(
    manager: StandIn, renewal: Renewal, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hour after which managers are asked again has not begun by the host's own count."""
    monkeypatch.setattr(renewal_module, "_LOOK_S", 0.01)
    async with kept(renewal):
        await manager.reported.acquire()
        clock.now += timedelta(days=73)
        await manager.renewed.acquire()


async def test_what_fails_is_tried_again_ever_less_often(
    manager: StandIn, renewal: Renewal, monkeypatch: pytest.MonkeyPatch
) -> None:
    await manager.kill()
    pauses = await pauses_of(renewal, monkeypatch)
    for pause_s, longest_s in zip(pauses, (0.5, 1, 2, 4, 8, 16, 32, 60, 60, 60), strict=True):
        assert 0.8 * longest_s <= pause_s <= longest_s


async def test_a_clock_that_is_ahead_of_new_certificates_makes_no_storm(
    renewal: Renewal, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What managers issue is due at once there: the next try waits as after a failure."""
    clock.now += timedelta(days=73)
    pauses = await pauses_of(renewal, monkeypatch)
    assert pauses[-1] > 50 * pauses[0]


async def test_a_certificate_that_comes_due_while_it_is_reported_is_renewed_at_once(
    manager: StandIn, renewal: Renewal, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    report, pauses = renewal._report, []

    async def late() -> bytes:
        if not manager.renewals:
            clock.now = START + timedelta(days=73)
        return await report()

    async def sleep(longest_s: float) -> bool:
        pauses.append(longest_s)
        await asyncio.Event().wait()
        return False

    monkeypatch.setattr(renewal, "_report", late)
    monkeypatch.setattr(renewal, "_sleep", sleep)
    async with kept(renewal):
        await manager.renewed.acquire()
        assert pauses == []


# Other roots


async def test_it_moves_to_another_root_at_once_and_forgets_the_old_one(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles
) -> None:
    async with kept(renewal):
        await manager.reported.acquire()
        rotate(manager)
        renewal.hear_of_roots(manager.roots_pem)
        while manager.reports[-1].root_certificate_pem.encode() != manager.roots_pem:
            await manager.reported.acquire()
        assert renewal.identity.is_current()
    manager.roots_pem = manager.root.root_pem
    await renewal.keep()
    assert digests_of(renewal.identity.root_pem) == [manager.root.digest]
    assert len(manager.renewals) == 1
    assert files.load() == renewal.identity


async def test_a_crash_between_roots_and_certificate_is_made_good(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles, tmp_path: Path
) -> None:
    """The roots came first to the disk: managers have no news about them, and still it has to renew."""
    rotate(manager)
    (tmp_path / "certificates" / "root.pem").write_bytes(manager.roots_pem)
    identity = files.load()
    assert identity is not None
    again = Renewal(identity, files, lambda: [manager.address], random.Random(1))
    await again.keep()
    assert again.identity.is_current()


async def test_roots_that_change_all_the_time_are_an_error_not_a_busy_loop(
    manager: StandIn, renewal: Renewal, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = rotate(manager)
    both = manager.roots_pem, old.root_pem

    async def turning() -> bytes:
        return both[renewal.identity.root_pem == both[0]]

    monkeypatch.setattr(renewal, "_report", turning)
    with pytest.raises(Unavailable, match="keep changing"):
        await renewal.keep()


async def test_no_authority_counts_that_the_trusted_one_does_not_vouch_for(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles
) -> None:
    """Whoever tells of it, and though the certificate fits that authority's root and the key."""
    before = renewal.identity
    manager.root = Authority.create(CLUSTER, START)
    manager.roots_pem = manager.root.root_pem
    with pytest.raises(Internal, match="a certificate that does not fit the request"):
        await renewal.keep()
    assert renewal.identity == files.load() == before


async def test_another_nodes_certificate_is_not_used(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles
) -> None:
    before = renewal.identity
    manager.role = types.ROLE_MANAGER if manager.role == types.ROLE_WORKER else types.ROLE_WORKER
    with pytest.raises(Internal, match="another node's certificate"):
        await renewal.replace_key()
    assert renewal.identity == files.load() == before


# What an operator is told


async def test_an_expired_certificate_is_not_used_and_says_what_to_do(renewal: Renewal, clock: Clock) -> None:
    clock.now += timedelta(days=91)
    with pytest.raises(Unauthenticated, match="this node's certificate expired at 20") as caught:
        renewal.valid_identity()
    assert "`swarmnet swarm leave` here and join again" in caught.value.message
    assert f"swarmnet node rm {renewal.identity.node_id}" in caught.value.hint


async def test_a_manager_of_another_root_is_told_from_one_that_cannot_be_reached(
    manager: StandIn, renewal: Renewal
) -> None:
    error = Unavailable("cannot reach it")
    assert await renewal.explain(manager.address, error) is error
    async with running(stranger := StandIn()):
        explained = await renewal.explain(stranger.address, error)
    assert isinstance(explained, Unauthenticated)
    assert "has a certificate of a root that this node does not know" in explained.message
    assert "`swarmnet swarm leave` here, then join again" in explained.message
    assert await renewal.explain(stranger.address, error) is error
