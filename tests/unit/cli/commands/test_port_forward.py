"""`swarmnet port-forward`: real sockets and streams from the listener through a follower to a worker."""

import asyncio
import os
import re
import socket
from contextlib import ExitStack, suppress
from functools import partial

import pytest
from tests.support.waiting import until
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import make_host
from tests.unit.local_raft import put, set_version
from tests.unit.manager.dispatcher.test_exec_sessions import Swarm
from tests.unit.manager.server.test_api_forward import pair
from tests.unit.manager_listeners import AS_CLIENT, WORKER

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecSpec, Segment
from swarmnet.cli.commands import port_forward_listener
from swarmnet.client.client import Client, Identity
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import (
    InvalidArgument,
    NotFound,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.limits import FORWARD_WINDOW_BYTES, MAX_NODE_QUERIES
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.aio.tcp_relay import TcpRelay, reset_on_close
from swarmnet.worker.session import exec_sessions
from swarmnet.worker.session.port_forward import ForwardedConnection

__all__ = ["pair"]

loop = asyncio.get_running_loop
either_direction = pytest.mark.parametrize("order", [1, -1], ids=["upload", "download"])


class Path(Swarm):
    """The service `web`, whose task is a socket of this process."""

    def __init__(self, pair, sockets):
        super().__init__(pair)
        self.sockets, self.store = sockets, make_swarm()
        self.api = make_api(self.store, FakeManagers(), open_exec=self.sessions.talk)
        pair.leader.answers.ExecSession = self.api.ExecSession
        set_version(self.store.state, CURRENT)
        self.put_task("first", 1)
        self.server = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.server.setblocking(False)
        self.port, self.local = self.server.getsockname()[1], 0
        self.lines, self.errors, self.tasks = [], [], []
        self.queries = self.most_queries = 0

    def put_task(self, id_, slot, desired=types.TASK_STATE_RUNNING):
        task = types.Task(meta=types.Meta(id=id_), service_id="svc-web", slot=slot, node_id=WORKER)
        task.MergeFrom(self.store.state.get(types.Task, id_) or types.Task())
        task.state, task.desired_state = types.TASK_STATE_RUNNING, desired
        put(self.store.state, task)

    def events(self):
        return [each for each in self.store.state.all(types.Event) if each.action == "port-forward"]

    async def ask(self, node_ids, question):
        self.queries += 1
        self.most_queries = max(self.most_queries, self.queries)
        try:
            return await super().ask(node_ids, question)
        except SwarmnetError as error:
            return {WORKER: dispatcher.Answer(error=str(error), cause=error.details.get("cause"))}
        finally:
            self.queries -= 1

    async def start(self, spec):
        self.tasks.append(spec.ref)
        return ForwardedConnection(self, spec) if spec.port else self.program

    async def run_in_sandbox(self, sandbox_id, work):
        return work()

    def dial(self):
        sock = self.sockets.enter_context(socket.create_connection(("127.0.0.1", self.local)))
        sock.setblocking(False)
        return sock

    async def connect(self):
        """Return the client's and the task's end of a new connection."""
        return self.dial(), await self.accept()

    async def accept(self):
        return self.sockets.enter_context((await loop().sock_accept(self.server))[0])

    async def session(self, **fields):
        async def inputs():
            yield ExecInput(spec=ExecSpec(**fields))
            yield ExecInput(end=True)
            await asyncio.Future()

        return [each async for each in self.api.ExecSession(inputs(), NO_CONTEXT)]


@pytest.fixture
async def path(pair, monkeypatch):
    with ExitStack() as sockets:
        made = Path(pair, sockets)
        monkeypatch.setattr(port_forward_listener, "echo", made.lines.append)
        monkeypatch.setattr(port_forward_listener, "print_error", lambda e: made.errors.append(e.message))
        identity = Identity(AS_CLIENT.root_pem, AS_CLIENT.certificate_pem, AS_CLIENT.key)
        client = Client([pair.follower_listeners.nodes], identity)
        serving = made.serving = asyncio.create_task(
            port_forward_listener.serve(client, 0, ExecSpec(ref="web", port=made.port))
        )
        await until(lambda: made.lines)
        made.local = int(re.search(r":(\d+)", made.lines[0])[1])
        yield made
        await cancel_and_wait(serving)
        await made.worker.close()


@pytest.fixture
def host(tmp_path, capsys, monkeypatch):
    yield from make_host(tmp_path, capsys, monkeypatch)


async def read_all(sock):
    data = bytearray()
    while chunk := await loop().sock_recv(sock, 1 << 20):
        data += chunk
    return data


async def send_and_end(sender, receiver, size):
    data, reading = os.urandom(size), asyncio.create_task(read_all(receiver))
    await loop().sock_sendall(sender, data)
    sender.shutdown(socket.SHUT_WR)
    assert await reading == data


async def fill(path, sender):
    """Write until the connection takes nothing while another one carries data. Return the size."""
    total, before = 0, -1
    while total != before:
        before = total
        with suppress(BlockingIOError):
            while True:
                total += sender.send(bytes(1 << 16))
        assert total < 64 << 20
        await send_and_end(*await path.connect(), FORWARD_WINDOW_BYTES)
    return total


def reset(sock):
    reset_on_close(sock)
    sock.close()


@either_direction
@pytest.mark.parametrize("size", [0, 3 * FORWARD_WINDOW_BYTES + 1])
async def test_other_direction_stays_open_after_a_half_close(path, order, size):
    one, other = (await path.connect())[::order]
    await send_and_end(one, other, size)
    await send_and_end(other, one, size)
    await until(lambda: not path.sessions._open)
    assert not path.errors


@either_direction
@pytest.mark.parametrize("is_written_to", [False, True])
async def test_reset_arrives_as_a_reset(path, order, is_written_to):
    one, other = (await path.connect())[::order]
    if is_written_to:
        await fill(path, other)
    reset(one)
    with pytest.raises(ConnectionResetError):
        await read_all(other)


@either_direction
async def test_reset_reaches_an_end_that_does_not_read(path, order):
    one, other = (await path.connect())[::order]
    await fill(path, one)
    reset(one)
    await until(lambda: other.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))


async def test_tasks_last_message_precedes_its_reset(path):
    client, task = await path.connect()
    client.send(b"?")
    await loop().sock_recv(task, 1)
    task.send(b"FATAL")
    reset(task)
    assert await loop().sock_recv(client, 10) == b"FATAL"


async def test_lost_worker_resets_both_ends(path):
    client, task = await path.connect()
    task.send(b"x")
    await loop().sock_recv(client, 1)
    await path.worker.close()
    for each in (client, task):
        with pytest.raises(ConnectionResetError):
            await read_all(each)
    assert "lost the connection" in path.errors[0]


@either_direction
async def test_slow_reader_blocks_only_its_sender_and_loses_nothing(path, order):
    sender, receiver = (await path.connect())[::order]
    receiver.shutdown(socket.SHUT_WR)
    size = await fill(path, sender)
    sender.close()
    assert len(await read_all(receiver)) == size


async def test_end_that_exceeds_the_window_is_cut_off(path):
    with socket.create_connection(path.server.getsockname()) as sock:
        sock.setblocking(False)
        relay = TcpRelay(sock, partial(asyncio.sleep, 0))
        relay.take(Segment(data=bytes(FORWARD_WINDOW_BYTES + 1)))
        with pytest.raises(ConnectionAbortedError):
            await relay.run()


async def test_reset_that_a_write_saw_first_is_not_passed_on_as_an_end(path):
    sent = asyncio.Queue()
    with socket.create_connection(path.server.getsockname()) as sock:
        reset(await path.accept())
        with pytest.raises(ConnectionResetError):
            sock.sendall(bytes(16 << 20))
        sock.setblocking(False)
        relay = TcpRelay(sock, sent.put)
        relay.take(Segment(credit=FORWARD_WINDOW_BYTES))
        with pytest.raises(ConnectionResetError):
            await relay.run()
    assert sent.get_nowait().credit
    assert sent.empty()


async def test_data_that_is_unsent_when_the_session_ends_still_arrives(path):
    path.server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
    client, task = await path.connect()
    task.shutdown(socket.SHUT_WR)
    await loop().sock_sendall(client, bytes(10_000))
    client.shutdown(socket.SHUT_WR)
    await until(lambda: not path.worker._jobs)
    assert len(await read_all(task)) == 10_000


async def test_closed_port_is_reported(path):
    path.server.close()
    with pytest.raises(ConnectionResetError):
        await read_all(path.dial())
    assert path.errors == [f"a connection to web failed: port {path.port} of task first: Connection refused"]


async def test_burst_is_admitted_up_to_a_limit_that_exec_does_not_share(path, monkeypatch):
    monkeypatch.setattr(exec_sessions, "MAX_EXEC_SESSIONS", 1)
    monkeypatch.setattr(exec_sessions, "MAX_FORWARDED_CONNECTIONS", 20)
    for _ in range(21):
        path.dial()
    for _ in range(20):
        await path.accept()
    await until(lambda: path.errors)
    assert "already has 20 forwarded connections" in path.errors[0]
    assert path.most_queries < MAX_NODE_QUERIES
    assert (await path.session(ref="web.1", command=["cat"]))[-1].exit_code == 7


async def test_connection_waits_until_the_worker_has_a_session(path):
    path.refusal = "it has no session with the managers"
    client = path.dial()
    client.send(b"early")
    await until(lambda: path.most_queries)
    path.refusal = ""
    assert await loop().sock_recv(await path.accept(), 10) == b"early"


async def test_each_connection_is_audited_and_goes_to_the_first_task_that_stays(path):
    path.put_task("another", 2)
    await path.session(ref="web", port=80, check_only=True)
    await path.connect()
    path.put_task("first", 1, types.TASK_STATE_SHUTDOWN)
    await path.connect()
    assert path.tasks == ["first", "another"]
    assert [each.attributes["port"] for each in path.events()] == [str(path.port)] * 2


async def test_refused_sessions_reach_no_worker(path):
    path.put_task("second", 2, types.TASK_STATE_SHUTDOWN)
    for error, fields in (
        (InvalidArgument, {"port": 65536}),
        (InvalidArgument, {"command": ["id"]}),
        (InvalidArgument, {"port": 0, "command": ["id"], "check_only": True}),
        (NotFound, {"ref": "fi"}),
        (Unavailable, {"ref": "web.2"}),
    ):
        with pytest.raises(error):
            await path.session(**{"ref": "web", "port": path.port, **fields})
    assert (path.tasks, path.events()) == ([], [])


def test_command_refuses_bad_ports_and_a_taken_port(host):
    fake = host.manager()
    for ports in ("0", "65536", "65536:80", "53/udp", "0.0.0.0:80:80"):
        assert "invalid port" in host.swarmnet("port-forward", "db", ports).err
    fake.dialogue = lambda requests, context: iter(())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert (
            "Address already in use" in host.swarmnet("port-forward", "db", str(taken.getsockname()[1])).err
        )


async def test_revoked_credentials_end_the_listener(path, monkeypatch):
    def refuse(ref):
        raise Unauthenticated("the client is no longer part of this swarm")

    monkeypatch.setattr(path.api, "_task_to_connect", refuse)
    path.dial()
    with pytest.raises(Unauthenticated):
        await path.serving
