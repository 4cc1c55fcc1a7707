"""Fake daemons for CLI tests: real gRPC servers on unix sockets, with scripted responses."""

import queue
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from swarmnet.api.v1 import ca_pb2, control_pb2, local_pb2
from swarmnet.cli.main import main
from swarmnet.core import status
from swarmnet.core.errors import SwarmnetError, Unavailable

METHODS: dict[str, MethodDescriptor] = {
    f"/{service.full_name}/{method.name}": method
    for file in (ca_pb2, control_pb2, local_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
BREAK, END = object(), object()
"""Markers for `events` that end a stream: BREAK with an error, as a dying manager does, and END normally."""


class FakeSwarm(grpc.GenericRpcHandler):
    """A fake daemon with scripted responses.

    `answers[rpc]` lists messages, errors or functions of the request; the last entry repeats. Backup and
    Attach stream `pieces`, up to the first error. `requests` records every message received.
    """

    def __init__(self, *services: str) -> None:
        self.services = services
        self.answers: dict[str, list[Any]] = {}
        self.requests: dict[str, list[Any]] = defaultdict(list)
        self.deadlines_s: dict[str, float] = {}
        """The remaining deadline of the last call of each rpc."""
        self.requests_renewal = False
        self.events: queue.Queue[Any] = queue.Queue()
        self.pieces: Sequence[Message | SwarmnetError] = []
        self.dialogue: Callable[[Iterator[Any], grpc.ServicerContext], Iterator[Message]] | None = None

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        method = METHODS.get(str(handler_call_details.method))
        if method is None or method.containing_service.name not in self.services:
            return None
        decode = GetMessageClass(method.input_type).FromString
        if method.client_streaming and method.server_streaming:
            return self._dialogue(decode)
        if method.name in ("Backup", "Attach", "AttachWith"):
            return grpc.unary_stream_rpc_method_handler(
                partial(self._pieces_of, method.name), decode, lambda piece: piece.SerializeToString()
            )
        if method.server_streaming:
            return grpc.unary_stream_rpc_method_handler(
                partial(self._watch, method.name), decode, lambda event: event.SerializeToString()
            )

        def answer(request: Message, context: grpc.ServicerContext) -> Message:
            return self._answer(method.name, request, context)

        if method.client_streaming:

            def take(requests: Iterator[Message], context: grpc.ServicerContext) -> Message:
                *earlier, last = requests
                self.requests[method.name] += earlier
                return answer(last, context)

            return grpc.stream_unary_rpc_method_handler(
                take, decode, lambda answer: answer.SerializeToString()
            )
        return grpc.unary_unary_rpc_method_handler(answer, decode, lambda answer: answer.SerializeToString())

    def _dialogue(self, decode: Any) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler for a bidirectional stream, or None if the test has set none."""
        if self.dialogue is None:
            return None
        return grpc.stream_stream_rpc_method_handler(
            self.dialogue, decode, lambda each: each.SerializeToString()
        )

    def _answer(self, name: str, request: Message, context: grpc.ServicerContext) -> Message:
        self.requests[name].append(request)
        self.deadlines_s[name] = context.time_remaining()
        if self.requests_renewal:
            context.set_trailing_metadata(((status.RENEW, "1"),))
        script = self.answers[name]
        response = script.pop(0) if len(script) > 1 else script[0]
        try:
            response = response(request) if callable(response) else response
        except SwarmnetError as refusal:
            response = refusal
        if isinstance(response, SwarmnetError):
            _abort(context, response)
        if isinstance(response, grpc.StatusCode):
            context.abort(response, "without any details")
        assert isinstance(response, Message)
        return response

    def _pieces_of(self, name: str, request: Message, context: grpc.ServicerContext) -> Iterator[Message]:
        self.requests[name].append(request)
        for piece in self.pieces:
            if isinstance(piece, SwarmnetError):
                _abort(context, piece)
            else:
                yield piece

    def _watch(self, name: str, request: Message, context: grpc.ServicerContext) -> Iterator[Message]:
        self.requests[name].append(request)
        context.send_initial_metadata(())
        if name == "Watch":
            yield control_pb2.WatchEvent()  # the initial bookmark
        while (event := self.events.get()) is not BREAK and event is not END:
            yield event
        if event is BREAK:
            _abort(context, Unavailable("the manager is leaving"))


def _abort(context: grpc.ServicerContext, error: SwarmnetError) -> None:
    context.set_trailing_metadata(((status.TRAILER, status.encode(error)),))
    context.abort(grpc.StatusCode[error.status], error.message)


@dataclass(frozen=True)
class Result:
    status: int
    out: str
    err: str


@dataclass
class Host:
    """A fake host: a run directory with fake daemons, and a way to run the CLI against them."""

    run_dir: Path
    capsys: pytest.CaptureFixture[str]
    servers: list[grpc.Server] = field(default_factory=list)
    fakes: list[FakeSwarm] = field(default_factory=list)

    def serve(self, fake: FakeSwarm, address: str, credentials: grpc.ServerCredentials | None = None) -> int:
        server = grpc.server(futures.ThreadPoolExecutor(8), handlers=[fake])
        self.servers.append(server)
        self.fakes.append(fake)
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, credentials)
        server.start()
        return port

    def manager(self) -> FakeSwarm:
        fake = FakeSwarm("Control", "Local", "CertificateAuthority")
        self.serve(fake, f"unix://{self.run_dir}/manager.sock")
        return fake

    def worker(self) -> FakeSwarm:
        fake = FakeSwarm("Local")
        self.serve(fake, f"unix://{self.run_dir}/worker.sock")
        return fake

    def swarmnet(self, *arguments: str) -> Result:
        """Run the command line in this process."""
        self.capsys.readouterr()
        try:
            code = main(arguments)
        except SystemExit as system_exit:
            code = int(system_exit.code or 0)
        printed = self.capsys.readouterr()
        return Result(code, printed.out, printed.err)

    def stop(self) -> None:
        """Stop the servers and end all watches, whose blocked threads would keep the test process alive."""
        for fake in self.fakes:
            for _ in fake.requests["Watch"] + fake.requests["Events"]:
                fake.events.put(BREAK)
        for stopping in [server.stop(grace=None) for server in self.servers]:
            stopping.wait()


def make_host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    """Yield a Host that is isolated from the user's own settings. Use as the body of a `host` fixture."""
    for name in ("SWARMNET_HOST", "SWARMNET_CACERT", "SWARMNET_CERT", "SWARMNET_KEY", "SWARMNET_DEBUG"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SWARMNET_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    host = Host(tmp_path, capsys)
    yield host
    host.stop()
