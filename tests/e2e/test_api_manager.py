"""Manager processes: joining and leaving, restarts, and bad input on their ports."""

import asyncio
import shutil
import signal
import socket
import ssl
import sys
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.e2e.manager_process import Manager, await_rpc, eventually, managers
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    BadToken,
    FailedPrecondition,
    InvalidArgument,
    MalformedToken,
    NotAManager,
    PermissionDenied,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.identity.tokens import parse_token
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.enrol import enrol
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.identity import CallerRole


@pytest.fixture
async def manager(tmp_path: Path) -> AsyncIterator[Manager]:
    async with managers(tmp_path, 1) as (only,):
        yield only


async def test_manager_outside_swarm_suggests_init(manager: Manager) -> None:
    assert (await manager.info()).state == "inactive"
    with pytest.raises(NotAManager, match=r"This node is not a swarm manager\.") as caught:
        await manager.nodes()
    assert "swarmnet swarm init" in caught.value.hint
    with pytest.raises(FailedPrecondition, match="not part of a swarm"):
        await manager.leave()


async def test_swarm_survives_manager_restart(manager: Manager) -> None:
    created = await manager.init()
    manager.forked = False  # only the program itself shows that the interpreter exits cleanly
    with pytest.raises(FailedPrecondition, match="already part of a swarm"):
        await manager.init()
    await manager.create_network("kept")
    assert await manager.stop() == 0
    await manager.start()
    assert await eventually(manager.networks) == {"kept"}
    await manager.stop(signal.SIGKILL)
    await manager.start()
    info = await manager.info()
    assert (info.state, info.node_id, info.cluster_id) == ("active", created.node_id, created.cluster_id)
    assert await eventually(manager.networks) == {"kept"}
    assert await manager.stop() == 0


async def test_manager_reissues_its_expired_certificate(manager: Manager) -> None:
    """The root key is in the manager's Raft state. Without that state, the manager reports an error."""
    created = await manager.init()
    await manager.create_network("kept")
    await manager.stop()
    files = ManagerFiles(manager.folder / "state")
    for age in (timedelta(days=91), timedelta(days=-1)):
        root = Authority.create(created.cluster_id, datetime.now(UTC) - age)
        key = new_key()
        subject = Subject(created.node_id, CallerRole.MANAGER, created.cluster_id)
        old = root.issue(signing_request(key), subject, datetime.now(UTC) - age)
        files.save(Identity(old, private_pem(key), root.root_pem))
        await manager.start()
        assert await eventually(manager.networks) == {"kept"}
        await manager.stop()
    files.save(Identity(old, private_pem(key), root.root_pem))
    shutil.rmtree(manager.folder / "state" / "raft")
    await manager.start()
    info = await manager.info()
    assert info.state == "error"
    assert "this manager's certificate cannot be used: it is not valid until" in info.error


async def test_manager_reissues_lost_certificates(manager: Manager) -> None:
    created = await manager.init()
    await manager.create_network("precious")
    for lost in ("certificates", "certificates/node.key", "certificates/root.pem"):
        await manager.stop()
        path = manager.folder / "state" / lost
        shutil.rmtree(path) if path.is_dir() else path.unlink()
        await manager.start()
        assert await eventually(manager.networks) == {"precious"}
        assert (await manager.info()).node_id == created.node_id


async def test_init_does_not_replace_unreadable_state(manager: Manager) -> None:
    """An operator is likely to try `swarm init` when `info` shows no swarm."""
    await manager.init()
    await manager.create_network("precious")
    await manager.stop()
    state = manager.folder / "state"
    shutil.rmtree(state / "certificates")
    (state / "kek").rename(manager.folder / "kek")
    await manager.start()
    info = await manager.info()
    assert info.state == "error"
    assert f"the key file {state / 'kek'} is missing" in info.error
    with pytest.raises(FailedPrecondition, match="is missing") as refused:
        await manager.init()
    assert "Restore the missing files" in refused.value.hint
    await manager.stop()
    (manager.folder / "kek").rename(state / "kek")
    await manager.start()
    assert await eventually(manager.networks) == {"precious"}


async def test_forced_leave_removes_unreadable_state(manager: Manager) -> None:
    first = await manager.init()
    await manager.stop()
    (manager.folder / "state/kek").unlink()
    await manager.start()
    await manager.leave(force=True)
    assert (await manager.init()).cluster_id != first.cluster_id


async def test_last_manager_needs_force_to_leave_and_erases_state(manager: Manager) -> None:
    first = await manager.init()
    with pytest.raises(FailedPrecondition, match="erases all current state"):
        await manager.leave()
    await manager.leave(force=True)
    assert {each.name for each in (manager.folder / "state").iterdir()} == {"lock", "release.json"}
    assert (await manager.info()).state == "inactive"
    assert (await manager.init()).cluster_id != first.cluster_id


BAD_TOKENS: list[tuple[str, type[SwarmnetError], str]] = [
    ("SWMTKN-1-nonsense", MalformedToken, "invalid join token"),
    ("{worker}", InvalidArgument, "the join token is for a worker, and this is a manager"),
    ("{prefix}-" + "0" * 25, BadToken, "A valid join token is necessary to join this cluster"),
    ("SWMTKN-1-0" + "1" * 49 + "-{secret}", BadToken, "remote CA does not match the token's fingerprint"),
]


async def test_join_with_wrong_token_fails_and_changes_nothing(tmp_path: Path) -> None:
    async with managers(tmp_path, 2) as (first, second):
        await first.init()
        tokens = await first.tokens()
        prefix, _, secret = tokens.manager.rpartition("-")
        for template, kind, message in BAD_TOKENS:
            token = template.format(worker=tokens.worker, prefix=prefix, secret=secret)
            with pytest.raises(kind, match=message) as caught:
                await second.join(token, first.bootstrap)
            assert caught.value.hint
            assert secret not in str(caught.value)
        with pytest.raises(Unavailable, match="cannot reach a manager at 127"):
            await second.join(tokens.manager, f"127.0.0.1:{free_port()}")
        assert (await second.info()).state == "inactive"
        assert len(await first.nodes()) == 1


async def test_three_managers_stay_consistent_when_leader_is_killed(tmp_path: Path) -> None:
    async with managers(tmp_path, 3) as (first, second, third):
        await first.init()
        token = (await first.tokens()).manager
        for joiner in (second, third):
            await joiner.join(token, first.bootstrap)
        views = await eventually(lambda: all_reachable(third))
        assert sorted(view.manager_status for view in views) == ["Leader", "Reachable", "Reachable"]
        assert [view.node.bootstrap_address for view in views] == [
            each.bootstrap for each in (first, second, third)
        ]
        await third.create_network("by-a-follower")
        assert await second.networks() == {"by-a-follower"}

        await first.stop(signal.SIGKILL)
        await eventually(lambda: second.create_network("after-the-leader"))
        assert await third.networks() == {"by-a-follower", "after-the-leader"}

        with pytest.raises(FailedPrecondition, match="loses its majority"):
            await third.leave()
        await first.start()
        await eventually(lambda: all_reachable(third))
        assert await eventually(first.networks) == {"by-a-follower", "after-the-leader"}

        await third.leave()
        assert len(await eventually(second.nodes)) == 2
        assert (await third.info()).state == "inactive"


async def all_reachable(manager: Manager) -> list[control_pb2.NodeView]:
    views = await manager.nodes()
    return views if all(view.manager_status != "Unreachable" for view in views) else []


async def test_worker_cannot_call_control_api(manager: Manager) -> None:
    await manager.init()
    token = parse_token((await manager.tokens()).worker)
    request = ca_pb2.IssueCertificateRequest(hostname="w1", role=types.ROLE_WORKER)
    enrolment = await enrol(token, [manager.bootstrap], request)
    async with node_channel(enrolment.identity, manager.address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        with pytest.raises(PermissionDenied):
            await await_rpc(stub.ListNodes(control_pb2.ListNodesRequest()))


async def test_a_removed_node_gets_no_new_certificate(manager: Manager) -> None:
    await manager.init()
    token = parse_token((await manager.tokens()).worker)
    request = ca_pb2.IssueCertificateRequest(hostname="w1", role=types.ROLE_WORKER)
    enrolment = await enrol(token, [manager.bootstrap], request)
    renewal = ca_pb2.RenewCertificateRequest(csr_pem=signing_request(new_key()).decode())
    async with node_channel(enrolment.identity, manager.address) as channel:
        stub = ca_pb2_grpc.CertificateAuthorityStub(channel)
        answer = await await_rpc(stub.RenewCertificate(renewal))
        assert (answer.node_id, answer.role) == (enrolment.identity.node_id, types.ROLE_WORKER)
        await manager.remove_node(answer.node_id)
        with pytest.raises(Unauthenticated, match="no longer part of this swarm"):
            await await_rpc(stub.RenewCertificate(renewal))


async def test_garbage_and_tls_1_2_are_dropped(manager: Manager) -> None:
    await manager.init()
    for port in (manager.port, manager.bootstrap_port):
        for junk in (
            bytes(4096),
            b"GET / HTTP/1.1\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 999,
        ):
            with socket.create_connection(("127.0.0.1", port)) as connection:
                connection.sendall(junk)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.to_thread(handshake, port, ssl.TLSVersion.TLSv1_2)
        await asyncio.to_thread(handshake, port, ssl.TLSVersion.TLSv1_3)
    assert len(await manager.nodes()) == 1
    assert b"Traceback" not in (manager.folder / "log").read_bytes()


async def test_manager_survives_concurrent_aborted_handshakes(manager: Manager) -> None:
    """gRPC does not swap server certificates safely, so they must not be reloaded on each handshake."""
    await manager.init()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])

    async def abort_connection(port: int) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.transport.abort()

    for port in (manager.port, manager.bootstrap_port) * 20:
        await asyncio.gather(*(abort_connection(port) for _ in range(20)))
    assert len(await manager.nodes()) == 1


def handshake(port: int, version: ssl.TLSVersion) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    context.minimum_version = context.maximum_version = version
    with socket.create_connection(("127.0.0.1", port)) as plain, context.wrap_socket(plain):
        pass


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            ["--state-dir=/dev/null/state"],
            "the state directory /dev/null/state is not writable: Not a directory",
        ),
        (["--run-dir=/dev/null/run"], "the run directory /dev/null/run is not writable: Not a directory"),
        (["--advertise-addr=nowhere"], "'nowhere' is not an IP address, nor an interface that has one"),
        (["--advertise-addr=0.0.0.0"], "other nodes cannot reach this host at 0.0.0.0"),
        (["--listen-addr=127.0.0.1:99999"], "invalid address '127.0.0.1:99999'"),
    ],
)
async def test_invalid_flag_prints_one_error_line_and_hint(
    arguments: list[str], expected: str, tmp_path: Path
) -> None:
    status, error = await run_manager([*Manager(tmp_path).arguments(), *arguments])
    lines = error.splitlines()
    assert status == 1
    assert lines[0] == f"swarmnet-manager: {expected}"
    assert len(lines) == 2


async def test_second_manager_cannot_use_same_state_directory(manager: Manager) -> None:
    status, error = await run_manager(manager.arguments())
    assert status == 1
    assert "another swarmnet-manager uses the state directory" in error


async def run_manager(arguments: list[str]) -> tuple[int | None, str]:
    """Run a manager that fails to start, and return its exit status and standard error."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "swarmnet.manager.main", *arguments, stderr=asyncio.subprocess.PIPE
    )
    _, error = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    return process.returncode, error.decode()
