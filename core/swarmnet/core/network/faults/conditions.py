"""The wording of node conditions for operators: what is wrong between which hosts, and the fix."""

import shlex
from collections.abc import Collection, Iterable, Iterator
from typing import Final, Literal, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.faults.nat_causes import NatCause, NatCauses, changed_address
from swarmnet.core.network.faults.stray_plaintext import STOP_TASKS
from swarmnet.core.network.firewall.conntrack_table import NEARLY_FULL_PERCENT, PORT_QUOTA

UPDATE_KERNEL_FIRST: Final = (
    "Such a block usually guards against a kernel flaw like CVE-2026-43284 or CVE-2026-46300, so update the "
    "kernel before you lift it."
)
_KINDS: Final = {n: name.removeprefix("CONDITION_KIND_").lower() for name, n in types.ConditionKind.items()}
_EFFECTS: Final = {
    types.TRANSPORT_VXLAN: "unencrypted networks are cut",
    types.TRANSPORT_GOSSIP: "gossip is cut",
}
_ENCRYPTED: Final = frozenset({types.TRANSPORT_ESP, types.TRANSPORT_ESP_IN_UDP})
_WITHOUT_LANES: Final = {
    "release": ("they run different releases", "Upgrade both to the same release."),
    "nat": ("one of them is behind NAT", "Lanes need addresses that no router translates."),
    "option": ("one of them has --data-path-encap none", "Restart that worker without the option."),
    "blocked": (
        "probes from UDP port {ports} do not arrive",
        "Allow UDP from these ports of {host} to port 4500 of {peer}.",
    ),
}
"""The reason and the fix for each subject of CONDITION_KIND_LANES_UNUSED."""


class Advice(NamedTuple):
    """A condition in words. The state "ok" means that swarmnet has worked around it."""

    subject: str
    message: str
    state: Literal["ok", "warning", "problem"]
    fix: str


def current(nodes: Iterable[types.Node]) -> Iterator[tuple[types.NodeCondition, str, str, NatCause | None]]:
    """Yield the ready nodes' conditions with the hostnames of node and peer, unless that peer is down.

    The last item is the NAT that explains a blocked path, if any.
    A peer that has announced its departure counts as down.
    A path's MTU is not reported as too small if the peer reports that itself.
    """
    ready = {each.meta.id: each for each in nodes if each.state == types.NODE_STATE_READY}
    staying = {id_: each for id_, each in ready.items() if not each.capabilities.departure}
    nat = NatCauses(ready.values())
    for node in ready.values():
        for each in node.capabilities.conditions:
            if not each.peer_node_id:
                yield each, node.hostname, "", None
            elif (peer := staying.get(each.peer_node_id)) is not None and not _is_own_fault(peer, each):
                yield each, node.hostname, peer.hostname, nat.of(each, node, peer)


def _is_own_fault(peer: types.Node, about: types.NodeCondition) -> bool:
    return about.kind == types.CONDITION_KIND_MTU_TOO_LARGE and any(
        (each.kind, each.network, each.subject, each.peer_node_id)
        == (about.kind, about.network, about.subject, "")
        for each in peer.capabilities.conditions
    )


def kind_name(condition: types.NodeCondition) -> str:
    return _KINDS.get(condition.kind, "unspecified")


def subject_of(condition: types.NodeCondition) -> str:
    """Return what a condition is about: the blocked protocol or port, the network, the quota or the error."""
    if condition.kind != types.CONDITION_KIND_BLOCKED:
        return condition.network or condition.subject.partition("\n")[0]
    if condition.transport == types.TRANSPORT_ESP:
        return "IP protocol 50 (ESP)"
    both = "TCP and " if condition.transport == types.TRANSPORT_GOSSIP else ""
    return f"{both}UDP port {condition.port}"


def describe(
    condition: types.NodeCondition,
    host: str,
    peer: str = "",
    nat: NatCause | None = None,
    *,
    others: Collection[types.NodeCondition] = (),
) -> Advice:
    """Describe a condition that `host` reports. `peer` is the peer's hostname, if it is known.

    `others` are the host's conditions, which may show a second way to repair a path.
    """
    peer = f"{peer} ({condition.peer_address})" if peer else condition.peer_address
    what, mtu = subject_of(condition), condition.mtu
    match condition.kind:
        case types.CONDITION_KIND_BLOCKED:
            return _blocked(condition, host, peer, nat, others)
        case types.CONDITION_KIND_PACKET_LOSS:
            return packet_loss(f"from {peer} to {host}", "both hosts")
        case types.CONDITION_KIND_LANES_UNUSED if what in _WITHOUT_LANES:
            names = {"host": host, "peer": peer, "ports": condition.subject.partition("\n")[2]}
            reason, fix = (each.format(**names) for each in _WITHOUT_LANES[what])
            some = "some " if what == "blocked" else ""
            message = f"{some}lanes from {host} to {peer} are replaced by the ordinary SA: {reason}"
            return Advice("lanes", message, "ok", fix)
        case types.CONDITION_KIND_TUNNEL_FAILED:
            fix = condition.subject.partition("\n")[2] or f"Run `swarmnet doctor` on {host}."
            return Advice("tunnels", f"{host} cannot set up its tunnel to {peer}: {what}", "problem", fix)
        case types.CONDITION_KIND_PUBLIC_ADDRESS_DIFFERS:
            # A host may well receive at one address and connect from another.
            is_cut = any(each.kind == types.CONDITION_KIND_BLOCKED for each in others)
            message, fix = changed_address(host, what)
            return Advice("address", message, "problem" if is_cut else "ok", fix)
        case types.CONDITION_KIND_NARROW_PATH:
            message = f"the path from {host} to {peer} carries {mtu} bytes"
            fix = "For larger packets, raise the MTU along that path. Automatic MTUs ignore drained hosts."
            return Advice("paths", message, "ok", fix)
        case types.CONDITION_KIND_ESP_IN_UDP:
            message = f"ESP from {host} does not reach {peer}, and is sent in UDP port {ESP_IN_UDP_PORT}"
            fix = nat.fix if nat else f"To save CPU, allow IP protocol 50 from {host} to {peer}."
            return Advice("paths", f"{message}; {nat.reason}" if nat else message, "ok", fix)
        case types.CONDITION_KIND_MTU_TOO_LARGE:
            return _mtu_too_large(condition, host, peer)
        case types.CONDITION_KIND_PLAINTEXT:
            message = f"{peer} sends plaintext of encrypted network {what} to {host}, which drops it"
            fix = f"The sender is probably a removed node that missed the encryption. {STOP_TASKS}"
            return Advice("plaintext", message, "problem", fix)
        case types.CONDITION_KIND_WRONG_SOURCE:
            return _wrong_source(condition, host, peer)
        case types.CONDITION_KIND_CONNTRACK_NEARLY_FULL | types.CONDITION_KIND_CONNTRACK_FULL:
            return _conntrack(condition, host)
    return _of_host(condition, host)


def packet_loss(where: str, suspects: str) -> Advice:
    fix = f"Check the link of {suspects} for errors and congestion (`ip -s link`), or drain the faulty host."
    return Advice("paths", f"packet loss {where}: connections are slow or fail", "problem", fix)


def _of_host(condition: types.NodeCondition, host: str) -> Advice:
    """Describe a condition that involves no peer."""
    what = subject_of(condition)
    match condition.kind:
        case types.CONDITION_KIND_PUBLIC_ADDRESS_UNKNOWN:
            message = f"{host} cannot follow its public address, because its manager does not report one"
            fix = (
                "The managers must be reached through the router, not on its LAN or by a VPN. "
                "Otherwise, restart swarmnet-worker without --follow-public-addr."
            )
            return Advice("address", message, "warning", fix)
        case types.CONDITION_KIND_ROUTE_OVERLAP:
            message = (
                f"network {what} overlaps {host}'s route to {condition.subject}, and hides it from tasks"
            )
            return Advice("subnets", message, "warning", "Create the network again with another --subnet.")
        case types.CONDITION_KIND_MODULE_BLOCKED:
            setting = condition.subject.partition("\n")[2]
            message = f"encrypted networks will stop on {host} at its next boot, without {what}: {setting}"
            fix = f"Lift the block before the reboot, or drain the node. {UPDATE_KERNEL_FIRST}"
            return Advice("modules", message, "warning", fix)
        case types.CONDITION_KIND_CANNOT_RUN_TASKS:
            fix = condition.subject.partition("\n")[2] or f"Run `swarmnet doctor` on {host}."
            return Advice("hosts", f"{host} cannot run tasks: {what}", "problem", fix)
        case types.CONDITION_KIND_UNKILLABLE_TASK:
            message = f"task {what} on {host} cannot be killed; it probably waits for a disk or a mount"
            return Advice("hosts", message, "problem", f"Repair that storage, or reboot {host}.")
        case types.CONDITION_KIND_QUOTA if what == PORT_QUOTA:
            message = f"a published port of {host} has used up its quota of open flows, and drops new clients"
            return Advice(
                "quotas", message, "warning", f"Spread its clients over more hosts, or {_enlarge(host)}"
            )
        case types.CONDITION_KIND_QUOTA:
            fix = "Make the task reuse its connections, or raise the limit: see Quotas in docs/underlay.md."
            return Advice("quotas", f"the {what} quota drops a task's packets on {host}", "warning", fix)
    return Advice("workers", f"{host} reports an unknown condition", "warning", "Upgrade this command.")


def _conntrack(condition: types.NodeCondition, host: str) -> Advice:
    table, user = f"the conntrack table of {host}", f"largest user: {condition.subject}"
    fix = f"Reduce that user's connections, or {_enlarge(host)}"
    if condition.kind == types.CONDITION_KIND_CONNTRACK_FULL:
        return Advice("conntrack", f"{table} has no room for some new connections; {user}", "problem", fix)
    return Advice("conntrack", f"{table} is over {NEARLY_FULL_PERCENT}% full; {user}", "warning", fix)


def _enlarge(host: str) -> str:
    return f"raise the sysctl net.netfilter.nf_conntrack_max on {host}."


def _wrong_source(condition: types.NodeCondition, host: str, peer: str) -> Advice:
    source = condition.subject
    message = (
        f"{host} drops frames of network {condition.network} from the tasks of {peer}, "
        f"because they come from {source}: some connections fail"
    )
    fix = (
        f"Make the router of {peer} send UDP to port {condition.port} only from {condition.peer_address}. "
        f"If {source} is instead a host that the swarm has given up, stop its tasks or switch it off."
    )
    return Advice("paths", message, "problem", fix)


def _mtu_too_large(condition: types.NodeCondition, host: str, peer: str) -> Advice:
    what, mtu = subject_of(condition), condition.mtu
    if condition.subject == "minimum":
        where = f"the path from {host} to {peer}" if peer else f"the underlay of {host}"
        message = f"{where} leaves {mtu} bytes for network {what}, below its minimum MTU"
        return Advice("MTU", message, "warning", "Raise the underlay's MTU.")
    fix = (
        f"Raise the underlay's MTU, or run "
        f"`swarmnet network update --mtu {shlex.quote(str(mtu))} {shlex.quote(what)}`. "
        "With `--mtu 0`, the MTU follows the paths."
    )
    return Advice("MTU", f"the MTU of network {what} does not fit on {host}; {mtu} would", "warning", fix)


def _blocked(
    condition: types.NodeCondition,
    host: str,
    peer: str,
    nat: NatCause | None,
    others: Collection[types.NodeCondition],
) -> Advice:
    what, effect = subject_of(condition), _EFFECTS.get(condition.transport, "encrypted networks are cut")
    message = f"{what} from {peer} does not reach {host}: {effect}"
    of_peer = [each for each in others if each.peer_node_id == condition.peer_node_id]
    if condition.transport in _ENCRYPTED and any(
        e.kind == types.CONDITION_KIND_TUNNEL_FAILED for e in of_peer
    ):
        return Advice("paths", message, "problem", f"First repair the tunnel that {host} cannot set up.")
    moved = (each for each in others if each.kind == types.CONDITION_KIND_PUBLIC_ADDRESS_DIFFERS)
    nat = nat or next((changed_address(host, each.subject) for each in moved), None)
    if nat is not None:
        return Advice("paths", f"{message}; {nat.reason}", "problem", nat.fix)
    fix = f"Allow {what} from {peer} to {host} in the hosts' firewalls and in the provider's."
    blocked = {each.transport for each in of_peer if each.kind == condition.kind}
    if condition.transport in _ENCRYPTED and _ENCRYPTED.issubset(blocked):
        fix += f" Either ESP or UDP port {ESP_IN_UDP_PORT} is enough."
    if types.TRANSPORT_GOSSIP in blocked and len(blocked) > 1:
        fix = f"Check that swarmnet-worker runs on {peer}: a stopped one looks the same. {fix}"
    else:
        fix += " If it is allowed, check whether the sender is overloaded."
    return Advice("paths", message, "problem", fix)
