"""The part of bench/overlays that runs in the VM. It prints `@ [case, measure, values]` lines."""

import bisect
import json
import logging
import struct
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import structlog
from bench.overlays import setups
from bench.overlays.setups import Pair, sh

from swarmnet.worker.network.paths.frame_tap import FrameTap, Wanted

_SMOKE: Final = "smoke" in sys.argv
_AMOUNTS: Final = (
    {"bulk": 1 << 16, "trips": 5, "requests": 4096, "udp": 32 * 1200}
    if _SMOKE
    else {"bulk": 3 << 20, "trips": 200, "requests": 50 * 4096, "udp": 320 * 1200}
)
_SETTLE_S: Final = 5
"""The time for the kernel to finish setting up and tearing down. The guest's clock skips idle time."""


def emit(case: str, measure: str, values: list[float]) -> None:
    print("@", json.dumps([case, measure, values]))


def load(pair: Pair, kind: str, amount: int, flows: int = 1, samples: str = "") -> list[float]:
    client, server = pair.namespaces["task"]
    output = sh(f"load {kind} {amount} {flows} {client} {server} {pair.target} {samples}")
    return [float(each) for each in output.split()]


def measure(case: str, pair: Pair) -> None:
    time.sleep(_SETTLE_S)
    for kind, amount in _AMOUNTS.items():
        if (case, kind) == ("policy", "udp"):
            continue  # its rules admit only TCP
        emit(case, kind, load(pair, kind, amount))
        if "profile" in sys.argv:
            load(pair, kind, amount, samples="/tmp/samples")
            print(f"{case}, {kind}, % of the kernel's instructions: {_profile(Path('/tmp/samples'))}")


def _profile(samples: Path) -> str:
    symbols = sorted(Path("/proc/kallsyms").read_bytes().splitlines())
    hits = Counter(
        symbols[bisect.bisect(symbols, b"%016x~" % pointer) - 1].split()[2].decode()
        for _, pointer in struct.iter_unpack("QQ", samples.read_bytes())
    )
    return ", ".join(f"{name} {100 * count / hits.total():.1f}" for name, count in hits.most_common(60))


def idle_work() -> float:
    time.sleep(_SETTLE_S)
    return float(sh(f"load idle {1 if _SMOKE else 10}"))


def default_install(pair: Pair) -> None:
    """Set up swarmnet, and report the idle work that it adds to each host."""
    before = idle_work()
    setups.swarmnet(pair)
    emit("swarmnet", "idle", [(idle_work() - before) / 2e6])


def congest(pair: Pair, burst_mib: int, queues: int) -> float:
    """Return the percentage of packets that come too late, with 64 flows and a ping under fq_codel.

    Time is stretched 50-fold, so 100 Mbit/s stands for 5 Gbit/s.
    """
    pair.both(f"""tc qdisc add dev eth0 root handle 1: tbf rate 100mbit burst 128k limit 1m
        tc qdisc add dev eth0 parent 1:1 fq_codel target 250ms interval 5s flows {queues}""")
    pair.both("ip route change 10.0.1.0/24 dev eth0 rto_min 3s", "task")
    receiver, received = pair.hosts[1], _received(pair)
    before = receiver.run(receiver.datapath.counters())
    ping = ["nsenter", f"--net={pair.namespaces['task'][0]}", "ping", "-qi0.02", pair.target]
    with subprocess.Popen(ping, stdout=subprocess.DEVNULL) as pinging:
        try:
            load(pair, "bulk", burst_mib << (12 if _SMOKE else 20), flows=64)
        finally:
            pinging.kill()
    after = receiver.run(receiver.datapath.counters())
    late = sum(after[each] - before[each] for each in ("esp_outside_window", "esp_not_authentic"))
    pair.both("tc qdisc del dev eth0 root")
    return 100 * late / (late + _received(pair) - received)


def _received(pair: Pair) -> int:
    (network,) = pair.hosts[1].run(pair.hosts[1].datapath.tunnels())
    return network.tunnels[0].inbound.packets


def _docker_with_offload(pair: Pair) -> None:
    sh("modprobe esp4_offload")
    setups.docker(pair)


def _docker_with_ufw(pair: Pair) -> None:
    setups.docker(pair, in_iptables=True)
    setups.ufw(pair)


def _with_ufw(pair: Pair) -> None:
    setups.ufw(pair)
    setups.swarmnet(pair)


def _with_frame_tap(pair: Pair) -> None:
    """Add the socket that a worker opens once it has a plain network. It sees all of the host's packets."""
    setups.swarmnet(pair)
    for host, peer in zip(pair.hosts, ("10.133.0.2", "10.133.0.1"), strict=True):
        pair.resources.callback(host.here(partial(FrameTap, Wanted(4789, (peer,)))).close)


def _without_firewall(pair: Pair) -> None:
    setups.swarmnet(pair)
    pair.both("nft flush ruleset")


def _only_tracking(pair: Pair) -> None:
    """Keep only the NAT rules, for which the kernel tracks every connection, tunnels included."""
    setups.swarmnet(pair)
    pair.both("""nft list tables | while read table family name; do
        [ $name = nat ] || nft delete table $family $name; done""")


CASES: Final[dict[str, Callable[[Pair], None]]] = {
    "vxlan": setups.vxlan,
    "wireguard": setups.wireguard,
    "docker": setups.docker,
    "swarmnet": default_install,
    "docker-equal": lambda pair: setups.docker(pair, in_iptables=True, equal_cipher=True),
    "docker-ufw": _docker_with_ufw,
    "ufw": _with_ufw,
    "floor": _without_firewall,
    "tracking": _only_tracking,
    "udp": lambda pair: setups.swarmnet(pair, encap=True),
    "lanes": lambda pair: setups.swarmnet(pair, lanes=8),
    "policy": lambda pair: setups.swarmnet(pair, rules=10 if _SMOKE else 1000),
    "networks": lambda pair: setups.swarmnet(pair, networks=2 if _SMOKE else 100),
    "tap": _with_frame_tap,
    # These come last, because the module that they load stays.
    "swarmnet-offload": setups.swarmnet,
    "udp-offload": lambda pair: setups.swarmnet(pair, encap=True),
    "docker-offload": _docker_with_offload,
}


def start(driver: str) -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    sh(f"""modprobe -a aesni_intel {driver}
        for n in 1 2; do ip link set eth$((n - 1)) name nic$n; ethtool -G nic$n rx 1024 tx 1024; done""")


def main() -> None:
    start("e1000e")
    for case, set_up in CASES.items():
        if case in sys.argv:
            with setups.wired_hosts(offload=case.endswith("-offload")) as pair:
                set_up(pair)
                measure(case, pair)
                if case == "swarmnet":
                    for name, sizes in {"late": (4, 1024), "deep": (12, 1024), "ordered": (12, 1)}.items():
                        emit(case, name, [congest(pair, *sizes)])
    emit("all", "done", [])


if __name__ == "__main__":
    main()
