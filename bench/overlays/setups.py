"""The overlays that bench/overlays compares, each between one container on each of two hosts."""

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.kernel.hosts import CURRENT, Lab, epochs
from tests.kernel.policies import Task, make_policy, make_rules, state_of

from swarmnet.core.limits import ESP_REPLAY_WINDOW_PACKETS
from swarmnet.core.network.datapath.balancing import VirtualIp

_LINK_UP_S: Final = 4
_VIRTUAL_IP: Final = "10.0.1.2"


def sh(script: str, namespace: Path | None = None) -> str:
    enter = ["nsenter", f"--net={namespace}"] if namespace else []
    return subprocess.check_output([*enter, "sh", "-ec", script], stdin=subprocess.DEVNULL, text=True)


class Pair:
    """Two hosts. The container on the first reaches the one on the second at `target`."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.hosts = lab.bare("host1"), lab.bare("host2")
        self.namespaces = {"host": [lab.namespaces.path(each.name) for each in self.hosts]}
        self.target = ""
        self.resources = ExitStack()

    def add_namespaces(self, kind: str) -> None:
        for number in (1, 2):
            self.lab.namespaces.create(f"{kind}{number}")
            self.namespaces.setdefault(kind, []).append(self.lab.namespaces.path(f"{kind}{number}"))

    def both(self, script: str, kind: str = "host") -> None:
        """Run a script on both sides. $I and $PEER are their numbers, and $task and so on the namespaces."""
        for at, namespace in enumerate(self.namespaces[kind]):
            names = " ".join(f"{name}={paths[at]}" for name, paths in self.namespaces.items())
            sh(f"I={at + 1} PEER={2 - at} {names}\n{script}", namespace)


@contextmanager
def wired_hosts(*, offload: bool) -> Iterator[Pair]:
    """Yield two new hosts, each with one of the guest's NICs as eth0."""
    with closing(Lab(Path(tempfile.mkdtemp(dir="/run")), offload=offload)) as lab:
        pair = Pair(lab)
        pair.both("""ip link del eth0; nsenter -n -t 1 ip link set nic$I netns $host name eth0
            ip address add 10.133.0.$I/24 dev eth0; ip link set eth0 up; sysctl -q net.ipv4.ip_forward=1""")
        time.sleep(_LINK_UP_S)
        with pair.resources:
            yield pair
        pair.both("ip link set eth0 netns 1 name nic$I")


def swarmnet(pair: Pair, *, encap: bool = False, networks: int = 1, rules: int = 0, lanes: int = 0) -> None:
    """Program the product's data path as a worker does for ordinary tasks, with egress and a virtual IP."""
    tasks = Task("s0", pair.hosts[0], 11), Task("s1", pair.hosts[1], 12)
    policy = make_policy(tasks, make_rules(rules)) if rules else None
    for task in tasks:
        host = task.host
        if host.capability is None:
            host.start().run(host.datapath.prepare(store=()))
        state = state_of(host, tasks, policy, encrypted=True)
        (used,) = state.networks
        older = []
        for n in range(1, networks):
            id_ = f"{n}".ljust(25, "z")
            keys = epochs(id_, [replace(each, secret=replace(each.secret, scope=id_)) for each in CURRENT])
            other = replace(used, id=id_, index=used.index + n, vni=used.vni + n, port=used.port + n)
            older.append(replace(other, epochs=keys, subnets=(f"10.1.{n}.0/24",), endpoints=()))
        used = replace(used, virtuals=(VirtualIp(_VIRTUAL_IP, (tasks[1].ip(),)),))
        peers = tuple(replace(each, lanes=(1 << lanes) - 1) for each in used.peers)
        used = replace(used, peers=peers, lanes=tuple(range(1000, 1000 + lanes)))
        sandboxes = (replace(task.sandbox, egress=True),)
        report = host.apply(replace(state, encap=encap, networks=(*older, used), sandboxes=sandboxes))
        assert not report.sandboxes, report
        assert not any(each.error for each in report.networks.values()), report
        assert host.datapath.offload == ("active" if pair.lab.offload else "off"), host.datapath.offload
    pair.namespaces["task"] = [each.host.datapath.sandbox_namespace(each.id) for each in tasks]
    pair.target = _VIRTUAL_IP


def _containers(pair: Pair, mtu: int) -> None:
    """Add containers. They and the hosts get one NAT rule, and so connection tracking, as under Docker."""
    pair.add_namespaces("task")
    pair.both(f"ip link add p0 mtu {mtu} type veth peer name eth0 mtu {mtu} netns $task")
    chain = "type nat hook postrouting priority 100; ip saddr 172.18.0.0/16 masquerade;"
    for kind in ("host", "task"):
        pair.both(f"nft 'table ip n {{ chain p {{ {chain} }}; }}'", kind)


def vxlan(pair: Pair, mtu: int = 1450) -> None:
    _containers(pair, mtu)
    pair.add_namespaces("net")
    pair.both(f"""ip link set p0 netns $net
        ip link add vx0 netns $net mtu {mtu} type vxlan id 77 remote 10.133.0.$PEER dstport 4789 udpcsum""")
    pair.both("ip link add br0 up type bridge; for n in vx0 p0; do ip link set $n master br0 up; done", "net")
    pair.both("ip address add 10.0.1.$I/24 dev eth0; ip link set eth0 up", "task")
    pair.target = "10.0.1.2"


def docker(pair: Pair, *, in_iptables: bool = False, equal_cipher: bool = False) -> None:
    """Replicate Docker's encrypted overlay: AES-128, a 64-bit ICV, no replay window, selection by a mark.

    With `equal_cipher` it has swarmnet's key size, ICV, replay window and MTU.
    """
    vxlan(pair, 1416 if equal_cipher else 1424)
    out, back = "src 10.133.0.$I dst 10.133.0.$PEER", "src 10.133.0.$PEER dst 10.133.0.$I"
    esp, cipher = "reqid 7 mode transport", "aead 'rfc4106(gcm(aes))'"
    digits, icv = (
        (72, f"128 flag esn replay-window {ESP_REPLAY_WINDOW_PACKETS}") if equal_cipher else (40, "64")
    )
    pair.both(f"""
        ip xfrm state add {out} proto esp spi 100$I {esp} {cipher} 0x{"$I" * digits} {icv}
        ip xfrm state add {back} proto esp spi 100$PEER {esp} {cipher} 0x{"$PEER" * digits} {icv}
        ip xfrm policy add {out} proto udp dport 4789 dir out mark 7 tmpl {out} proto esp spi 100$I {esp}""")
    (_docker_iptables if in_iptables else _docker_nftables)(pair)


def _docker_nftables(pair: Pair) -> None:
    match = "udp dport 4789 @th,96,24 77 counter"
    pair.both(f"""nft 'table ip d {{
        chain o {{ type route hook output priority mangle; {match} meta mark set 7; }}
        chain i {{ type filter hook input priority raw; meta secpath missing {match} drop; }}
    }}'""")


def _docker_iptables(pair: Pair) -> None:
    """Load Docker's recorded rules, the overlay's two, and the raw rule that Docker 28 adds per container."""
    has_vni = "7,32 0 0 4294963252,7 0 0 0,64 0 0 4,116 0 0 8,21 0 1 77,6 0 0 1,6 0 0 0"
    match = f"-p udp --dport 4789 -m bpf --bytecode '{has_vni}'"
    pair.both(f"""nft flush ruleset; iptables-restore </rules/docker.iptables
        iptables -t mangle -A OUTPUT {match} -j MARK --set-mark 7
        iptables -I INPUT -m policy --dir in --pol none {match} -j DROP
        iptables -t raw -A PREROUTING -d 172.18.0.3 ! -i docker_gwbridge -j DROP""")


def ufw(pair: Pair) -> None:
    pair.both("iptables-restore --noflush </rules/ufw.iptables")


def wireguard(pair: Pair) -> None:
    """Route between the containers over WireGuard. On one CPU, it batches packets only in a NAPI thread."""
    _containers(pair, 1420)
    pair.both("umask 077; wg genkey >/tmp/key$I")
    pair.both("""ip link add wg0 type wireguard; wg set wg0 private-key /tmp/key$I listen-port 51820
        wg set wg0 peer $(wg pubkey </tmp/key$PEER) endpoint 10.133.0.$PEER:51820 allowed-ips 10.0.0.0/9
        ip link set wg0 mtu 1420 up; ip route add 10.0.$PEER.0/24 dev wg0
        ip address add 10.0.$I.1/24 dev p0; ip link set p0 up
        unshare -m sh -c 'mount -t sysfs sys /sys; echo 1 >/sys/class/net/wg0/threaded'""")
    pair.both(
        "ip address add 10.0.$I.2/24 dev eth0; ip link set eth0 up; ip route add default via 10.0.$I.1",
        "task",
    )
    for name in Path("/proc").glob("[0-9]*/comm"):
        if name.read_text().startswith("napi/"):
            os.sched_setscheduler(int(name.parent.name), os.SCHED_BATCH, os.sched_param(0))
    pair.target = "10.0.2.2"
