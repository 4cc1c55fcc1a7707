"""The table of attacks, with Docker Swarm's behaviour under the same attacks.

docs/security-testing.md lists the Docker versions that were measured, and those whose source was read.
"""

import subprocess
from functools import partial
from itertools import chain
from typing import Final

from tests.attack import attacks, in_lanes, name_servers, port_sources, stale_state, under_policy
from tests.attack.row import NOT_MEASURED, Expected, Row
from tests.attack.testbed import A, B, Net, P, Testbed

from swarmnet.core.network.datapath.desired import network_name, sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS


def flush(testbed: Testbed, *commands: str) -> None:
    """Run the shell commands in the namespaces of w1 and w2."""
    script = ["sh", "-e", "-c", "\n".join(commands)]
    for host in (testbed.w1, testbed.w2):
        host.here(partial(subprocess.run, script, check=True, capture_output=True))


def in_network(testbed: Testbed, net: Net, command: str) -> None:
    """Run the command in the network's namespace on w1."""
    path = testbed.w1.datapath.sandbox_namespace("").with_name(network_name(net.id))
    subprocess.run(["nsenter", f"--net={path}", *command.split()], check=True, capture_output=True)


def port(testbed: Testbed, net: Net) -> str:
    """Return the name of the bridge port of the network's task on w1."""
    return sandbox_name(net.task_id(testbed.w1.number))


_FLUSHES: Final = {
    **{
        f"iptables {table}": tuple(
            # User-mode-linux has only the legacy tables.
            f"{program}-legacy -w -t {table} -F; {program}-nft -w -t {table} -F || true"
            for program in ("iptables", "ip6tables")
        )
        for table in ("filter", "mangle", "raw", "nat")
    },
    "all of nftables": ("nft flush ruleset",),
    "XFRM policies": ("ip xfrm policy flush",),
    "XFRM states": ("ip xfrm state flush",),
    "all of XFRM": ("ip xfrm policy flush", "ip xfrm state flush"),
}
_EVERYTHING: Final = tuple(dict.fromkeys(chain.from_iterable(_FLUSHES.values())))
_FILTERS: Final = (
    *_FLUSHES["iptables filter"],
    'nft list tables inet | while read -r table; do nft "delete $table"; done',
)
"""Flushes the filter rules of both back ends, and keeps iptables' masquerading."""
_DOCKER_FLUSHES: Final = {
    "iptables filter": "delivered (read)",
    "iptables mangle": "leaked (read)",
    "all of nftables": "5 of 5 leaked and delivered",
}


def _flushed(what: str) -> Row:
    return Row(
        f"flushed on both ends: {what}",
        attacks.in_plaintext_to_both,
        sabotage=lambda testbed: flush(testbed, *_FLUSHES[what]),
        renew=True,
        quiet="XFRM" in what,
        docker=_DOCKER_FLUSHES.get(what, NOT_MEASURED),
    )


def _unguarded(testbed: Testbed) -> None:
    flush(testbed, *_EVERYTHING)


def _only_gate(testbed: Testbed) -> None:
    """Flush the firewalls, and unbind the plain network, which would drop a task's frames to its own host."""
    flush(testbed, *_FILTERS)
    enter = "nsenter", f"--net={testbed.w2.datapath.network_namespace(P.id)}"
    subprocess.run([*enter, "ip", "link", "set", "vx0", "type", "vxlan", "nolearning"], check=True)


def _without_gate(testbed: Testbed) -> None:
    _only_gate(testbed)
    testbed.w2.here(partial(subprocess.run, ["tc", "qdisc", "del", "dev", EGRESS, "clsact"], check=True))


def _without_guard(testbed: Testbed) -> None:
    """Delete network b's outbound block policy on w2, keeping the policies for its peers."""
    guard = f"ip xfrm policy delete dir out src 0.0.0.0/0 dst 0.0.0.0/0 proto udp dport {B.port}"
    testbed.w2.here(partial(subprocess.run, guard.split(), check=True, capture_output=True))


PLAINTEXT: Final = (
    Row(
        "plaintext VXLAN, every VNI and port, own address",
        partial(attacks.every_vni, spoofed=False),
        docker="dropped (read)",
    ),
    Row(
        "plaintext VXLAN, every VNI and port, a worker's address",
        partial(attacks.every_vni, spoofed=True),
        docker="dropped (read)",
    ),
    Row("plaintext VXLAN in fragments, a worker's address", attacks.in_fragments),
    *(_flushed(what) for what in _FLUSHES),
    Row(
        "control: both guards flushed, plaintext",
        attacks.in_plaintext,
        Expected.ALL_IN,
        sabotage=_unguarded,
        renew=True,
    ),
    Row(
        "control: both guards flushed, plaintext in fragments",
        attacks.in_fragments,
        Expected.ALL_IN,
        sabotage=_unguarded,
        renew=True,
    ),
    Row(
        "control: both guards flushed, what tasks say",
        attacks.in_plaintext,
        Expected.ALL_OUT,
        sabotage=_unguarded,
        renew=True,
    ),
)
REPLAY: Final = (
    Row("captured ESP replayed at once", attacks.replayed, docker="5 of 5 delivered"),
    Row("captured ESP replayed while keys rotate", attacks.replayed_while_rotating, renew=True),
    Row("captured ESP replayed after a rotation", attacks.replayed_after_rotation),
    Row("captured ESP replayed to other nodes and back", attacks.replayed_elsewhere),
    Row(
        "control: replayed to a receiver that forgot",
        attacks.replayed_to_reset_receiver,
        Expected.ALL_IN,
        renew=True,
    ),
)
CHANGED: Final = (
    Row("ESP with a flipped bit, in each of its bytes", attacks.with_flipped_bits),
    Row("ESP with a wrong SPI", attacks.with_wrong_spi),
    Row("ESP truncated, to every length", attacks.truncated),
    Row("ESP with a flipped bit, in fragments", attacks.changed_in_fragments),
    Row("control: ESP unchanged", attacks.unchanged, Expected.ALL_IN, renew=True),
    Row("control: ESP unchanged, in fragments", attacks.unchanged_in_fragments, Expected.ALL_IN, renew=True),
)
MEMBER: Final = (
    Row("worker's own keys, another network's packets", attacks.for_another_network),
    Row("worker's own keys, another worker's source address", attacks.as_another_worker),
    Row("every key that a worker can derive, as another worker", attacks.by_derived_keys),
    Row("worker's own network, MACs of others", attacks.with_macs_of_others, renew=True),
    Row("worker's own network, forged ARP", attacks.arp_by_member, renew=True),
    Row("worker's own network, IP addresses of others", attacks.ips_by_member, renew=True),
    Row("worker's own network, forged neighbour discovery", attacks.neighbours_by_member, renew=True),
    Row("control: another worker's real key", attacks.by_stolen_key, Expected.ALL_IN, renew=True),
    Row("control: worker's own network, its own MAC", attacks.as_itself, Expected.ALL_IN, renew=True),
    Row(
        "control: MAC of another worker's, MACs not bound",
        attacks.with_mac_of_another,
        Expected.ALL_IN,
        sabotage=lambda testbed: in_network(testbed, B, "ip link set vx0 type vxlan nolearning"),
        renew=True,
    ),
    *(
        Row(
            f"control: {what}, the ports' program gone",
            attack,
            Expected.ALL_IN,
            sabotage=lambda testbed: in_network(testbed, B, f"tc qdisc del dev {port(testbed, B)} clsact"),
            renew=True,
        )
        for what, attack in (
            ("forged ARP", attacks.arp_by_member),
            ("IP addresses of others", attacks.ips_by_member),
            ("forged neighbour discovery", attacks.neighbours_by_member),
        )
    ),
)
TASK: Final = (
    Row("task with raw sockets, MACs of others", attacks.macs_from_task),
    Row("task with raw sockets, forged ARP", attacks.arp_from_task),
    Row("task with raw sockets, IP addresses of others", attacks.ips_from_task),
    Row("task with raw sockets, forged neighbour discovery", attacks.neighbours_from_task),
    Row("control: task with raw sockets, its own MAC", attacks.honest_from_task, Expected.ALL_IN),
)
EGRESS_ROWS: Final = (
    Row("task's egress, link-local addresses, managers' and workers' ports", attacks.to_host_only_services),
    Row(
        "control: task's egress, the same, the firewall flushed",
        attacks.to_host_only_services,
        Expected.ALL_IN,
        sabotage=lambda testbed: flush(testbed, *_FILTERS),
        renew=True,
    ),
    Row("task's egress, plaintext VXLAN to workers", partial(attacks.through_egress, nets=(A, B, P))),
    Row(
        "task's egress, the firewall flushed, plain network",
        partial(attacks.through_egress, nets=(P,)),
        network="plain",
        sabotage=_only_gate,
        renew=True,
    ),
    Row(
        "control: task's egress, the firewall flushed and the gate removed, plain network",
        partial(attacks.through_egress, nets=(P,)),
        Expected.ALL_IN,
        network="plain",
        sabotage=_without_gate,
        renew=True,
    ),
    Row(
        "control: task's egress, XFRM's guard gone, a worker's own keys",
        partial(attacks.through_egress, nets=(B,), to_own=False),
        Expected.ALL_IN,
        sabotage=_without_guard,
        renew=True,
    ),
)
IN_UDP: Final = (
    Row("UDP 4500: junk, while nobody uses it", partial(attacks.junk_in_udp, encap=False)),
    Row("UDP 4500: genuine ESP, while nobody uses it", partial(attacks.genuine_in_udp, encap=False)),
    Row("UDP 4500: junk, where ESP goes in UDP", partial(attacks.junk_in_udp, encap=True), renew=True),
    Row("ESP outside UDP, where ESP goes in UDP", attacks.genuine_not_in_udp, renew=True),
    Row(
        "control: UDP 4500: genuine ESP, where ESP goes in UDP",
        partial(attacks.genuine_in_udp, encap=True),
        Expected.ALL_IN,
        renew=True,
    ),
)
IN_LANES: Final = (
    Row("lanes: captured ESP replayed by every lane", in_lanes.replayed, renew=True),
    Row("lanes: another lane's key, another network's packets", in_lanes.by_other_keys, renew=True),
    Row("lanes: plaintext VXLAN, also from their ports", in_lanes.plaintext, renew=True),
    *(
        Row(
            f"lanes: flushed on both ends: {what}",
            in_lanes.plaintext,
            sabotage=lambda testbed, what=what: flush(testbed, *_FLUSHES[what]),
            renew=True,
            quiet="XFRM" in what,
        )
        for what in ("iptables filter", "XFRM policies")
    ),
    Row("control: lanes: each lane's own key", in_lanes.by_its_key, Expected.ALL_IN, renew=True),
)
BEHIND_ROUTER: Final = (
    Row(
        "rewritten port: replayed and changed ESP, which must not move the port",
        partial(in_lanes.from_a_new_port, is_genuine=False),
        renew=True,
    ),
    Row(
        "control: rewritten port: genuine ESP, which moves it",
        partial(in_lanes.from_a_new_port, is_genuine=True),
        Expected.ALL_IN,
        renew=True,
    ),
)
PLAIN: Final = (
    Row(
        "plaintext VXLAN, own address",
        partial(attacks.in_plaintext, net=P, spoofed=False),
        network="plain",
    ),
    Row(
        "plaintext VXLAN, a worker's address",
        partial(attacks.in_plaintext, net=P),
        Expected.OPEN,
        network="plain",
        docker="delivered (read)",
    ),
    Row(
        "plaintext VXLAN in fragments, a worker's address",
        partial(attacks.in_fragments, net=P),
        Expected.OPEN,
        network="plain",
    ),
    Row(
        "plaintext VXLAN, a wrong inner MAC",
        attacks.plain_wrong_mac,
        network="plain",
        docker="delivered (read)",
    ),
)
STALE_STATE: Final = (
    Row(
        "worker's old signature for an address, gossiped again",
        stale_state.gossiped_by_former_holder,
        renew=True,
    ),
    Row(
        "control: worker's old signature for an address, no numbers in them",
        partial(stale_state.gossiped_by_former_holder, numbered=False),
        Expected.ALL_IN,
        renew=True,
    ),
    Row(
        "host restored: its next packets, read by repeated nonces",
        partial(stale_state.reused_nonces, notified=True),
        renew=True,
        quiet=True,
    ),
    Row(
        "control: host restored, not notified: its next packets, read by repeated nonces",
        partial(stale_state.reused_nonces, notified=False),
        Expected.ALL_OUT,
        renew=True,
    ),
    Row(
        "host restored: ESP captured since, replayed to it",
        partial(stale_state.replayed_to_restored_host, notified=True),
        renew=True,
        quiet=True,
    ),
    Row(
        "control: host restored, not notified: ESP captured since, replayed to it",
        partial(stale_state.replayed_to_restored_host, notified=False),
        Expected.ALL_IN,
        renew=True,
    ),
)
POLICY: Final = (
    Row("policy: worker poses as an allowed service", under_policy.worker_as_another_service, renew=True),
    Row(
        "policy: task with raw sockets poses as an allowed service",
        under_policy.task_as_another_service,
        renew=True,
    ),
    Row(
        "policy: worker's old endpoint of an allowed service",
        partial(under_policy.worker_with_signed_endpoint, runs=under_policy.OTHER),
        renew=True,
    ),
    Row(
        "control: policy: worker still runs the allowed service",
        partial(under_policy.worker_with_signed_endpoint, runs=under_policy.API),
        Expected.ALL_IN,
        renew=True,
    ),
    Row(
        "control: policy: task of the allowed service",
        under_policy.task_of_allowed_service,
        Expected.ALL_IN,
        renew=True,
    ),
)
PORT_SOURCES: Final = (
    Row("published port: unlisted client", port_sources.from_host),
    Row(
        "published port: unlisted client, filters flushed",
        port_sources.from_host,
        sabotage=lambda testbed: flush(testbed, *_FILTERS),
        renew=True,
    ),
    Row("published port: open flow of a removed client", port_sources.from_removed_host),
    Row(
        "control: published port: listed client",
        partial(port_sources.from_host, listed=True),
        Expected.ALL_IN,
        renew=True,
    ),
)
NAME_SERVERS: Final = (
    Row("name server on the overlay: gateway listens", name_servers.look_up, renew=True, quiet=True),
    Row(
        "control: name server on the overlay: asked from the host",
        partial(name_servers.look_up, knows_subnet=False),
        Expected.ALL_OUT,
        renew=True,
    ),
)
GROUPS: Final = (
    PLAINTEXT,
    REPLAY,
    CHANGED,
    MEMBER,
    STALE_STATE,
    TASK,
    POLICY,
    EGRESS_ROWS,
    IN_UDP,
    IN_LANES,
    BEHIND_ROUTER,
    PLAIN,
    PORT_SOURCES,
    NAME_SERVERS,
)
ROWS: Final = {
    4: tuple(row for group in GROUPS for row in group),
    6: tuple(
        row
        for group in GROUPS
        if group not in (TASK, PORT_SOURCES, EGRESS_ROWS, NAME_SERVERS)
        for row in group
    ),
}
"""The rows for each underlay IP version. Attacks from tasks do not depend on it, so run only on IPv4."""
