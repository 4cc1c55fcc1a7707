"""Both daemons renew their certificate in time, follow root rotations, and report to the managers."""

import asyncio
import errno
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import CLUSTER, StandIn, running

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Internal, Unauthenticated, Unavailable
from swarmnet.core.identity.certificates import digests_of
from swarmnet.host.node import renewal as renewal_module
from swarmnet.host.node.identity import Identity
from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.host.node.renewal import Renewal
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.identity import CallerRole

START = datetime.now(UTC)


@pytest.fixture
async def manager() -> AsyncIterator[StandIn]:
    manager = StandIn()
    async with running(manager):
        yield manager


class Clock:
    def __init__(self) -> None:
        self.now = datetime.now(UTC)

    def __call__(self) -> datetime:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture(params=["worker", "manager"])
def files(request: pytest.FixtureRequest, tmp_path: Path) -> IdentityFiles | ManagerFiles:
    return IdentityFiles(tmp_path, sealing=Plain()) if request.param == "worker" else ManagerFiles(tmp_path)


@pytest.fixture
def renewal(manager: StandIn, files: IdentityFiles | ManagerFiles, clock: Clock) -> Renewal:
    is_worker = isinstance(files, IdentityFiles)
    manager.role = types.ROLE_WORKER if is_worker else types.ROLE_MANAGER
    mine = manager.node(CallerRole.WORKER if is_worker else CallerRole.MANAGER)
    files.save(mine)
    return Renewal(mine, files, lambda: [manager.address], random.Random(1), now=clock, sign=lambda _: b"")


@asynccontextmanager
async def renewing(renewal: Renewal) -> AsyncIterator[None]:
    job = asyncio.create_task(renewal.run())
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    finally:
        job.cancel()
        await asyncio.gather(job, return_exceptions=True)


async def pauses_of(renewal: Renewal, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return the renewal loop's first ten sleep durations, without sleeping."""
    pauses: list[float] = []
    enough = asyncio.Event()

    async def sleep(longest_s: float) -> bool:
        pauses.append(longest_s)
        if len(pauses) == 10:
            enough.set()
            await asyncio.Event().wait()
        return False

    monkeypatch.setattr(renewal, "_sleep", sleep)
    async with renewing(renewal):
        await enough.wait()
    return pauses


def rotate(manager: StandIn) -> Authority:
    """Switch the manager to a new root that the old one cross-signs. Return the old root."""
    old, manager.root = manager.root, Authority.create(CLUSTER, START)
    manager.chain_pem = old.certify(manager.root.root_pem, START)
    manager.roots_pem = manager.root.root_pem + old.root_pem
    fresh = manager.node(CallerRole.MANAGER, "m" * 25)
    manager.mine = Identity(fresh.certificate_pem + manager.chain_pem, fresh.key, manager.roots_pem)
    return old


async def test_current_certificate_and_roots_are_reported(manager: StandIn, renewal: Renewal) -> None:
    await renewal.reconcile()
    assert manager.renewals == []
    (report,) = manager.reports
    assert report.certificate_pem.encode() == renewal.identity.certificate_pem
    assert report.root_certificate_pem.encode() == manager.root.root_pem


@pytest.mark.parametrize(("days", "renewals"), [(44, 0), (73, 1)])
async def test_certificate_is_renewed_between_50_and_80_percent_of_its_lifetime(
    days: int,
    renewals: int,
    manager: StandIn,
    renewal: Renewal,
    files: IdentityFiles | ManagerFiles,
    clock: Clock,
) -> None:
    before = renewal.identity
    clock.now += timedelta(days=days)
    await renewal.reconcile()
    assert len(manager.renewals) == renewals
    assert (renewal.identity.key != before.key) == bool(renewals)
    assert renewal.identity.node_id == before.node_id
    assert manager.reports[-1].certificate_pem.encode() == renewal.identity.certificate_pem
    assert files.load() == renewal.identity


async def test_key_replacement_is_retried_until_it_succeeds(manager: StandIn, renewal: Renewal) -> None:
    before, manager.renewal_error = renewal.identity, Unavailable("not now")
    with pytest.raises(Unavailable):
        await renewal.replace_key()
    manager.renewal_error = None
    await renewal.reconcile()
    assert renewal.identity.key != before.key
    await renewal.reconcile()
    assert len(manager.renewals) == 2


async def test_suspended_host_renews_on_resume(
    manager: StandIn, renewal: Renewal, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The monotonic clock has not advanced, so the hourly report is not due yet."""
    monkeypatch.setattr(renewal_module, "_CLOCK_CHECK_S", 0.01)
    async with renewing(renewal):
        await manager.reported.acquire()
        clock.now += timedelta(days=73)
        await manager.renewed.acquire()


async def test_failures_are_retried_with_exponential_backoff(
    manager: StandIn, renewal: Renewal, monkeypatch: pytest.MonkeyPatch
) -> None:
    await manager.kill()
    pauses = await pauses_of(renewal, monkeypatch)
    for pause_s, longest_s in zip(pauses, (0.5, 1, 2, 4, 8, 16, 32, 60, 60, 60), strict=True):
        assert 0.8 * longest_s <= pause_s <= longest_s


async def test_clock_far_ahead_does_not_cause_a_renewal_loop(
    renewal: Renewal, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each new certificate is immediately due, so the loop backs off as after a failure."""
    clock.now += timedelta(days=73)
    pauses = await pauses_of(renewal, monkeypatch)
    assert pauses[-1] > 50 * pauses[0]


async def test_certificate_that_becomes_due_during_a_report_is_renewed_immediately(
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
    async with renewing(renewal):
        await manager.renewed.acquire()
        assert pauses == []


async def test_unwritable_disk_keeps_the_identity_and_requests_one_key(
    manager: StandIn,
    renewal: Renewal,
    files: IdentityFiles | ManagerFiles,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def read_only(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    before = renewal.identity
    clock.now += timedelta(days=73)
    with monkeypatch.context() as patch:
        patch.setattr("swarmnet.host.node.identity_files.replace_file", read_only)
        await pauses_of(renewal, patch)
        assert renewal.valid_identity() == files.load() == before
        assert len(manager.renewals) == 1
    await renewal.reconcile()
    assert files.load() == renewal.identity != before


# Root rotation


async def test_node_follows_a_root_rotation_and_drops_the_old_root(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles
) -> None:
    async with renewing(renewal):
        await manager.reported.acquire()
        rotate(manager)
        renewal.observe_roots(manager.roots_pem)
        while manager.reports[-1].root_certificate_pem.encode() != manager.roots_pem:
            await manager.reported.acquire()
        assert renewal.identity.is_current()
    manager.roots_pem = manager.root.root_pem
    await renewal.reconcile()
    assert digests_of(renewal.identity.root_pem) == [manager.root.digest]
    assert len(manager.renewals) == 1
    assert files.load() == renewal.identity


async def test_renewal_recovers_from_a_crash_between_saving_roots_and_certificate(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles, tmp_path: Path
) -> None:
    """The new roots are already on disk, so the managers report no change, but the node must still renew."""
    rotate(manager)
    (tmp_path / "certificates" / "root.pem").write_bytes(manager.roots_pem)
    identity = files.load()
    assert identity is not None
    again = Renewal(identity, files, lambda: [manager.address], random.Random(1), sign=lambda _: b"")
    await again.reconcile()
    assert again.identity.is_current()


async def test_constantly_changing_roots_raise_an_error(
    manager: StandIn, renewal: Renewal, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = rotate(manager)
    both = manager.roots_pem, old.root_pem

    async def turning() -> bytes:
        return both[renewal.identity.root_pem == both[0]]

    monkeypatch.setattr(renewal, "_report", turning)
    with pytest.raises(Unavailable, match="keep changing"):
        await renewal.reconcile()


async def test_root_without_a_cross_signature_is_rejected(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles
) -> None:
    """The new certificate matches the new root and the key, but does not chain to a trusted root."""
    before = renewal.identity
    manager.root = Authority.create(CLUSTER, START)
    manager.roots_pem = manager.root.root_pem
    with pytest.raises(Internal, match="a certificate that does not match the request"):
        await renewal.reconcile()
    assert renewal.identity == files.load() == before


async def test_another_nodes_certificate_is_not_used(
    manager: StandIn, renewal: Renewal, files: IdentityFiles | ManagerFiles
) -> None:
    before = renewal.identity
    manager.role = types.ROLE_MANAGER if manager.role == types.ROLE_WORKER else types.ROLE_WORKER
    with pytest.raises(Internal, match="another node's certificate"):
        await renewal.replace_key()
    assert renewal.identity == files.load() == before


# Error messages


async def test_expired_certificate_raises_an_error_with_advice(renewal: Renewal, clock: Clock) -> None:
    clock.now += timedelta(days=91)
    with pytest.raises(Unauthenticated, match="this node's certificate expired at 20") as caught:
        renewal.valid_identity()
    assert "Set this host's clock" in caught.value.hint
    clock.now -= timedelta(days=91)
    assert renewal.valid_identity() == renewal.identity


@pytest.mark.parametrize(("days", "says"), [(-400, "is not valid until"), (400, "expired at")])
async def test_wrong_clock_is_named_as_the_cause_of_a_failed_connection(
    manager: StandIn, renewal: Renewal, clock: Clock, days: int, says: str
) -> None:
    clock.now += timedelta(days=days)
    explained = await renewal.explain(manager.address, Unavailable("cannot reach it"))
    assert says in explained.message
    assert "Correct the clock" in explained.hint


async def test_unknown_root_is_distinguished_from_an_unreachable_manager(
    manager: StandIn, renewal: Renewal
) -> None:
    error = Unavailable("cannot reach it")
    assert await renewal.explain(manager.address, error) is error
    async with running(foreign := StandIn()):
        explained = await renewal.explain(foreign.address, error)
    assert isinstance(explained, Unauthenticated)
    assert "has a certificate from an unknown root CA" in explained.message
    assert "`swarmnet swarm leave` here, then join again" in explained.message
    assert await renewal.explain(foreign.address, error) is error
