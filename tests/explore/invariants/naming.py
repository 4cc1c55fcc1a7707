"""Invariants of the rarer forms of names and queries in a settled swarm. Each check tries a sample."""

import socket
from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from itertools import product
from typing import Final, TypeVar

from tests.explore.driver import conntrack
from tests.explore.driver.prober import Probe, inside
from tests.explore.invariants.evidence import Evidence
from tests.explore.invariants.packets import probe_each, send
from tests.explore.model import names
from tests.explore.model.excuses import NEWS_S, Harm
from tests.explore.model.names import EMPTY, Lookup
from tests.explore.model.state import ATTACHED, OUTSIDE_NAME

T = TypeVar("T")
_UNUSED_PORT: Final = 9053
"""No other probe has this source port, so a task that began on the previous release has no entry for it."""


def _some(evidence: Evidence, items: Sequence[T], limit: int) -> list[T]:
    return evidence.sample(items, int(limit / evidence.round.model.setup.slowness))


def _is_calm(evidence: Evidence) -> bool:
    harm = Harm.HIDDEN | Harm.LAG | Harm.DNS_WAITS | Harm.DNS_FAILS
    return not any(each.row.harm & harm for each in evidence.round.aftermath().excuses)


def _wrong(evidence: Evidence, lookups: Sequence[Lookup]) -> list[str]:
    found = ((e.target, e.target.mistake(evidence.round.model, e.reply)) for e in send(evidence, lookups))
    return [f"{lookup}: {mistake}" for lookup, mistake in found if mistake]


def every_form_resolves(evidence: Evidence) -> Iterator[str]:
    """Hostnames and IDs resolve, only on shared networks. Letter case, EDNS and TCP change no answer."""
    model, placement, rng = evidence.round.model, evidence.round.after, evidence.rng

    def vary(lookup: Lookup) -> Lookup:
        is_local = all(lookup.answers) and lookup.label != OUTSIDE_NAME  # the outside server lacks TCP
        return replace(
            lookup,
            spelling="".join(rng.choice([e, e.upper()]) for e in lookup.name)
            if rng.random() < 0.5
            else lookup.name,
            protocol=rng.choice(["udp", "tcp"]) if is_local else "udp",
            edns=rng.random() < 0.5,
        )

    usual = [each for each in names.all_lookups(model, placement) if all(each.answers)]
    rare = list(names.rare_lookups(model, placement))
    known = _some(evidence, usual, 60) + _some(evidence, [e for e in rare if all(e.answers)], 100)
    lookups = [*map(vary, known + _some(evidence, [e for e in rare if not all(e.answers)], 60))]
    evidence.counts["rare lookups"] += len(lookups)
    yield from probe_each(evidence, lookups)
    if _is_calm(evidence):  # a client that gets NXDOMAIN for one type gives up on the name
        local = _some(evidence, [each for each in known if each.label != OUTSIDE_NAME], 20)
        kinds = ["MX"] + ["AAAA"] * (not any(each.has_ipv6 for each in model.networks.values()))
        yield from _wrong(
            evidence,
            [replace(e, kind=rng.choice(kinds), answers=(EMPTY,), codes=("NOERROR",)) for e in local],
        )


def lookups_leave_no_entries(evidence: Evidence) -> Iterator[str]:
    """A task's UDP lookup leaves no conntrack entry in its sandbox, if that uses nftables."""
    model, placement = evidence.round.model, evidence.round.after
    if model.setup.emulated or not _is_calm(evidence):
        return
    for task in _some(evidence, [each for each in placement.endpoints if each.owner != ATTACHED], 8):
        lookup = Lookup(task, evidence.rng.choice([task.owner, OUTSIDE_NAME]), "", False, ())
        with inside(task.namespace):
            sock = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        sock.bind(("", _UNUSED_PORT))
        sock.connect((lookup.address, lookup.port))
        ends = sock.getsockname(), sock.getpeername()
        (probe,) = evidence.prober.exchange([Probe(lookup, evidence.swarm.limit_s(5), sock)])
        evidence.counts["lookups without an entry"] += probe.reply is not None
        if conntrack.has_udp_flow(task.namespace, *ends):
            yield f"{lookup}: has left a conntrack entry"


def ended_tasks_have_no_names(evidence: Evidence) -> Iterator[str]:
    round_ = evidence.round
    lookups = _some(evidence, list(names.lookups_of_ended(round_.ended, round_.after)), 100)
    if _is_calm(evidence):
        evidence.counts["lookups of ended tasks"] += len(lookups)
        yield from evidence.lasting(lambda: _wrong(evidence, lookups), NEWS_S)


def reverse_lookups_lead_back(evidence: Evidence) -> Iterator[str]:
    """A reverse lookup of a task gives a name that leads to that task alone."""
    if not _is_calm(evidence):
        return
    pairs = [
        (source, address)
        for source, task in product(evidence.round.after.endpoints, repeat=2)
        for network in source.addresses
        for address in task.addresses.get(network, ())
        if task.owner != ATTACHED
    ]
    addresses = {
        Lookup(source, ip_address(address).reverse_pointer, "", False, (), kind="PTR"): address
        for source, address in _some(evidence, pairs, 40)
    }
    forward = []
    for probe in send(evidence, list(addresses)):
        source, address = probe.target.source, addresses[probe.target]
        if not probe.reply:
            yield f"{probe.target}: {probe.error if probe.reply is None else probe.reply.code}"
        forward += (Lookup(source, e, "", ":" in address, (frozenset([address]),)) for e in probe.reply or ())
    evidence.counts["reverse lookups"] += len(forward)
    yield from _wrong(evidence, forward)
