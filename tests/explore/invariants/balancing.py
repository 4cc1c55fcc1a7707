"""Invariants of the choice among a service's tasks (docs/network-reference.md, "Load balancing")."""

from collections import Counter
from collections.abc import Iterator
from math import sqrt
from typing import Final

from tests.explore.invariants.bystanders import _clock
from tests.explore.invariants.evidence import Evidence
from tests.explore.invariants.packets import send
from tests.explore.model.excuses import Harm
from tests.explore.model.history import Round
from tests.explore.model.judge import Judge
from tests.explore.model.routes import Route, all_routes
from tests.explore.model.state import Endpoint
from tests.explore.model.transitions import Choices

_BATCH: Final = 150
_BATCHES: Final = 8
_DEVIATIONS: Final = 6
"""A fair choice is further from the mean in fewer than one of 10^8 cases."""


def only_serving_tasks_are_chosen(evidence: Evidence) -> Iterator[str]:
    """Balancers and names omit starting and stopping tasks, and balancers keep to their locality."""
    times = evidence.phases.times.copy()
    for run in (each for each in evidence.swarm.journal.runs() if each.earlier and each.task in times):
        times[run.task] = times[run.task]._replace(restarted=run.started)
    choices = Choices(evidence.round, times)
    for probe in evidence.rulings():
        period = f"{_clock(probe.sent_at)} to {_clock(probe.finished_at)}"
        yield from (f"{period} {probe.target}: {each}" for each in choices.mistakes(probe.result()))


def _is_undisturbed(round_: Round, route: Route, *servers: Endpoint) -> bool:
    paths = (Judge(round_).path(route, round_.life(each)) for each in servers)
    return not any(round_.excuses_on(Harm.LOSS | Harm.HIDDEN | Harm.DEMOTED, each) for each in paths)


def balancers_are_even(evidence: Evidence) -> Iterator[str]:
    """A balancer gives its tasks equal shares. One whose tasks have just changed is tried first."""
    round_, model = evidence.round.aftermath(), evidence.round.model
    if model.setup.emulated or model.setup.qemu:  # so many connections take too long there
        return
    routes = [
        e
        for e in all_routes(model, round_.after)
        if e.protocol == "tcp" and e.service and len(e.preferred(model)) > 1 and e.verdict(model).passes
    ]
    old, shrunk = evidence.round.before.ids(), {each.owner for each in evidence.round.ended}
    changed = shrunk | {each.owner for each in round_.after.endpoints if each.id not in old}
    likely = [each for each in routes if each.service in changed and each.source.id in old]
    for route in evidence.sample(likely or routes, 1):
        if _is_undisturbed(round_, route, *route.servers):
            evidence.counts["balancers weighed"] += 1
            yield from _weigh(evidence, route)


def _weigh(evidence: Evidence, route: Route) -> Iterator[str]:
    """Send batches of connections for as long as the shares look uneven."""
    counts = Counter()
    for _ in range(_BATCHES):
        counts.update(each.reply.split()[0] for each in send(evidence, [route] * _BATCH) if each.reply)
        shares = {str(each): counts[each.id] for each in route.preferred(evidence.round.model)}
        mean = counts.total() / len(shares)
        error, deviation = max(abs(each - mean) for each in shares.values()), sqrt(mean - mean / len(shares))
        if error > _DEVIATIONS * deviation:
            yield f"{route}: the shares are {shares}"
        if not 1.7 * deviation < error <= _DEVIATIONS * deviation:
            return


def udp_flows_keep_their_task(evidence: Evidence) -> Iterator[str]:
    """A flow in use stays with a sound task, whatever happens to the service's others."""
    round_ = evidence.round
    evidence.traffic.finish()
    for each in (e for e in evidence.connections if e.moved_to and e.route.service):
        route = each.route
        if len(route.outcomes(round_.models)) == 1 and _is_undisturbed(round_, route, each.server):
            is_local = each.server.host == (route.via or route.source.host)
            if is_local or not any(e.services[route.service].prefers_node for e in round_.models):
                yield f"{route}, open to {each.server}: moved to {each.moved_to}"
