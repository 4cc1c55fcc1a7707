"""Invariants of a settled swarm's packets."""

import time
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from tests.explore.driver.prober import Probe
from tests.explore.driver.traffic import Connection
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import Verdict
from tests.explore.model.excuses import Harm
from tests.explore.model.history import Round
from tests.explore.model.judge import Judge
from tests.explore.model.names import Lookup, all_lookups
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import OUTSIDE_NAME, Model

_REPLY_S: Final = 0.8
_LATE_REPLY_S: Final = 5.0
_BALANCERS: Final = 60
_TRIES: Final = 20
"""The probes for each backend. A random choice misses one in fewer than one of 10^8 cases."""
_OPEN_REPLY_S: Final = 10.0
_CONNECTIONS: Final = 120
_EMULATED_PROBES: Final = 400
"""The size of the sample in user-mode-linux and qemu, where all probes of a check would take a minute."""


def names_resolve(evidence: Evidence) -> Iterator[str]:
    """Each name has exactly the right addresses. Egress rules with a name need these lookups too."""
    lookups = list(all_lookups(evidence.round.model, evidence.round.after))
    forwarded = [each for each in lookups if each.label == OUTSIDE_NAME]
    return probe_each(evidence, [*dict.fromkeys([*forwarded, *_affordable(evidence, lookups)])])


def new_connections_follow_rules(evidence: Evidence) -> Iterator[str]:
    """Allowed connections reach the right server, and denied ones reach none."""
    return probe_each(
        evidence, _affordable(evidence, list(all_routes(evidence.round.model, evidence.round.after)))
    )


def _affordable(evidence: Evidence, targets: Sequence[Route | Lookup]) -> Sequence[Route | Lookup]:
    setup = evidence.round.model.setup
    return evidence.sample(targets, _EMULATED_PROBES) if setup.emulated or setup.qemu else targets


def send(evidence: Evidence, targets: Sequence[Route | Lookup]) -> list[Probe]:
    def probe(target: Route | Lookup) -> Probe:
        is_due = bool(target.mistake(evidence.round.model, None))
        return Probe(
            target, evidence.swarm.limit_s(_LATE_REPLY_S if is_due else _REPLY_S), expects_reply=is_due
        )

    return evidence.prober.exchange(map(probe, targets))


def probe_each(evidence: Evidence, targets: Sequence[Route | Lookup]) -> Iterator[str]:
    """Probe each target once. Only a wrong result under an excuse that is still open is tried again."""
    model, judge = evidence.round.model, Judge(evidence.round.aftermath())
    while targets:
        wrong = [each for each in send(evidence, targets) if each.target.mistake(model, each.reply)]
        yield from (_describe(model, each) for each in wrong if not _is_excused(judge, each))
        if targets := [each.target for each in wrong if _is_excused(judge, each)]:
            evidence.counts["probes repeated under an excuse"] += len(targets)
            time.sleep(0.3)


def _is_excused(judge: Judge, probe: Probe) -> bool:
    ruling = judge.rule(probe.result())
    return bool(ruling.excuses) and not ruling.mistake


def balancers_use_every_backend(evidence: Evidence) -> Iterator[str]:
    """Each balancer reaches all of its tasks, and loses no datagram to a dead one, which TCP would hide."""
    round_ = evidence.round.aftermath()
    model, judge = round_.model, Judge(round_)
    routes = [e for e in all_routes(model, round_.after) if e.service and e.servers and e.flow is Flow.NEW]
    balancers = {
        (each.via or each.source, each.address, each.service): each
        for each in sorted(evidence.sample(routes, len(routes)), key=lambda each: each.protocol == "udp")
        if each.verdict(model).passes
    }
    chosen = evidence.sample(list(balancers.values()), int(_BALANCERS / model.setup.slowness))
    unseen = {each: {one.id: one for one in each.preferred(model)} for each in chosen}
    for _ in range(_TRIES // 4):
        for probe in send(evidence, [e for e in chosen if unseen[e] for _ in range(4 * len(e.servers) + 2)]):
            route = probe.target
            if route.mistake(model, probe.reply) and not _is_excused(judge, probe):
                yield _describe(model, probe)
            for id_, server in list(unseen[route].items()):
                path = judge.path(route, round_.life(server))
                if id_ in (probe.reply or "") or judge.open(Harm.LOSS | Harm.DEMOTED, path, probe.result()):
                    del unseen[route][id_]
    evidence.counts["balancers judged"] += len(chosen)
    yield from (f"{route}: never reaches {one}" for route, each in unseen.items() for one in each.values())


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
    route, judge = connection.route, Judge(round_)
    path = judge.path(route, round_.life(connection.server))
    failure = connection.failure and connection.failure.result()
    sent, finished = (failure.sent, failure.finished) if failure else (time.monotonic(), inf)
    # A UDP flow moves with its balancer, so it shares the fate of the other backends.
    may_move = route.service and route.protocol == "udp"
    return not (
        len(route.outcomes([each.model for each in round_.steps if each.began <= finished])) > 1
        or any(each.cause.began <= finished for each in round_.excuses_on(Harm.RESET, path))
        or any(each.covers(path, sent, finished) for each in round_.excuses_on(Harm.LOSS, path))
        or (failure and may_move and judge.rule(failure).excuses)
    )


def _reopen(evidence: Evidence) -> None:
    for each in evidence.connections:
        each.sock.close()
    model, placement = evidence.round.model, evidence.round.after
    routes = [e for e in all_routes(model, placement) if e.flow is Flow.NEW and e.verdict(model).passes]
    chosen = evidence.sample([e for e in routes if e.servers], int(_CONNECTIONS / model.setup.slowness))
    flows = [each for each in routes if each.protocol == "udp" and len(each.servers) > 1]
    chosen += evidence.sample(flows, len(chosen) // 6)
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
    evidence.counts["frames that the capture dropped"] += evidence.wire.take_drops()
    crossing = (
        e.route.encrypted and e.route.network and e.route.source.host != e.server.host
        for e in evidence.connections
    )
    if any(crossing) and not evidence.wire.encrypted_packets:
        yield "connections cross hosts on an encrypted network, but the capture has no ESP"
