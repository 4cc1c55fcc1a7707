"""A starting worker answers from its saved views, and hands the other queries to its resolver."""

import select
import socket
import subprocess
import sys
from contextlib import ExitStack
from ipaddress import ip_address

import dns.message
import dns.query
import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.dns.names import View
from swarmnet.worker.network.dns.early_answers import MAX_HELD
from swarmnet.worker.network.dns.saved_views import SavedViews

pytestmark = pytest.mark.slow

WORKER = """
import os, sys
udp, tcp = map(os.dup, map(int, sys.argv[1:3]))
os.dup2(udp, 3), os.dup2(tcp, 4)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS="2", LISTEN_FDNAMES="names-t:names-t")

class Gate:
    def find_spec(self, name, *_):
        if name in ("grpc", "pyroute2", "cryptography", "structlog", "asyncio", "google"):
            sys.meta_path.remove(self)
            raise KeyboardInterrupt

async def resolve():
    from pathlib import Path
    from swarmnet.worker.network.dns import host_config, query_sockets, resolver
    files = host_config.HostFiles(Path("none"), Path("hosts"))
    admit = lambda _, name, __: print("admitted", name)
    sockets = query_sockets.QuerySockets(None).sockets
    await resolver.Resolvers(sockets, files, Path("names.json"), admit, lambda *_: None).resume()
    input()

sys.meta_path.insert(0, Gate())
from swarmnet.worker.main import main
try:
    main()
except KeyboardInterrupt:
    input()
    import asyncio
    asyncio.run(resolve())
"""
"""Runs the entry point until its first large import, and starts the resolver after a line of input."""


@pytest.mark.parametrize("outside", [3, MAX_HELD + 5])
def test_saved_names_resolve_before_large_imports_and_others_after_admission(tmp_path, outside):
    SavedViews(tmp_path / "names.json").save({"t": View("me", (ip_address("10.0.0.2"),), ())})
    (tmp_path / "hosts").write_text("192.0.2.7 far.test\n")
    with ExitStack() as stack:
        tcp = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        udp, *clients = (stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(17))
        udp.bind(("127.0.0.1", 0))
        host, port = udp.getsockname()
        kept, pipe = (udp.fileno(), tcp.fileno()), subprocess.PIPE
        command = [sys.executable, "-u", "-c", WORKER, *map(str, kept), "--run-dir", tmp_path]
        worker = subprocess.Popen(command, pass_fds=kept, cwd=tmp_path, stdin=pipe, stdout=pipe, bufsize=0)
        stack.callback(stack.enter_context(worker).kill)
        own = dns.message.make_query("me", "A")
        stream = stack.enter_context(socket.create_connection(tcp.getsockname(), TIMEOUT_S))
        dns.query.send_tcp(stream, own)
        udp.sendto(b"junk", (host, port))
        for id_ in range(outside):
            if id_ < MAX_HELD:
                assert str(dns.query.udp(own, host, TIMEOUT_S, port).answer[0][0]) == "10.0.0.2"
            clients[id_ % 16].sendto(dns.message.make_query("far.test", "A", id=id_).to_wire(), (host, port))
        assert not select.select(clients, [], [], 0)[0]

        worker.stdin.write(b"\n")
        for id_ in range(outside):
            clients[id_ % 16].settimeout(TIMEOUT_S)
            response = dns.message.from_wire(clients[id_ % 16].recv(512))
            assert (response.id, str(response.answer[0][0])) == (id_, "192.0.2.7")
        assert str(dns.query.receive_tcp(stream)[0].answer[0][0]) == "10.0.0.2"
        worker.kill()
        assert worker.stdout.read().count(b"admitted far.test") == outside
