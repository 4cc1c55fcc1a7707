"""Invariants of a settled swarm's packets."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Final

from tests.explore.driver.prober import Probe
from tests.explore.driver.traffic import Connection
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import Verdict
from tests.explore.model.history import Round
from tests.explore.model.names import Lookup, all_lookups
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import OUTSIDE_NAME, Kind, Model

_REPLY_S: Final = 0.8
_OPEN_REPLY_S: Final = 10.0
_CONNECTIONS: Final = 120
_EMULATED_PROBES: Final = 400
"""The size of the sample in user-mode-linux and qemu, where all probes of a check would take a minute."""


def _patience_s(round_: Round) -> float:
    """Return how long packets may disagree with a green `status`. A repair comes within 30 seconds."""
    return 40 if round_.hosts_with(Kind.FLUSHED) else 10


def names_resolve(evidence: Evidence) -> Iterator[str]:
    """Each name has exactly the right addresses. Egress rules with a name need these lookups too."""
    lookups = list(all_lookups(evidence.round.model, evidence.round.after))
    forwarded = [each for each in lookups if each.label == OUTSIDE_NAME]
    return _probe(evidence, [*dict.fromkeys([*forwarded, *_affordable(evidence, lookups)])])


def new_connections_follow_rules(evidence: Evidence) -> Iterator[str]:
    """Allowed connections reach the right server, and denied ones reach none."""
    return _probe(
        evidence, _affordable(evidence, list(all_routes(evidence.round.model, evidence.round.after)))
    )


def _affordable(evidence: Evidence, targets: Sequence[Route | Lookup]) -> Sequence[Route | Lookup]:
    setup = evidence.round.model.setup
    return evidence.sample(targets, _EMULATED_PROBES) if setup.emulated or setup.qemu else targets


def _probe(evidence: Evidence, targets: Sequence[Route | Lookup]) -> Iterator[str]:
    """Probe each target, and those with a wrong result again, until they are right or the time is over."""
    model, began = evidence.round.model, time.monotonic()

    def wrong_results() -> list[Probe]:
        nonlocal targets
        timeout_s = evidence.swarm.limit_s(_REPLY_S)
        probes = evidence.prober.exchange(Probe(each, timeout_s) for each in targets)
        wrong = [each for each in probes if each.target.mistake(model, each.reply)]
        targets = [each.target for each in wrong]
        if wrong and (late_s := time.monotonic() - began) > 3 * timeout_s:
            print(f"    still wrong after {late_s:.0f} s: {len(wrong)}, such as {_describe(model, wrong[0])}")
        return wrong

    for probe in evidence.lasting(wrong_results, _patience_s(evidence.round)):
        yield _describe(model, probe)


def _describe(model: Model, probe: Probe) -> str:
    error = f" ({probe.error})" if probe.reply is None else ""
    return f"{probe.target}: {probe.target.mistake(model, probe.reply)}{error}"


def open_connections_follow_rules(evidence: Evidence) -> Iterator[str]:
    """An open TCP or UDP flow lasts while it is allowed and its ends run, and stops when it is denied."""
    round_ = evidence.round
    evidence.traffic.finish()
    alive = [each for each in evidence.connections if round_.survived(each.route.source, each.server)]
    lasting = [each for each in alive if _must_last(round_, each)]
    denied = [each for each in alive if each.route.verdict(round_.model) is Verdict.DENIED and not each.error]
    probes = {each: each.probe(evidence.swarm.limit_s(_OPEN_REPLY_S)) for each in lasting if not each.error}
    probes |= {each: each.probe(evidence.swarm.limit_s(_REPLY_S)) for each in denied}
    evidence.prober.exchange(probes.values())
    evidence.counts["open connections"] += len(lasting) + len(denied)
    for each in lasting:
        if each.error or not probes[each].reply:
            when = f"{each.error} during the round" if each.error else probes[each].error
            yield f"{each.route}, open to {each.server}: {when}"
    for each in denied:
        if probes[each].reply:
            yield f"{each.route}, open to {each.server}: denied, but still works"
    _reopen(evidence)


def _must_last(round_: Round, connection: Connection) -> bool:
    route = connection.route
    hosts = {route.source.host, route.via, connection.server.host} - {""}
    is_hit = round_.breaks_path(hosts) if connection.is_busy else round_.loses_state(hosts)
    is_hit |= connection.is_busy and round_.loses_gateway(route.source, route.network)
    is_hit |= round_.suspends(route.source, connection.server)
    is_hit |= connection.is_busy and round_.withholds_key(hosts, route.overlay)
    return len(route.outcomes(round_.models)) == 1 and not is_hit


def _reopen(evidence: Evidence) -> None:
    for each in evidence.connections:
        each.sock.close()
    model, placement = evidence.round.model, evidence.round.after
    routes = [e for e in all_routes(model, placement) if e.flow is Flow.NEW and e.verdict(model).passes]
    chosen = evidence.sample([e for e in routes if e.servers], int(_CONNECTIONS / model.setup.slowness))
    evidence.connections = []
    for probe in evidence.prober.exchange(
        Probe(e, evidence.swarm.limit_s(_REPLY_S), keep_open=True) for e in chosen
    ):
        if server := next(
            (e for e in probe.target.servers if (probe.reply or "").startswith(f"{e.id} ")), None
        ):
            evidence.connections.append(
                Connection(probe.target, server, probe.sock, evidence.rng.random() < 0.5)
            )
        else:
            probe.close()


def wire_is_encrypted(evidence: Evidence) -> Iterator[str]:
    """The underlay carries no plaintext of an encrypted network, and no IV twice."""
    problems, evidence.wire.problems = evidence.wire.problems, []
    yield from problems
    crossing = (
        e.route.encrypted and e.route.network and e.route.source.host != e.server.host
        for e in evidence.connections
    )
    if any(crossing) and not evidence.wire.encrypted_packets:
        yield "connections cross hosts on an encrypted network, but the capture has no ESP"
