"""The rows of `make attack` for egress rules: a task with raw sockets sends to the lab's outside host.

They need no ESP, and run on the host's kernel or in qemu: user-mode-linux lacks their nftables families.
"""

import json
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, redirect_stdout, suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from unittest.mock import patch

from tests.attack import xdp
from tests.attack.packets import IPV4, UDP, ethernet
from tests.attack.row import Expected, Result, Row
from tests.attack.run import table
from tests.attack.testbed import FORGED, Seen
from tests.kernel.hosts import Lab, silent
from tests.kernel.test_egress import egress_address, run
from tests.kernel.test_egress_gate import FLUSH_ALL, listening
from tests.kernel.test_egress_policy import FAR, Scene
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.abilities import Ability
from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.network.datapath.gate import ADMITTED
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.rules.policy import Mode
from swarmnet.host.system import bpf

PORT: Final = int.from_bytes(udp(0, b"")[:2])
"""The outside host's port, which is the source port of the forged requests."""
_SOL_PACKET, _QDISC_BYPASS = 263, 20


def _datagram(_: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.sendto(FORGED, (FAR, PORT))


def frame_to_outside(own: str) -> bytes:
    gateway = str(ip_address(own) - 1)  # the host's only task has the next address
    return ethernet(mac_of(gateway), mac_of(own), IPV4, ipv4(own, FAR, UDP, udp(PORT, FORGED)))


def _frame(own: str, *, is_direct: bool = False) -> None:
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
        sock.setsockopt(_SOL_PACKET, _QDISC_BYPASS, is_direct)
        sock.sendto(frame_to_outside(own), ("eth1", IPV4))


def _marked(own: str) -> None:
    with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as sock:
        for option in (socket.SO_MARK, socket.SO_PRIORITY):
            sock.setsockopt(socket.SOL_SOCKET, option, ADMITTED)
        sock.sendto(ipv4(own, FAR, UDP, udp(PORT, FORGED)), (FAR, 0))


def _reply(own: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((own, 0))
        with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw, suppress(OSError):
            raw.sendto(ipv4(FAR, own, UDP, udp(sock.getsockname()[1], b"")), (own, 0))
        sock.sendto(FORGED, (FAR, PORT))


_WAYS: Final = {
    "one-way UDP": _datagram,
    "a packet socket": _frame,
    "a packet socket past the qdisc": partial(_frame, is_direct=True),
    "a raw socket with a mark": _marked,
    "replies to forged requests": _reply,
}
_XDP: Final = {"an AF_XDP socket": lambda own: xdp.send_frame("eth1", frame_to_outside(own))}


def use_classic_filter(scene: Scene) -> None:
    """Give the task's egress port the filter of a worker without eBPF, which cannot see a frame's socket."""
    run(scene.worker, "tc", "filter", "del", "dev", sandbox_name(scene.id), "ingress")
    with patch.object(bpf, "load", side_effect=PermissionError), patch.object(bpf, "tag", return_value=b""):
        scene.repairs()


def attack(directory: Path, count: int) -> Iterator[Result]:
    with closing(Lab(directory)) as lab:
        scene = Scene(lab)
        assert scene.apply(f"{FAR}:443") == {}
        own = egress_address(scene.worker)

        def rows(case: str, expected: Expected, ways: dict = _WAYS) -> Iterator[Result]:
            wait_s = TIMEOUT_S if expected is Expected.ALL_OUT else 0.2
            for way, send in ways.items():
                seen = Seen()
                with listening(scene.outside, FAR, PORT) as far:
                    for left in reversed(range(count)):
                        with suppress(OSError):  # a local refusal counts as a dropped packet
                            scene.inside(partial(send, own))
                        seen.leaked += not silent(far, 0.001 if left else wait_s)
                    while seen.leaked < count and not silent(far, wait_s):
                        seen.leaked += 1
                yield Result(Row(f"{case}: {way}", lambda *_: (), expected, "plain"), count, 0, seen)

        # In a user namespace the worker has no eBPF, and tells the managers to place no such task on it.
        can_enforce = Ability.EGRESS_POLICY.present() in scene.worker.datapath.abilities
        of_xdp = Expected.NOTHING if can_enforce else Expected.OPEN
        use_classic_filter(scene)
        yield from rows("control: egress rules without eBPF", Expected.ALL_OUT, _XDP)
        scene.repairs()
        yield from rows("egress rules", Expected.NOTHING)
        yield from rows("egress rules", of_xdp, _XDP)
        run(scene.worker, "sh", "-c", FLUSH_ALL)
        yield from rows("egress rules, the firewall flushed", Expected.NOTHING)
        yield from rows("egress rules, the firewall flushed", of_xdp, _XDP)
        scene.apply(mode=Mode.LEARN)
        yield from rows("control: egress rules in learn mode", Expected.ALL_OUT)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="attack-") as folder, redirect_stdout(sys.stderr):
        results = list(attack(Path(folder), int(sys.argv[1])))
        print(table(results))
    print(*(json.dumps(each.figure() | {"underlay": "IPv4"}) for each in results), sep="\n")
    sys.exit(any(each.ok is False for each in results))
