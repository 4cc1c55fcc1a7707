"""Real managers, and nodes whose certificates are expired, not yet valid or replaced."""

import random
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.e2e.manager_process import Manager, eventually

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Unauthenticated
from swarmnet.core.identity.tokens import parse_token
from swarmnet.core.store.state import Transaction
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.enrol import enrol
from swarmnet.host.node.identity import Identity, make_request
from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.host.node.renewal import Renewal
from swarmnet.manager.ca.authority import Subject
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.roots import issuing
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.recovery import state_on_disk
from swarmnet.worker.session.reconnection import probe_managers


@pytest.fixture
async def manager(tmp_path: Path) -> AsyncIterator[Manager]:
    made = Manager(tmp_path, forked=True)
    await made.start()
    await made.init()
    yield made
    await made.stop()


def age(stopped: Manager, files: ManagerFiles | IdentityFiles, by: timedelta) -> Identity:
    """Replace the certificate in `files` with one for the same key that was issued `by` ago."""
    folder, old = stopped.folder / "state", files.load()
    assert old is not None
    settings = Settings(folder, folder, "", "", "", "")
    state = Transaction(state_on_disk(settings, ManagerFiles(folder).lock.keks()[-1]))
    subject = Subject(old.node_id, CallerRole(old.role), old.cluster_id)
    root = issuing(state.cluster(), secrets_of(state)).authority
    pem = root.issue(make_request(old.key).pem, subject, datetime.now(UTC) - by)
    files.save(aged := replace(old, certificate_pem=pem))
    return aged


async def joined_worker(manager: Manager, files: IdentityFiles) -> Renewal:
    token = parse_token((await eventually(manager.tokens)).worker)
    request = ca_pb2.IssueCertificateRequest(hostname="w1", role=types.ROLE_WORKER)
    files.save(identity := (await enrol(token, [manager.bootstrap], request)).identity)
    renewal = Renewal(identity, files, lambda: [manager.address], random.Random(1), sign=lambda _: b"")
    await renewal.reconcile()
    return renewal


@pytest.mark.parametrize("days", [400, -400])
async def test_manager_serves_and_keeps_a_certificate_that_is_not_valid(manager: Manager, days: int) -> None:
    await manager.stop()
    aged = age(manager, files := ManagerFiles(manager.folder / "state"), timedelta(days))
    await manager.start()
    await joined_worker(manager, IdentityFiles(manager.folder / "worker", sealing=Plain()))
    assert files.load() == aged


async def test_manager_without_a_leader_reissues_while_it_runs(manager: Manager, tmp_path: Path) -> None:
    async def reissued() -> bool:
        return "certificate reissued" in (manager.folder / "log").read_text()

    (tmp_path / "other").mkdir()
    other = Manager(tmp_path / "other", forked=True)
    await other.start()
    try:
        await other.join((await manager.tokens()).manager, manager.bootstrap)
        await other.stop()
        await manager.stop()
        age(manager, ManagerFiles(manager.folder / "state"), timedelta(days=90, seconds=-3))
        await manager.start()
        await eventually(reissued)
        await other.start()
        assert len(await eventually(other.nodes)) == 2
    finally:
        await other.stop()


async def test_expired_worker_finds_its_manager_and_renews(manager: Manager, tmp_path: Path) -> None:
    """The manager's bootstrap port is not the default one."""
    await joined_worker(manager, files := IdentityFiles(tmp_path / "worker", sealing=Plain()))
    await manager.stop()
    aged = age(manager, files, timedelta(days=400))
    assert aged.bootstrap_ports == (manager.bootstrap_port,)
    await manager.start()
    known: list[str] = []
    renewal, copy = (
        Renewal(aged, files, lambda: known, random.Random(1), sign=lambda _: b"") for _ in range(2)
    )
    known += await probe_managers(
        [manager.address], lambda address: node_channel(renewal.valid_identity(), address), renewal.explain
    )
    await renewal.reconcile()
    assert files.load() == renewal.valid_identity()
    with pytest.raises(Unauthenticated):
        await copy.reconcile()
    with pytest.raises(Unauthenticated, match="was not reissued: this swarm does not list the key"):
        copy.valid_identity()


async def test_node_shows_the_remedy_for_a_replaced_key(manager: Manager, tmp_path: Path) -> None:
    async def refusal() -> str:
        for view in await manager.nodes():
            if view.node.message.startswith("refused: "):
                return view.node.message
        return ""

    renewal = await joined_worker(manager, files := IdentityFiles(tmp_path / "worker", sealing=Plain()))
    restored = Renewal(
        renewal.identity, files, lambda: [manager.address], random.Random(1), sign=lambda _: b""
    )
    await renewal.replace_key()
    with pytest.raises(Unauthenticated):
        await restored.reconcile()
    assert f"--accept-certificate {renewal.identity.node_id}" in await eventually(refusal)


async def test_manager_with_an_unlisted_key_is_shown_the_remedy(manager: Manager, tmp_path: Path) -> None:
    async def is_shown() -> bool:
        messages = " ".join(view.node.message for view in await manager.nodes())
        return all("--accept-certificate" in each for each in (messages, (await lost.info()).error))

    async def are_listed() -> bool:
        has_state = (await lost.info()).cluster_version > 0
        return has_state and all(view.node.listed_keys for view in await manager.nodes())

    _, lost = others = [Manager(tmp_path / name, forked=True) for name in ("second", "third")]
    async with AsyncExitStack() as running:
        for each in others:
            each.folder.mkdir()
            await each.start()
            running.push_async_callback(each.stop)
            await each.join((await manager.tokens()).manager, manager.bootstrap)
        await eventually(are_listed)
        await lost.stop()
        shutil.rmtree(lost.folder / "state" / "certificates")
        (lost.folder / "state" / "node-key").unlink()
        await lost.start()
        await eventually(is_shown)
