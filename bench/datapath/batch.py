"""Time to install a network's XFRM state (two SAs and a policy per peer) by three methods.

    unshare --net python -m bench.datapath.batch ROUNDS PEERS     one JSON line: {method: [milliseconds]}

The methods alternate, and each starts with derived keys and an empty kernel. "ours" is the data path: it
plans, records key usage in the ledger, and programs the kernel. "ip -batch" is one process that reads the
same SAs and policies from a file. "one by one" sends swarmnet's netlink messages and waits for each reply. As
in a worker, the process wipes freed memory and rarely runs a full garbage collection.
"""

import json
import logging
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Final

import structlog
from tests.support.permissive import ignore

from swarmnet.core.limits import (
    ESP_ICV_BITS,
    ESP_REPLAY_WINDOW_PACKETS,
    ESP_SOFT_LIMIT_BYTES,
    ESP_SOFT_LIMIT_PACKETS,
)
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Peer
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.plan import plan
from swarmnet.core.network.datapath.xfrm import Action, Policy, Sa
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Role, epochs
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.datapath.kernel import Kernel
from swarmnet.worker.network.firewall.namespace_tables import NamespaceTables
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.ipsec.ipsec import Ipsec
from swarmnet.worker.network.ipsec.ledger import Ledger
from swarmnet.worker.network.nat.balancers import Balancers
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, NETLINK_XFRM, Netlink
from swarmnet.worker.network.netlink.scanner import Scanner
from swarmnet.worker.network.overlay.links import Links
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.system.memory import enable_memory_wiping, make_full_collections_rare

_NETWORK: Final = "n" * 25


def state_line(source: str, destination: str, spi: int, key: bytes, reqid: int, selector: str = "") -> str:
    """Return the `ip` command that adds an SA with swarmnet's parameters."""
    return (
        f"xfrm state add src {source} dst {destination} proto esp spi {spi:#x} reqid {reqid} mode transport "
        f"replay-window {ESP_REPLAY_WINDOW_PACKETS} flag esn "
        f"aead rfc4106(gcm(aes)) 0x{key.hex()} {ESP_ICV_BITS} {selector}"
    )


def desired_layout(peer_count: int) -> Layout:
    """Return a layout with only the SAs and policies of one network."""
    current = Epoch(EpochSecret(_NETWORK, 1, SecretBytes(bytes(range(32)))), Role.CURRENT)
    peers = tuple(Peer(f"node{n}", n, f"10.133.{n // 250}.{n % 250 + 2}") for n in range(2, peer_count + 2))
    network = DesiredNetwork(
        _NETWORK, 1, 4097, 20001, True, ("10.0.0.0/16",), peers, epochs(_NETWORK, [current])
    )
    whole = layout(Desired("node1", 1, "10.133.0.1", (network,)), 1500)
    return Layout(sas=whole.sas, policies=whole.policies)


def sa_line(sa: Sa) -> str:
    assert sa.key is not None
    selector = f"sel src {sa.source} dst {sa.destination} proto udp dport {sa.port}"
    limits = f"limit byte-soft {ESP_SOFT_LIMIT_BYTES} limit packet-soft {ESP_SOFT_LIMIT_PACKETS}"
    return state_line(sa.source, sa.destination, sa.spi, sa.key.reveal(), sa.reqid, f"{limits} {selector}")


def policy_line(policy: Policy) -> str:
    ends = f"src {policy.source} dst {policy.destination}"
    if policy.guard:
        ends = "src 0.0.0.0/0 dst 0.0.0.0/0"
    head = f"xfrm policy add {ends} proto udp dport {policy.port} dir {policy.direction.name.lower()}"
    if policy.action is Action.BLOCK:
        return f"{head} priority {policy.priority} action block"
    spi = f"spi {policy.spi:#x}" if policy.spi else ""
    template = f"tmpl src {policy.source} dst {policy.destination} proto esp {spi} reqid {policy.reqid}"
    return f"{head} priority {policy.priority} {template} mode transport"


class Installers:
    """The methods of installing the SAs and policies. `timed` runs one and returns its duration in ms."""

    def __init__(self, folder: Path, peer_count: int) -> None:
        self._folder = folder
        self._desired = desired_layout(peer_count)
        self._netlink = Netlink(NETLINK_XFRM)
        namespaces = Namespaces(folder / "netns")
        self._links, self._balancers = (
            Links(namespaces, Netlink(NETLINK_ROUTE)),
            Balancers(namespaces, NamespaceTables(namespaces, on_repair=ignore), Scanner()),
        )
        self._batch = folder / "batch"
        lines = [
            *map(sa_line, self._desired.sas.values()),
            *map(policy_line, self._desired.policies.values()),
        ]
        self._batch.write_text("\n".join(lines) + "\n")

    def ours(self) -> None:
        folder = self._folder / "ledger" / str(time.monotonic_ns())
        ledger = Ledger(folder, folder)
        kernel = Kernel(self._links, Ipsec(self._netlink, ledger, installing=nullcontext), self._balancers)
        failures = kernel.execute(plan(self._desired, Layout()), Layout(), {})
        assert not failures, failures

    def ip_batch(self) -> None:
        subprocess.run(["ip", "-batch", self._batch], check=True)

    def one_by_one(self) -> None:
        for sa in self._desired.sas.values():
            self._netlink.execute(xfrm.new_sa(sa))
        for policy in self._desired.policies.values():
            self._netlink.execute(xfrm.put_policy(policy))

    def timed(self, install: Callable[[], None]) -> float:
        began = time.perf_counter()
        install()
        took = time.perf_counter() - began
        sas, policies = xfrm.list_sas(self._netlink), xfrm.list_policies(self._netlink)
        assert {sa for sa, _ in sas} == set(self._desired.sas.values()), "unexpected SAs"
        assert set(policies) == set(self._desired.policies.values()), "unexpected policies"
        self._netlink.execute(*map(xfrm.delete_policy, policies), *(xfrm.delete_sa(sa) for sa, _ in sas))
        return 1000 * took


def main() -> None:
    enable_memory_wiping()
    make_full_collections_rare()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    with tempfile.TemporaryDirectory() as folder:
        installers = Installers(Path(folder), int(sys.argv[2]))
        methods = {
            "ours": installers.ours,
            "ip -batch": installers.ip_batch,
            "one by one": installers.one_by_one,
        }
        times_ms: dict[str, list[float]] = {name: [] for name in methods}
        installers.timed(installers.ours)  # warm up: the first SA makes the kernel load modules
        for turn in range(int(sys.argv[1])):
            for name in methods if turn % 2 else reversed(methods):
                times_ms[name].append(installers.timed(methods[name]))
    print(json.dumps(times_ms))


if __name__ == "__main__":
    main()
