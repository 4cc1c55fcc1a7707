"""The key exchange that the managers' TLS ports negotiate, as seen on the wire."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.support.permissive import trust_all
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager_listeners import AS_MANAGER, AS_WORKER, MANAGER, ROOT, MadeUpSwarm, open_listeners

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.doctor import swarm_health
from swarmnet.core.identity.key_exchange import negotiated_group
from swarmnet.host.node.channel import bootstrap_channel, node_channel
from swarmnet.manager.server.peer_tls import PeerSecurity


@asynccontextmanager
async def tapped(port: int) -> AsyncIterator[tuple[int, bytearray]]:
    """Relay to that port on loopback. Yields the relay's port, and what the server sends."""
    sent, writers = bytearray(), list[asyncio.StreamWriter]()

    async def copy(source: asyncio.StreamReader, to: asyncio.StreamWriter, kept: bytearray) -> None:
        with suppress(OSError):
            while data := await source.read(1 << 16):
                kept += data
                to.write(data)
        to.close()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
        writers.extend((writer, to_server))
        await asyncio.gather(copy(reader, to_server, bytearray()), copy(from_server, writer, sent))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server, asyncio.timeout(TIMEOUT_S):
        yield server.sockets[0].getsockname()[1], sent
        for writer in writers:
            writer.transport.abort()


async def test_both_grpc_ports_negotiate_the_hybrid_group(tmp_path: Path) -> None:
    async with open_listeners(MadeUpSwarm(), tmp_path) as listeners:
        for address, dial in (
            (listeners.nodes, lambda to: node_channel(AS_WORKER, to)),
            (listeners.bootstrap, lambda to: bootstrap_channel(ROOT.root_pem, to)),
        ):
            async with (
                tapped(int(address.split(":")[1])) as (port, sent),
                dial(f"127.0.0.1:{port}") as channel,
            ):
                await channel.channel_ready()
            assert negotiated_group(bytes(sent)) == "X25519MLKEM768"


async def test_raft_reports_the_group_that_it_negotiates_which_is_hybrid_from_openssl_3_5_on() -> None:
    security = PeerSecurity(lambda: AS_MANAGER, judge=trust_all)
    async with (
        await asyncio.start_server(lambda _, w: w.close(), "127.0.0.1", 0, ssl=security.server()) as server,
        tapped(server.sockets[0].getsockname()[1]) as (port, sent),
    ):
        context = security.client()
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=context, server_hostname=MANAGER
        )
        await reader.read()
        writer.close()
    assert security.key_exchange() == negotiated_group(bytes(sent)) != ""
    assert (security.key_exchange() == "X25519MLKEM768") == (ssl.OPENSSL_VERSION_INFO >= (3, 5))


def test_doctor_names_each_managers_group_and_hints_at_a_classical_one() -> None:
    groups = {"m1": "X25519MLKEM768", "m2": "", "m3": "X25519"}
    members = [control.RaftMemberStatus(hostname=name, key_exchange=group) for name, group in groups.items()]
    finding = swarm_health.key_exchange(swarm_health.Swarm(control.RaftStatus(members=members)))
    assert (
        finding.message == "gRPC: X25519MLKEM768; Raft: X25519MLKEM768 (m1), not reported (m2), X25519 (m3)"
    )
    assert finding.label == "hint"
    assert (
        swarm_health.key_exchange(swarm_health.Swarm(control.RaftStatus(members=members[:2]))).label == "ok"
    )
