"""Which clients a sandbox has, which decides how long its task keeps running after the receipts."""

import socket
from contextlib import ExitStack

import pytest
from pyroute2 import IPRoute

from swarmnet.worker.network.nat.clients import Clients, read_clients
from swarmnet.worker.network.overlay.namespaces import in_temporary_namespace


@pytest.fixture
def sockets():
    with in_temporary_namespace(), ExitStack() as stack:
        with IPRoute() as routes:
            routes.link("set", index=1, state="up")
        yield stack


def test_tcp_server_has_clients_while_a_connection_is_open(sockets):
    server = sockets.enter_context(socket.create_server(("", 80)))
    assert read_clients() is Clients.NONE
    with socket.create_connection(("127.0.0.1", 80)) as client:
        with server.accept()[0]:
            assert read_clients() is Clients.CURRENT
        assert not client.recv(1)
    assert read_clients() is Clients.FORMER


@pytest.mark.parametrize(
    ("bound", "target", "expected"),
    [
        pytest.param("0.0.0.0", "127.0.0.1", Clients.CURRENT, id="UDP server"),
        pytest.param("::", "::1", Clients.CURRENT, id="over IPv6"),
        pytest.param("127.0.0.11", "127.0.0.11", Clients.FORMER, id="the resolver"),
        pytest.param("::1", "::1", Clients.FORMER, id="a local port"),
    ],
)
def test_udp_port_counts_if_other_hosts_can_reach_it(sockets, bound, target, expected):
    family = socket.AF_INET6 if ":" in bound else socket.AF_INET
    server = sockets.enter_context(socket.socket(family, socket.SOCK_DGRAM))
    server.bind((bound, 53))
    assert read_clients() is Clients.NONE
    server.sendto(b"?", (target, 53))
    assert server.recv(1)
    assert read_clients() is expected
