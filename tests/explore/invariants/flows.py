"""Invariants of policy beyond connections: the recorded flows, and ping (docs/policy.md)."""

import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from itertools import permutations
from typing import Final, NamedTuple

from tests.explore.driver.prober import inside
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import admits, is_internal, may_leave
from tests.explore.model.excuses import Harm
from tests.explore.model.state import ATTACHED, OUTSIDE_ADDRESS, OUTSIDE_NAME, PROTOCOLS, Endpoint, Kind

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.api.v1 import types_pb2 as types

_SAMPLE: Final = 8
_LISTED_S: Final = 40
_UNRULED: Final = "192.0.2.1"
"""An address that no rule covers, for questions to the model."""
_ECHOES: Final = {
    socket.AF_INET: (socket.IPPROTO_ICMP, bytes.fromhex("0800f7ff00000000")),
    socket.AF_INET6: (socket.IPPROTO_ICMPV6, bytes.fromhex("8000000000000000")),
}


class _Knock(NamedTuple):
    """A packet to a port that no other probe uses. Without a network, it goes to the outside."""

    source: Endpoint
    destination: str
    network: str
    address: str
    port: int
    protocol: str

    def send(self) -> None:
        kind = socket.SOCK_STREAM if self.protocol == "tcp" else socket.SOCK_DGRAM
        with inside(self.source.namespace), socket.socket(_family(self.address), kind) as sock:
            sock.settimeout(0)
            with suppress(OSError):
                sock.connect((self.address, self.port))
                sock.send(b"knock")

    def matches(self, flow: flows.Flow) -> bool:
        protocol = types.RuleProtocol.Value(f"RULE_PROTOCOL_{self.protocol.upper()}")
        wanted = self.source.owner, self.destination, self.port, protocol
        return (flow.source, flow.destination, flow.port, flow.protocol) == wanted

    def __str__(self) -> str:
        return f"{self.source} > {self.destination} {self.address} {self.port}/{self.protocol} {self.network}"


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _paths(evidence: Evidence) -> list[tuple[Endpoint, str, str, str]]:
    """Return each client, and the owner, network and address of each neighbour under a policy."""
    return [
        (source, server.owner, network, address)
        for source, server in permutations(evidence.round.after.endpoints, 2)
        for network in source.addresses
        if evidence.round.model.networks[network].policy != "off"
        for address in server.addresses.get(network, ())
    ]


def _may_lose(evidence: Evidence) -> bool:
    return any(Harm.LOSS in e.row.harm and e.until > time.monotonic() for e in evidence.round.excuses)


def _knocks(evidence: Evidence) -> Iterator[tuple[_Knock, str]]:
    """Yield new flows, each with its verdict."""
    model = evidence.round.model
    outward = [
        (each, OUTSIDE_NAME, "", OUTSIDE_ADDRESS)
        for each in evidence.round.after.endpoints
        if each.owner != ATTACHED and model.services[each.owner].egress_policy != "off"
        if not is_internal(model, list(each.addresses))
    ]
    paths = evidence.sample(_paths(evidence), _SAMPLE) + evidence.sample(outward, _SAMPLE)
    for port, path in enumerate(paths, 10000 + 2 * _SAMPLE * len(evidence.rounds)):
        knock, strict = _Knock(*path, port, evidence.rng.choice(PROTOCOLS)), model.copy()
        owner = knock.source.owner
        if knock.network:
            mode, strict.networks[knock.network].policy = model.networks[knock.network].policy, "enforce"
            has_rule = admits(strict, owner, knock.destination, knock.network, port, knock.protocol)
        else:
            mode, strict.services[owner].egress_policy = model.services[owner].egress_policy, "enforce"
            has_rule = may_leave(strict, knock.source, *knock[3:], OUTSIDE_NAME).passes
            by_name = may_leave(strict, knock.source, _UNRULED, port, knock.protocol, OUTSIDE_NAME).passes
            knock = knock._replace(destination=knock.address) if has_rule and not by_name else knock
        yield knock, "ALLOWED" if has_rule else "DENIED" if mode == "enforce" else "WOULD_DENY"


def _verdicts(evidence: Evidence, knocks: list[_Knock]) -> Iterator[tuple[_Knock, set[str]]]:
    api, listings = evidence.swarm.api, {}
    for each in knocks:
        if (ref := each.network or each.source.owner) not in listings:
            call = api.ListFlows if each.network else api.ListServiceFlows
            listings[ref] = call(control.GetRequest(ref=ref)).flows
        found = filter(each.matches, listings[ref])
        yield each, {flows.Verdict.Name(e.verdict).removeprefix("VERDICT_") for e in found if e.packets}


def flows_are_kept(evidence: Evidence) -> Iterator[str]:
    """The last check's flows on networks outlast tasks, moves, drains and restarts of workers."""
    round_, changes = evidence.round, evidence.round.model.changes
    if changes.evicted or changes.restores or any(e.kind in (Kind.OFF, Kind.FLUSHED) for e in round_.faults):
        return
    # A killed worker has only what it saved up to 30 s ago, and what the kernel's present table has.
    kills = [each for each in round_.steps if "kill" in each.line.split()]
    if kills and (changes.edited or any(e.networks != round_.model.networks for e in round_.models)):
        return
    kept = [
        each
        for each in evidence.knocks
        if all(each.network in e.networks and e.networks[each.network].policy != "off" for e in round_.models)
    ]
    evidence.counts["old flows judged"] += len(kept)
    yield from evidence.lasting(
        lambda: [f"{each}: no longer listed" for each, found in _verdicts(evidence, kept) if not found], 10
    )


def flows_are_recorded(evidence: Evidence) -> Iterator[str]:
    """Each new flow under `learn` or `enforce` is listed with its ends, port and verdict."""
    model = evidence.round.model  # a soak would count the ever new flows as a leak
    wanted = {} if model.setup.soak or _may_lose(evidence) else dict(_knocks(evidence))
    evidence.knocks = list(wanted)
    evidence.counts["flows judged"] += len(wanted)
    for each in wanted:
        each.send()

    def wrong() -> list[str]:
        listed = _verdicts(evidence, list(wanted))
        return [f"{e}: listed as {sorted(got)}, not {wanted[e]}" for e, got in listed if got != {wanted[e]}]

    yield from evidence.lasting(wrong, _LISTED_S)


def pings_follow_rules(evidence: Evidence) -> Iterator[str]:
    """Under a policy, exactly the echo requests that it allows are answered."""
    model, pings, answered = evidence.round.model, {}, set()
    paths = [] if _may_lose(evidence) else evidence.sample(_paths(evidence), 3 * _SAMPLE)
    with ExitStack() as stack:
        for source, owner, network, address in paths:
            protocol, request = _ECHOES[_family(address)]
            with inside(source.namespace):
                sock = stack.enter_context(socket.socket(_family(address), socket.SOCK_RAW, protocol))
            sock.connect((address, 0))
            sock.send(request)
            is_allowed = admits(model, source.owner, owner, network, 0, "icmp")
            pings[sock.fileno()] = sock, f"{source} > {owner} {address}", is_allowed, address
        poller, began = select.poll(), time.monotonic()
        for each in pings:
            poller.register(each, select.POLLIN)
        allowed, limit_s = {e for e in pings if pings[e][2]}, evidence.round.pace.limit_s(5)
        while (ready := poller.poll(100)) or (allowed - answered and time.monotonic() < began + limit_s):
            answered.update(each for each, _ in ready if _reads_reply(pings[each][0], pings[each][3]))
    evidence.counts["pings judged"] += len(pings)
    for each in allowed ^ answered:
        yield f"{pings[each][1]}: a ping is {'not answered' if each in allowed else 'denied, but answered'}"


def _reads_reply(sock: socket.socket, address: str) -> bool:
    with suppress(OSError):
        packet, sender = sock.recvfrom(100, socket.MSG_DONTWAIT)
        # Until it is connected, a raw socket also receives the replies to its task's other pings.
        if ip_address(sender[0]) == ip_address(address):
            return packet[0] == 129 if sock.family == socket.AF_INET6 else packet[20] == 0
    return False
