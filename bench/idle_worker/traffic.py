"""The traffic of an idle worker by kind, captured on its interface in a lab of real workers."""

import socket
import time
from collections import Counter
from contextlib import suppress
from typing import Final

from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

_ALL_PROTOCOLS, _SO_RCVBUFFORCE = 3, 33
_IPV4: Final = b"\x08\x00"
_GOSSIP_PORT: Final = 7946
_FULL_SIZE_BYTES: Final = 1000
_DEPLOY_S: Final = 600


def deploy(swarm: Swarm, workers: int, *, encrypted: bool) -> None:
    """Run a global service with a published port on each of three networks. The last may be `encrypted`."""
    swarm.ask("network create --ingress --opt encrypted=false ingress")
    for n in (1, 2, 3):
        swarm.ask(f"network create --opt encrypted={str(encrypted and n == 3).lower()} n{n}")
        options = f"--name g{n} --mode global --network n{n} --publish 808{n}:80"
        swarm.ask(f"service create --detach {options} host busybox httpd -f")

    def all_run() -> bool:
        return all(len(swarm.running_tasks(f"g{n}")) == workers for n in (1, 2, 3))

    eventually(all_run, "all tasks run", _DEPLOY_S, every_s=2)


def sent_bytes(namespace: str, seconds: float) -> Counter[str]:
    """Return the bytes that a host sends during that time, with their Ethernet headers, by kind."""
    with in_namespace_at(namespace):
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    sent, end = Counter[str](), time.monotonic() + seconds
    with sock, suppress(TimeoutError):
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 24)
        sock.bind(("eth0", _ALL_PROTOCOLS))
        while (left := end - time.monotonic()) > 0:
            sock.settimeout(left)
            frame, (_, _, direction, *_) = sock.recvfrom(1 << 17)
            if direction == socket.PACKET_OUTGOING:
                sent[_kind(frame)] += len(frame)
    return sent


def _kind(frame: bytes) -> str:
    if frame[12:14] != _IPV4:
        return "other"
    protocol, ports = frame[23], (int.from_bytes(frame[34:36]), int.from_bytes(frame[36:38]))
    size = "full_size" if len(frame) >= _FULL_SIZE_BYTES else "small"
    if protocol == socket.IPPROTO_ESP:
        return f"{size}_encrypted_probes"
    if PLAIN_VXLAN_PORT in ports:
        return f"{size}_plain_probes"
    if _GOSSIP_PORT in ports:
        return "gossip"
    return "managers" if protocol == socket.IPPROTO_TCP else "other"
