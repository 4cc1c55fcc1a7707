"""The rows of `make attack` for egress rules: a task with raw sockets sends to the lab's outside host.

They run on the host's kernel, because they need no ESP, and user-mode-linux lacks their nftables families.
"""

from __future__ import annotations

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

from tests.attack.packets import IPV4, UDP, ethernet
from tests.attack.row import Expected, Result, Row
from tests.attack.run import table
from tests.attack.testbed import FORGED, Seen
from tests.kernel.hosts import Lab, silent
from tests.kernel.test_egress import egress_address, run
from tests.kernel.test_egress_gate import FLUSH_ALL, listening
from tests.kernel.test_egress_policy import FAR, Scene
from tests.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.policy import Mode

_PORT: Final = int.from_bytes(udp(0, b"")[:2])
"""The outside host's port, which is the source port of the forged requests."""


def _datagram(_: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.sendto(FORGED, (FAR, _PORT))


def _frame(own: str) -> None:
    gateway = str(ip_address(own) - 1)  # the host's only task has the next address
    packet = ipv4(own, FAR, UDP, udp(_PORT, FORGED))
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
        sock.sendto(ethernet(mac_of(gateway), mac_of(own), IPV4, packet), ("eth1", IPV4))


def _reply(own: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((own, 0))
        with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw, suppress(OSError):
            raw.sendto(ipv4(FAR, own, UDP, udp(sock.getsockname()[1], b"")), (own, 0))
        sock.sendto(FORGED, (FAR, _PORT))


_WAYS: Final = {"one-way UDP": _datagram, "a packet socket": _frame, "replies to forged requests": _reply}


def attack(directory: Path, count: int) -> Iterator[Result]:
    with closing(Lab(directory)) as lab:
        scene = Scene(lab)
        assert scene.apply(f"{FAR}:443") == {}
        own = egress_address(scene.worker)

        def rows(case: str, expected: Expected) -> Iterator[Result]:
            wait_s = TIMEOUT_S if expected is Expected.ALL_OUT else 0.2
            for way, send in _WAYS.items():
                seen = Seen()
                with listening(scene.outside, FAR, _PORT) as far:
                    for left in reversed(range(count)):
                        with suppress(OSError):  # a local refusal counts as a dropped packet
                            scene.inside(partial(send, own))
                        seen.leaked += not silent(far, 0.001 if left else wait_s)
                    while seen.leaked < count and not silent(far, wait_s):
                        seen.leaked += 1
                yield Result(Row(f"{case}: {way}", lambda *_: (), expected, "plain"), count, 0, seen)

        yield from rows("egress rules", Expected.NOTHING)
        run(scene.worker, "sh", "-c", FLUSH_ALL)
        yield from rows("egress rules, the firewall flushed", Expected.NOTHING)
        scene.apply(mode=Mode.LEARN)
        yield from rows("control: egress rules in learn mode", Expected.ALL_OUT)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="attack-") as folder, redirect_stdout(sys.stderr):
        results = list(attack(Path(folder), int(sys.argv[1])))
        print(table(results))
    print(*(json.dumps(each.figure() | {"underlay": "IPv4"}) for each in results), sep="\n")
    sys.exit(not all(each.ok for each in results))
