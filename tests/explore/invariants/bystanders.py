"""Invariants of everything that a round's actions and faults do not concern, while they happen."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Iterator
from typing import Final

from tests.explore.driver.prober import Probe
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import Verdict
from tests.explore.model.history import Round
from tests.explore.model.names import Answer, Lookup
from tests.explore.model.routes import Route
from tests.explore.model.state import DOCKER_CONTAINERS, OUTSIDE_NAME

_NEWS_S: Final = 4.0
"""The time in which a sound node learns that an endpoint has ended. The manual says usually one second."""


def bystanders_keep_running(evidence: Evidence) -> Iterator[str]:
    for task in evidence.round.lost_without_cause():
        yield f"{task} ({task.id}) was replaced"


def bystanders_keep_connecting(evidence: Evidence) -> Iterator[str]:
    """No allowed connection or datagram is lost, and no denied one passes."""
    for probe in evidence.traffic.finish():
        route, round_ = probe.target, evidence.round
        if isinstance(route, Route) and _is_wrong(round_, route, bool(probe.reply)):
            yield f"{_when(probe)} {route}: {probe.reply or probe.error}"


def _is_wrong(round_: Round, route: Route, was_answered: bool) -> bool:
    verdicts = route.outcomes(round_.models)
    if len(verdicts) > 1 or not round_.survived(route.source, *route.servers):
        return False
    if was_answered:
        return verdicts == {Verdict.DENIED}
    if round_.loses_gateway(route.source, route.network) or round_.suspends(route.source, *route.servers):
        return False
    if round_.withholds_key(route.hosts(), route.overlay):
        return False
    return route.service not in round_.churned and not round_.breaks_path(route.hosts())


def bystanders_keep_resolving(evidence: Evidence) -> Iterator[str]:
    """A name keeps its addresses. During a fault it may lack those of a silent worker, but not all."""
    round_ = evidence.round
    for probe in evidence.traffic.finish():
        lookup, model = probe.target, round_.models[0]
        if not isinstance(lookup, Lookup):
            continue
        if not _is_steady(round_, lookup) or round_.suspends(lookup.source):
            continue
        if probe.error == os.strerror(errno.ECONNREFUSED) and round_.keeps_dns_sockets(lookup.source.host):
            yield f"{_when(probe)} {lookup}: refused, although the sockets were kept"
        elif not _is_excused(round_, lookup, probe.reply):
            yield f"{_when(probe)} {lookup}: {lookup.mistake(model, probe.reply)}"


def _is_steady(round_: Round, lookup: Lookup) -> bool:
    first = round_.models[0]
    if not round_.survived(lookup.source) or not round_.churned.isdisjoint(lookup.owners(first)):
        return False
    if lookup.label == OUTSIDE_NAME and lookup.source.owner in round_.model.changes.replaced:
        return False
    asks_engine = lookup.source.name in DOCKER_CONTAINERS and (
        lookup.label == OUTSIDE_NAME or not all(lookup.answers)
    )
    if asks_engine and round_.model.changes.engine_was_down:
        return False
    return all(lookup.basis(each) == lookup.basis(first) for each in round_.models)


def _is_excused(round_: Round, lookup: Lookup, reply: Answer | None) -> bool:
    if reply is None or lookup.label == OUTSIDE_NAME:
        return lookup.source.host in round_.disturbed and not reply
    holders = [each for owner in lookup.owners(round_.models[0]) for each in round_.before.of(owner)]
    hosts = {lookup.source.host, *(each.host for each in holders)}
    if hosts & round_.model.changes.evicted or round_.suspends(*holders):
        return True
    is_hidden = bool(hosts & round_.cut_off)
    return bool(hosts & round_.disturbed) and (
        is_hidden or (bool(reply) and any(reply <= e for e in lookup.answers))
    )


def ended_endpoints_stay_gone(evidence: Evidence) -> Iterator[str]:
    """No answer has an address that has been free for a while, unless a fault delays that news."""
    round_, news_s = evidence.round, evidence.swarm.limit_s(_NEWS_S)
    for probe in evidence.traffic.finish():
        is_live = isinstance(probe.target, Lookup) and round_.survived(probe.target.source)
        for address in probe.reply or () if is_live else ():
            vacancy = evidence.observer.vacancy(address, probe.sent_at - news_s, probe.finished_at)
            is_news = vacancy and vacancy.since > round_.steps[0].performed and vacancy.last_host
            is_late = is_news and round_.disturbed & {probe.target.source.host, vacancy.last_host}
            if vacancy and vacancy.last_host and not is_late:
                ended = f"ended on {vacancy.last_host} {probe.sent_at - vacancy.since:.0f} s before"
                yield f"{_when(probe)} {probe.target}: {address} {ended}"


def _when(probe: Probe) -> str:
    return time.strftime("%T", time.gmtime(probe.sent_at - time.monotonic() + time.time()))
