"""A task's lookups through `--dns`, while the host's gateway listens at the server's overlay address."""

import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from select import select

import dns.message
import dns.name
from tests.attack.row import Shot
from tests.attack.testbed import HOSTILE_SLOT, LEGIT, A, Testbed
from tests.support.permissive import ignore
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.dns.names import View, Zone
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.resolver import Resolvers


def look_up(testbed: Testbed, count: int, *, knows_subnet: bool = True) -> Iterator[Shot]:
    """Yield lookups, each of which must be answered. Without the subnet, the worker asks from the host."""
    worker, gateway, address, stack = testbed.w2, testbed.attacker, A.ip(1), ExitStack()
    testbed.afterwards.append(stack.close)
    for host, command in (
        (gateway, f"ip address {{}} {address}/32 dev eth0"),
        (worker, f"ip route {{}} {address} via {gateway.address}"),
    ):
        testbed.run(host, command.format("add"))
        stack.callback(testbed.run, host, command.format("del"))
    udp = partial(socket.socket, type=socket.SOCK_DGRAM)
    client = stack.enter_context(testbed.in_task(A, worker, HOSTILE_SLOT, udp))
    servers = [testbed.in_task(A, testbed.w1, 1, udp), gateway.here(udp)]
    for each in servers:
        stack.enter_context(each).bind((address, 53))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    resolvers = Resolvers(
        worker.datapath.run_in_sandbox,
        HostFiles(folder / "none"),
        folder / "views",
        admit=ignore,
        capture=ignore,
    )
    stack.callback(lambda: worker.run(resolvers.close()))
    zone = Zone("a", (f"10.0.{A.number}.0/24",) if knows_subnet else ())
    view = View("me", (), (zone,), resolvers=(address,))
    worker.run(resolvers.serve({A.task_id(worker.number, HOSTILE_SLOT): view}))

    def shot() -> None:
        query = dns.message.make_query(dns.name.Name((LEGIT, b"test", b"")), "A")
        client.sendto(query.to_wire(), (RESOLVER_ADDRESS, 53))
        while client not in (ready := select([client, *servers], [], [], TIMEOUT_S)[0]):
            raw, sender = ready[0].recvfrom(512)
            response = dns.message.make_response(dns.message.from_wire(raw), recursion_available=True)
            ready[0].sendto(response.to_wire(), sender)
        assert not dns.message.from_wire(client.recv(512)).rcode(), "no server answered"

    yield from [shot] * count
