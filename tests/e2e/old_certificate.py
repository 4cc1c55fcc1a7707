"""Try a node's certificate on every RPC and the Raft port of a manager.

Usage: `python -m tests.e2e.old_certificate FOLDER KIND HOST`. FOLDER is a copy of a daemon's state directory,
and KIND is manager or worker. The output is a JSON object that maps each call to its outcome.
"""

import asyncio
import json
import os
import struct
import sys
from pathlib import Path
from typing import Any, Final

os.environ.setdefault("GRPC_VERBOSITY", "NONE")

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from tests.support.permissive import trust_all
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import dispatcher_pb2, local_pb2, raft_pb2
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.limits import MANAGER_PORT, RAFT_PORT
from swarmnet.core.network.keys.key_chain import Opener
from swarmnet.core.status import TRAILER, decode
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.server.admission import FORWARDED_NODE, FORWARDED_ROLE, RPCS
from swarmnet.manager.server.peer_tls import PeerSecurity

_ATTEMPTS: Final = 25
_NO_CONNECTION: Final = "no connection"
_REASON_LOST: Final = "no reason given"
_WITHOUT_REASON: Final = {grpc.StatusCode.INTERNAL, grpc.StatusCode.UNAVAILABLE}
"""The gRPC status codes of a stream that closed before the client read the error."""
_BROKEN: Final = "UNAVAILABLE"
"""The reason a follower returns if that happens on its stream to the leader."""
_UNUSED_ADDRESS: Final = "10.133.0.99"
_AS_OPERATOR: Final = ((FORWARDED_NODE, ""), (FORWARDED_ROLE, "swarmnet-client"))
_SOCKET_ONLY_SERVICES: Final = {each.full_name for each in local_pb2.DESCRIPTOR.services_by_name.values()}
_STANDARD: Final = {
    "/grpc.health.v1.Health/Check": health_pb2.HealthCheckRequest(),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": (
        reflection_pb2.ServerReflectionRequest(list_services="")
    ),
}


def load(state_dir: Path, kind: str) -> Identity:
    files = ManagerFiles(state_dir) if kind == "manager" else IdentityFiles(state_dir, sealing=Plain())
    identity = files.load()
    assert identity is not None
    return identity


async def try_everything(identity: Identity, host: str) -> dict[str, str]:
    """Try Raft and the standard services first: other calls remove a valid certificate's manager and root."""
    answers: dict[str, str] = {}
    for _ in range(_ATTEMPTS):
        answers["raft"] = await _raft(identity, host)
        if answers["raft"] != _NO_CONNECTION:
            break
    async with node_channel(identity, f"{host}:{MANAGER_PORT}") as channel:
        for path, standard_request in _STANDARD.items():
            answers[path] = await _call(channel, path, standard_request, ())
        for path, rpc in RPCS.items():
            if rpc.service in _SOCKET_ONLY_SERVICES:
                continue
            request = rpc.request()
            if path.endswith("Dispatcher/Session"):
                request = dispatcher_pb2.WorkerMessage(
                    hello=dispatcher_pb2.Hello(
                        hostname="x",
                        key_offer=Opener(bytes(32)).public,
                        capabilities={"cluster_version": CURRENT},
                        gossip_address=f"{_UNUSED_ADDRESS}:7946",
                        data_path_address=_UNUSED_ADDRESS,
                    )
                )
            answers[path] = await _call(channel, path, request, ())
            answers[f"{path} as an operator"] = await _call(channel, path, request, _AS_OPERATOR)
    return answers


async def _call(channel: grpc.aio.Channel, path: str, request: Any, metadata: Any) -> str:
    """Make a call and return the error's reason, or a description of the response.

    Retry if the reason is lost, which can happen when the server rejects a stream while the client is
    sending.
    """
    for _ in range(_ATTEMPTS):
        if (outcome := await _call_once(channel, path, request, metadata)) != _REASON_LOST:
            return outcome
    return _REASON_LOST


async def _call_once(channel: grpc.aio.Channel, path: str, request: Any, metadata: Any) -> str:
    raw, rpc = request.SerializeToString(), RPCS.get(path)
    streams = rpc is None or rpc.client_streams or rpc.server_streams
    multi: Any = channel.stream_stream(path) if streams else channel.unary_unary(path)
    call = multi(iter([raw]) if streams else raw, metadata=metadata, timeout=TIMEOUT_S)
    try:
        if not streams:
            return _describe_response(path, await call)
        async for answer in call:
            return _describe_response(path, answer)
    except grpc.aio.AioRpcError as error:
        for key, value in error.trailing_metadata() or ():
            if key == TRAILER and isinstance(value, bytes) and (decoded := decode(value)) is not None:
                return _REASON_LOST if decoded.reason == _BROKEN else decoded.reason
        return _REASON_LOST if error.code() in _WITHOUT_REASON else error.code().name
    finally:
        call.cancel()
    return "an empty answer"


def _describe_response(path: str, answer: bytes) -> str:
    if path.endswith("Dispatcher/Session"):
        message = dispatcher_pb2.ManagerMessage.FromString(answer)
        return str(message.WhichOneof("message"))
    return f"answered {len(answer)} bytes"


async def _raft(identity: Identity, host: str) -> str:
    """Send a Raft hello as a member would, and describe the response."""
    context = PeerSecurity(lambda: identity, judge=trust_all).client()
    context.check_hostname = False
    node_id = identity.node_id
    member = raft_pb2.RaftMember(
        node_id=node_id, address=f"{_UNUSED_ADDRESS}:2377", raft_address=f"{_UNUSED_ADDRESS}:2374"
    )
    hello = raft_pb2.RaftHello(member=member, cluster_version=CURRENT).SerializeToString()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, RAFT_PORT, ssl=context)
            writer.write(struct.pack("<I", len(hello)) + hello)
            (length,) = struct.unpack("<I", await reader.readexactly(4))
            welcome = raft_pb2.RaftWelcome.FromString(await reader.readexactly(length))
            rest = await reader.read(1) if welcome.refused else b""
            writer.transport.abort()
    except OSError, asyncio.IncompleteReadError:
        return _NO_CONNECTION
    if welcome.refused:
        return "refused" if not rest else "refused but kept sending"
    return "welcome"


if __name__ == "__main__":
    print(json.dumps(asyncio.run(try_everything(load(Path(sys.argv[1]), sys.argv[2]), sys.argv[3]))))
