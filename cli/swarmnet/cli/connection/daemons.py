"""The daemons of this host, asked over their unix sockets: what they are, and to init, join or leave."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, TypeVar, cast

from swarmnet.cli.connection.channels import Unary, invoke, open_channel, refusal, to_error, unreachable
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.output.output import say
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, Unavailable

if TYPE_CHECKING:
    from swarmnet.api.v1 import local_pb2
    from swarmnet.api.v1.images_pb2 import ImagesQuestion, NodeImages
    from swarmnet.api.v1.local_pb2_grpc import EndpointsStub, LocalStub

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")
Kind: TypeAlias = Literal["manager", "worker"]
KINDS: Final[tuple[Kind, ...]] = ("manager", "worker")

# Joining asks other hosts and may wait for a leader; leaving stops tasks, each with its grace period.
LOCAL_TIMEOUT_S: Final = 120.0


class Daemon:
    """One daemon that accepts connections."""

    def __init__(self, kind: Kind, endpoint: Endpoint) -> None:
        self.kind = kind
        self._endpoint = endpoint

    def call(self, rpc: Callable[[LocalStub], Unary[RequestT, ResponseT]], request: RequestT) -> ResponseT:
        from swarmnet.api.v1.local_pb2_grpc import LocalStub

        with open_channel(self._endpoint, None) as channel:
            try:
                return invoke(rpc(LocalStub(channel)), request, LOCAL_TIMEOUT_S, self._endpoint)
            except KeyboardInterrupt:
                told = f"Interrupted: swarmnet-{self.kind} may still do it; `swarmnet info` tells."
                say(f"\n{told}", err=True, nl=False)  # click ends the line
                raise

    def ask(self, rpc: Callable[[EndpointsStub], Unary[RequestT, ResponseT]], request: RequestT) -> ResponseT:
        """Calls a worker's rpc about endpoints."""
        from swarmnet.api.v1.local_pb2_grpc import EndpointsStub

        with open_channel(self._endpoint, None) as channel:
            return invoke(rpc(EndpointsStub(channel)), request, LOCAL_TIMEOUT_S, self._endpoint)

    def manage_images(self, question: ImagesQuestion) -> NodeImages:
        """Asks the worker's own image store."""
        from swarmnet.api.v1.local_pb2_grpc import ImageStoreStub

        with open_channel(self._endpoint, None) as channel:
            return invoke(ImageStoreStub(channel).Manage, question, LOCAL_TIMEOUT_S, self._endpoint)

    def make_place(self, request: local_pb2.MakePlaceRequest) -> local_pb2.MakePlaceResponse:
        """Makes a place on an attachable network, for a container of this host's engine. Only workers do."""
        from swarmnet.api.v1.local_pb2_grpc import PlacesStub

        with open_channel(self._endpoint, None) as channel:
            return invoke(PlacesStub(channel).Make, request, LOCAL_TIMEOUT_S, self._endpoint)

    def attach(self, request: local_pb2.AttachRequest) -> Generator[local_pb2.AttachEvent]:
        """What the command says, until its end; SwarmnetError if the end is not heard of."""
        if request.HasField("spec"):
            return self._stream(lambda daemon: daemon.AttachWith(request))
        return self._stream(lambda daemon: daemon.Attach(request))

    def monitor(self, *, follow: bool) -> Generator[str]:
        """The lines of the daemon's log; SwarmnetError when the daemon ends."""
        from swarmnet.api.v1 import local_pb2

        request = local_pb2.MonitorRequest(follow=follow)
        return (line.text for line in self._stream(lambda daemon: daemon.Monitor(request)))

    def _stream(self, rpc: Callable[[LocalStub], Any]) -> Generator[Any]:
        import grpc

        from swarmnet.api.v1.local_pb2_grpc import LocalStub

        with open_channel(self._endpoint, None) as channel:
            stream = rpc(LocalStub(channel))
            try:
                yield from stream
            except grpc.RpcError as error:
                if cast("grpc.Call", error).code() is grpc.StatusCode.UNIMPLEMENTED:
                    raise FailedPrecondition(
                        f"swarmnet-{self.kind} on this host is older than this command, and cannot do this",
                        hint="Restart it; tasks run on meanwhile.",
                    ) from None
                raise to_error(error, self._endpoint, None) from None
            finally:
                stream.cancel()


def running_daemons(run_dir: str) -> list[Kind]:
    """The daemons that accept connections on this host."""
    return [kind for kind in KINDS if not refusal(Endpoint(path=f"{run_dir}/{kind}.sock"))]


def find_daemon(run_dir: str, wanted: Kind | None = None) -> Daemon:
    """The daemon that runs on this host, or the one wanted. Unavailable if none runs, InvalidArgument if two
    do."""
    endpoints = {kind: Endpoint(path=f"{run_dir}/{kind}.sock") for kind in KINDS if wanted in {None, kind}}
    refusals = {kind: refusal(endpoint) for kind, endpoint in endpoints.items()}
    running = [kind for kind, why in refusals.items() if not why]
    if len(running) == 1:
        return Daemon(running[0], endpoints[running[0]])
    if running:
        raise InvalidArgument(
            "both swarmnet-manager and swarmnet-worker run on this host",
            hint="Say which one is meant: --manager or --worker.",
        )
    if wanted is not None:
        raise unreachable(str(endpoints[wanted]), refusals[wanted], wanted)
    if "permission denied" in refusals.values():
        raise unreachable(run_dir, "permission denied")
    raise Unavailable(
        f"Cannot connect to a swarmnet daemon in {run_dir}. Is swarmnet-manager or swarmnet-worker running?",
        hint="Start one of them; SWARMNET_RUN_DIR names the folder of their sockets.",
    )
