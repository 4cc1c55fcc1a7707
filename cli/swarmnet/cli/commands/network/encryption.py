"""`swarmnet encryption`: status and verify. Shows the kernels' IPsec state, never keys."""

import sys
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from swarmnet.api.v1 import control_pb2, encryption_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.encrypting import warn_of_plaintext
from swarmnet.cli.commands.network.key import list_keys
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output import error_codes
from swarmnet.cli.output.durations import ago
from swarmnet.cli.output.key_warnings import describe_down
from swarmnet.cli.output.printing import Listing, Row, echo, print_code, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.faults.stray_plaintext import STOP_TASKS

_DROPPED_PLAINTEXT: Final = ("XfrmInNoPols", "XfrmInTmplMismatch", "XfrmOutPolBlock")
"""XFRM counters of dropped plaintext packets (Documentation/networking/xfrm_proc.rst)."""
_NONE: Final = "-"
_NO_REPLY: Final = "no reply"
_MAX_TERMINAL_ROWS: Final = 10_000
"""With more tunnels than this, a terminal gets a summary per node."""

TUNNELS: Final = Listing(
    {
        "Network": "NETWORK",
        "Node": "NODE",
        "Peer": "PEER",
        "Epoch": "EPOCH",
        "Sending": "SENDING",
        "Role": "ROLE",
        "SPI": "SPI OUT/IN",
        "Sent": "SENT",
        "Received": "RECEIVED",
        "SentBytes": "SENT BYTES",
        "ReceivedBytes": "RECEIVED BYTES",
        "Age": "AGE",
        "Replayed": "REPLAYED",
        "NotAuthentic": "NOT AUTHENTIC",
    },
    shown=(
        "Network",
        "Node",
        "Peer",
        "Epoch",
        "Role",
        "SPI",
        "Sent",
        "Received",
        "SentBytes",
        "ReceivedBytes",
        "Age",
        "Replayed",
        "NotAuthentic",
    ),
)
NODES: Final = Listing(
    {
        "Node": "NODE",
        "ID": "ID",
        "Networks": "NETWORKS",
        "Guarded": "GUARDED",
        "Firewall": "FIREWALL",
        "Tunnels": "TUNNELS",
        "DroppedPlaintext": "DROPPED PLAINTEXT",
        "Replayed": "REPLAYED",
        "NotAuthentic": "NOT AUTHENTIC",
        "Error": "ERROR",
    },
    shown=(
        "Node",
        "Networks",
        "Guarded",
        "Firewall",
        "Tunnels",
        "DroppedPlaintext",
        "Replayed",
        "NotAuthentic",
        "Error",
    ),
)
PAIRS: Final = Listing(
    {
        "From": "FROM",
        "To": "TO",
        "Probes": "PROBES",
        "Encrypted": "ENCRYPTED",
        "SeenOut": "ESP LEFT",
        "SeenIn": "ESP ARRIVED",
        "Decrypted": "DECRYPTED",
        "Plaintext": "IN CLEAR",
        "Verdict": "VERDICT",
    },
    shown=("From", "To", "Probes", "Encrypted", "SeenOut", "SeenIn", "Decrypted", "Plaintext", "Verdict"),
    quiet="Verdict",
)


@click.group(cls=CommandGroup)
def encryption() -> None:
    """Inspect and verify encryption on the wire."""


@encryption.command()
@click.argument("networks", nargs=-1, metavar="[NETWORK...]", shell_complete=names.networks)
@click.option("--per-node", is_flag=True, help="Show one line per node instead of per tunnel.")
@table_format_option
@click.pass_obj
def status(session: Session, networks: tuple[str, ...], per_node: bool, format_: str) -> None:
    """Show the IPsec tunnels of encrypted networks, as read from each node's kernel.

    * marks the epoch used for sending. The last line counts the plaintext packets that each node has dropped.
    On a terminal, more than 10,000 tunnels are summarized per node.

    \b
    Example:
      swarmnet encryption status my-multi-host-network
      swarmnet encryption status --per-node
    """
    interactive = sys.stdout.isatty() and not (per_node or format_)
    request = control_pb2.GetEncryptionRequest(networks=networks, summed=per_node or interactive)
    answer = session.manager.GetEncryption(request)
    count = sum(network.sums.tunnels for node in answer.nodes for network in node.networks)
    if interactive and count > _MAX_TERMINAL_ROWS:
        per_node = True
        hint = "specify networks to see their tunnels, or use --format table to see all."
        echo(f"There are {count} tunnels: {hint}", err=True)
    elif interactive:
        request.summed = False
        answer = session.manager.GetEncryption(request)
    listing = NODES if per_node else TUNNELS
    rows = [_node_row(each) for each in answer.nodes] if per_node else list(_tunnel_rows(answer))
    listing.print(rows, format_=format_)
    if not per_node:
        if not format_:
            dropped = (
                f"{each.hostname} {dropped_plaintext(each)}" for each in answer.nodes if not each.error
            )
            echo(f"Plaintext dropped: {', '.join(dropped) or _NONE}")
        _report_unresponsive((each.hostname, each.error) for each in answer.nodes if each.error)
    warn_of_plaintext(session.manager, {each.name for node in answer.nodes for each in node.networks})
    _warn_of_down(session.manager, networks, "Warning")


@encryption.command()
@click.argument("network", shell_complete=names.networks)
@table_format_option
@click.pass_obj
def verify(session: Session, network: str, format_: str) -> None:
    """Verify that traffic between all nodes of a network is encrypted in both directions.

    The nodes send probes to each other, count them in their SAs, and capture them on the underlay. The exit
    status is 1 unless all pairs pass. Nodes that are down are named, but not verified.

    In store mode, it verifies this host's tunnels only. It pings a container on each other host, and counts
    the packets here.

    \b
    Example:
      swarmnet encryption verify my-multi-host-network
    """
    request = control_pb2.VerifyEncryptionRequest(network=network)
    try:
        answer = session.manager.VerifyEncryption(request)
    except FailedPrecondition:  # one remaining node cannot be verified, but may receive plaintext
        warn_of_plaintext(session.manager, [network])
        _warn_of_down(session.manager, [network], "Not verified")
        raise
    rows = sorted(_pair_rows(answer), key=lambda row: (row["From"], row["To"]))
    PAIRS.print(rows, format_=format_)
    unresponsive = [(each.hostname, each.error) for each in answer.nodes if each.error]
    _report_unresponsive(unresponsive)
    _warn_of_down(session.manager, [network], "Not verified")
    for node in answer.nodes:
        for reason in sorted(node.untested.values()):
            echo(f"Not verified: {reason}", err=True)
        if any(map(_decrypted_before_capture, node.peers)):
            echo(
                f"{node.hostname} decrypts before the capture (ESP offload); using its SA counters instead.",
                err=True,
            )
    if any(row["Verdict"] == "not received" for row in rows):
        hint = f"Allow IP protocol 50 or UDP port {ESP_IN_UDP_PORT} between the hosts; see `swarmnet status`."
        echo(f"Some probes did not arrive. {hint}", err=True)
    if any(row["Verdict"] == _NO_REPLY for row in rows):
        hint = "Run `swarmnet status` on both hosts, and check that the containers answer pings."
        echo(f"Some pings got no reply. {hint}", err=True)
    if senders := sorted({address for node in answer.nodes for address in node.plaintext_senders}):
        echo(f"Plaintext arrives from {', '.join(senders)}, probably a removed node. {STOP_TASKS}", err=True)
    if unresponsive or not rows or any(row["Verdict"] != "encrypted" for row in rows):
        if (unresponsive or rows) and all(row["Plaintext"] == "0" for row in rows):
            print_code(error_codes.PROBES_MISSED)
        raise SystemExit(1)


def _warn_of_down(manager: Manager, refs: Sequence[str], label: str) -> None:
    """Name the down nodes of the networks with these names or ID prefixes, or of all networks."""
    try:
        views = list_keys(manager)
    except SwarmnetError as error:  # the command's own result stands
        echo(
            f"Warning: cannot list the nodes that are down: {error.message}. Run `swarmnet key ls`.", err=True
        )
        return
    prefixes = tuple(set(refs) - {each.name for each in views.values()})
    chosen = (
        each for id_, each in views.items() if not refs or each.name in refs or id_.startswith(prefixes)
    )
    for line in describe_down(chosen):
        echo(f"{label}: {line}", err=True)


def _report_unresponsive(nodes: Iterator[tuple[str, str]] | list[tuple[str, str]]) -> None:
    for hostname, error in nodes:
        echo(f"{hostname} did not respond: {error}", err=True)


def _tunnel_rows(answer: control_pb2.GetEncryptionResponse) -> Iterator[Row]:
    for node in answer.nodes:
        for network in node.networks:
            for tunnel in network.tunnels:
                yield _tunnel_row(node.hostname, network, tunnel)


def _tunnel_row(
    hostname: str, network: encryption_pb2.NetworkEncryption, tunnel: encryption_pb2.Tunnel
) -> Row:
    out, back = tunnel.outbound, tunnel.inbound
    sending = tunnel.epoch == network.sending
    return {
        "Network": network.name or network.network_id,
        "Node": hostname,
        "Peer": tunnel.peer_hostname,
        "Epoch": f"{tunnel.epoch} *" if sending else str(tunnel.epoch),
        "Sending": str(sending).lower(),
        "Role": types.EpochRole.Name(tunnel.role).removeprefix("EPOCH_ROLE_").lower(),
        "SPI": f"{_spi(tunnel, 'outbound')}/{_spi(tunnel, 'inbound')}",
        "Sent": str(out.packets),
        "Received": str(back.packets),
        "SentBytes": str(out.bytes),
        "ReceivedBytes": str(back.bytes),
        "Age": ago(out.added_at) if tunnel.HasField("outbound") else _NONE,
        "Replayed": str(back.replayed + back.outside_window),
        "NotAuthentic": str(back.not_authentic),
    }


def _spi(tunnel: encryption_pb2.Tunnel, end: Any) -> str:
    return f"{getattr(tunnel, end).spi:#010x}" if tunnel.HasField(end) else _NONE


def _node_row(node: encryption_pb2.NodeEncryption) -> Row:
    sums = [each.sums for each in node.networks]
    return {
        "Node": node.hostname,
        "ID": node.node_id,
        "Networks": str(len(node.networks)),
        "Guarded": _yes(all(each.guarded for each in node.networks) and not node.error),
        "Firewall": node.firewall or _NONE,
        "Tunnels": str(sum(each.tunnels for each in sums)),
        "DroppedPlaintext": str(dropped_plaintext(node)),
        "Replayed": str(sum(each.replayed for each in sums)),
        "NotAuthentic": str(sum(each.not_authentic for each in sums)),
        "Error": node.error,
    }


def dropped_plaintext(node: encryption_pb2.NodeEncryption) -> int:
    """Return the number of plaintext packets that XFRM has dropped on the node since boot."""
    return sum(node.counters.get(name, 0) for name in _DROPPED_PLAINTEXT)


def _pair_rows(answer: control_pb2.VerifyEncryptionResponse) -> Iterator[Row]:
    """Yield a row for each direction between two nodes, combining the sender's and receiver's counts."""
    ends = {(node.node_id, peer.peer_node_id): peer for node in answer.nodes for peer in node.peers}
    names = {node.node_id: node.hostname for node in answer.nodes}
    for (source, destination), sent in ends.items():
        if sent.HasField("answered"):
            yield from _one_sided_rows(names[source], sent)
        else:
            yield _pair_row(names[source], sent.peer_hostname, sent, ends.get((destination, source)))
    for node in answer.nodes:
        for address, packets in node.plaintext_senders.items():
            arrived = encryption_pb2.PeerProbes(plaintext_in=packets)
            yield _pair_row(address, node.hostname, encryption_pb2.PeerProbes(), arrived)


def _one_sided_rows(host: str, counts: encryption_pb2.PeerProbes) -> Iterator[Row]:
    """Yield both directions from one host's counts. A reply to its pings stands in for the peer's counts."""
    nothing, peer = encryption_pb2.PeerProbes(), counts.peer_hostname
    unknown_arrival = dict.fromkeys(("SeenIn", "Decrypted"), _NONE)
    yield {**_pair_row(host, peer, counts, None), **unknown_arrival, "Verdict": _outbound_verdict(counts)}
    unknown_departure = dict.fromkeys(("Probes", "Encrypted", "SeenOut"), _NONE)
    yield {**_pair_row(peer, host, nothing, counts), **unknown_departure, "Verdict": _inbound_verdict(counts)}


def _outbound_verdict(counts: encryption_pb2.PeerProbes) -> str:
    if (failure := verdict(counts, None)) != "unknown":
        return failure
    if not counts.answered:
        return _NO_REPLY
    return "encrypted" if counts.seen_out >= counts.sent else "not seen"


def _inbound_verdict(counts: encryption_pb2.PeerProbes) -> str:
    one_reply = encryption_pb2.PeerProbes(sent=1, encrypted=1, seen_out=1)
    result = verdict(one_reply, counts)
    return result if counts.answered or result == "IN CLEAR" else _NO_REPLY


def _pair_row(
    source: str,
    destination: str,
    sent: encryption_pb2.PeerProbes,
    received: encryption_pb2.PeerProbes | None,
) -> Row:
    got = received if received is not None else encryption_pb2.PeerProbes()
    return {
        "From": source,
        "To": destination,
        "Probes": str(sent.sent),
        "Encrypted": str(sent.encrypted),
        "SeenOut": str(sent.seen_out),
        "SeenIn": str(got.seen_in),
        "Decrypted": str(got.decrypted),
        "Plaintext": str(_plaintext(sent, got)),
        "Verdict": verdict(sent, received),
    }


def _decrypted_before_capture(received: encryption_pb2.PeerProbes) -> int:
    """Return how many packets that the capture saw as plaintext had arrived as ESP.

    With esp4_offload or esp6_offload, GRO decrypts before packet taps. The capture then misses most of the
    ESP that the SAs count. It also misses a few without offload, because the SAs are counted for longer.
    """
    unseen = received.decrypted - received.seen_in
    return min(unseen, received.plaintext_in) if unseen > received.seen_in else 0


def _plaintext(sent: encryption_pb2.PeerProbes, received: encryption_pb2.PeerProbes) -> int:
    return sent.plaintext_out + received.plaintext_in - _decrypted_before_capture(received)


def verdict(sent: encryption_pb2.PeerProbes, received: encryption_pb2.PeerProbes | None) -> str:
    """Return "encrypted" if the probes in one direction were all encrypted, or else the worst failure."""
    if sent.plaintext_out or (received is not None and _plaintext(sent, received)):
        return "IN CLEAR"
    if sent.encrypted < sent.sent:
        return "not sent"
    if received is None:
        return "unknown"
    if received.decrypted < sent.sent:
        return "not received"
    arrived = received.seen_in + _decrypted_before_capture(received)
    return "encrypted" if min(sent.seen_out, arrived) >= sent.sent else "not seen"


def _yes(truth: bool) -> str:
    return "yes" if truth else "no"
