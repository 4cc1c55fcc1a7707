"""Hints about tasks that do not listen on their published ports."""

import socket
from collections.abc import Callable, Iterator
from typing import TypeVar

import pytest

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.network.netlink.listeners import _KINDS, Listener, listeners
from swarmnet.worker.session.port_watch import RECHECK_S, START_S, PortWatch, listener_hint, published_ports

T = TypeVar("T")


def published(
    *targets: int, protocol: types.PortProtocol.ValueType = types.PORT_PROTOCOL_TCP
) -> list[types.PublishedPort]:
    return [types.PublishedPort(published=8000 + each, target=each, protocol=protocol) for each in targets]


@pytest.mark.parametrize(
    ("ports", "listening", "hint"),
    [
        ([80], [], "nothing listens on port 80, which it publishes"),
        ([80], [("tcp", 80, True)], "port 80, which it publishes, listens on 127.0.0.1 only, not on 0.0.0.0"),
        ([80], [("tcp", 80, True), ("tcp", 80, False)], ""),
        ([80], [("udp", 80, False)], "nothing listens on port 80, which it publishes"),
        ([80, 443], [("tcp", 80, False)], "nothing listens on port 443, which it publishes"),
        ([21, 8000, 8001, 8002], [("tcp", 21, False)], ""),
        ([1, 3, 5, 7, 9], [], "nothing listens on ports 1, 3, 5 and 2 more, which it publishes"),
    ],
)
def test_hint_text(ports: list[int], listening: list[tuple[str, int, bool]], hint: str) -> None:
    assert listener_hint(published(*ports), {Listener(*each) for each in listening}) == hint


def assignment(host: list[types.PublishedPort], mesh: list[types.PublishedPort]) -> dispatcher.Assignment:
    """Return an assignment with one task whose spec predates a change of the routing mesh's ports."""
    made = dispatcher.Assignment()
    task = made.tasks.add().task
    task.meta.id, task.service_id = "t1", "s1"
    task.spec.endpoint.ports.extend([*host, types.PublishedPort(published=1, target=1)])
    network = made.networks.add()
    network.network.ingress = True
    network.services.add(id="s1", ports=mesh)
    return made


def test_mesh_ports_come_from_the_service() -> None:
    (host,), (mesh,) = published(53), published(80)
    host.mode = types.PUBLISH_MODE_HOST
    assert published_ports(assignment([host], [mesh])) == {"t1": (host, mesh)}
    assert published_ports(assignment([], [])) == {}


class Bench:
    """A PortWatch whose tasks all share this process's network namespace."""

    def __init__(self) -> None:
        self.changes = 0
        self.state = types.TASK_STATE_RUNNING
        self.watch = PortWatch(self, self.statuses, self.changed)

    def changed(self) -> None:
        self.changes += 1

    def statuses(self) -> dict[str, dispatcher.TaskStatus]:
        return {"t1": dispatcher.TaskStatus(task_id="t1", state=self.state)}

    def hint(self) -> str:
        return self.watch.with_hints(self.statuses())["t1"].hint

    async def run_in_sandbox(self, task_id: str, work: Callable[[], T]) -> T:
        return work()


@pytest.fixture
def loopback_server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


async def test_hint_follows_the_tasks_listeners(loopback_server: socket.socket) -> None:
    port = loopback_server.getsockname()[1]
    bench = Bench()
    bench.watch.assigned(assignment(host=[], mesh=published(port)))
    await bench.watch.check(0)
    await bench.watch.check(START_S - 1)
    assert (bench.hint(), bench.changes) == ("", 0)
    for now in (START_S, START_S + 5):
        await bench.watch.check(now)
        assert (bench.hint()[-35:], bench.changes) == ("listens on 127.0.0.1 only, not on 0.0.0.0"[-35:], 1)
    loopback_server.close()
    with socket.create_server(("", port)):
        await bench.watch.check(START_S + 10)
        assert (bench.hint(), bench.changes) == ("", 2)
    await bench.watch.check(START_S + 15)
    assert not bench.hint(), "a listening task is rechecked only rarely"
    await bench.watch.check(START_S + 10 + RECHECK_S)
    assert bench.hint().startswith("nothing listens")
    bench.state = types.TASK_STATE_FAILED
    assert not bench.hint()


def test_listeners_exclude_connected_sockets(loopback_server: socket.socket) -> None:
    port = loopback_server.getsockname()[1]
    with (
        socket.create_connection(("127.0.0.1", port)) as client,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as udp,
    ):
        udp.bind(("::", 0))
        open_ports = {each for each in listeners(["tcp", "udp"]) if each.port in (port, udp.getsockname()[1])}
        assert client.getsockname()[1] not in {each.port for each in listeners(["tcp"])}
        assert open_ports == {Listener("tcp", port, True), Listener("udp", udp.getsockname()[1], False)}


def test_missing_socket_diagnostics_raise_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens without the tcp_diag module."""
    monkeypatch.setitem(_KINDS, "tcp", (253, 1 << 10))
    with pytest.raises(OSError, match="No such file"):
        listeners(["tcp"])
