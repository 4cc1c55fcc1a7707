"""Invariants of the time during a round: whatever fails needs an open row of `model/excuses.py`."""

import time
from collections.abc import Iterator

from tests.explore.invariants.evidence import Evidence
from tests.explore.model.excuses import NEWS_S, Harm, Path
from tests.explore.model.history import process_on
from tests.explore.model.judge import is_informed, unreported_losses
from tests.explore.model.lossy_links import excess_losses
from tests.explore.model.names import Lookup
from tests.explore.model.routes import Route


def bystanders_keep_running(evidence: Evidence) -> Iterator[str]:
    for task in evidence.round.lost_without_cause():
        yield f"{task} ({task.id}) was replaced"


def bystanders_keep_connecting(evidence: Evidence) -> Iterator[str]:
    """No allowed connection or datagram is lost, and no denied one passes."""
    return _mistakes(evidence, Route)


def bystanders_keep_resolving(evidence: Evidence) -> Iterator[str]:
    """A name keeps the addresses of sound tasks, and loses those of dead ones."""
    return _mistakes(evidence, Lookup)


def _mistakes(evidence: Evidence, kind: type) -> Iterator[str]:
    for probe, ruling in evidence.rulings().items():
        if ruling.mistake and isinstance(probe.target, kind):
            error = f" ({probe.error})" * (probe.reply is None)
            steps = [each for each in evidence.round.steps if each.line and each.began <= probe.sent_at]
            since = "".join(f", {probe.sent_at - e.began:.1f} s after `{e.line[:50]}`" for e in steps[-1:])
            yield f"{_clock(probe.sent_at)} {probe.target}: {ruling.mistake}{error}{since}"


def lossy_links_lose_only_their_share(evidence: Evidence) -> Iterator[str]:
    return excess_losses((probe.result(), ruling) for probe, ruling in evidence.rulings().items())


def lasting_losses_show_in_status(evidence: Evidence) -> Iterator[str]:
    readings = [each for each in evidence.watcher.readings if each.asked > evidence.round.steps[0].began]
    evidence.counts.update(f"status {'green' if e.is_green else 'red'} during faults" for e in readings)
    rulings = [(probe.result(), ruling) for probe, ruling in evidence.rulings().items()]
    informed = [each for each in readings if is_informed(each, evidence.round)]
    return unreported_losses(rulings, informed, evidence.round.pace)


def ended_endpoints_stay_gone(evidence: Evidence) -> Iterator[str]:
    """No answer has an address that has been free for a while, unless a fault delays that news."""
    round_, news_s = evidence.round, evidence.round.pace.limit_s(NEWS_S)
    for probe in evidence.traffic.finish():
        is_live = isinstance(probe.target, Lookup) and round_.survived(probe.target.source)
        for address in probe.reply or () if is_live else ():
            vacancy = evidence.observer.vacancy(address, probe.sent_at - news_s, probe.finished_at)
            if not (vacancy and vacancy.last_host):
                continue
            path = Path(round_.life(probe.target.source), process_on(vacancy.last_host))
            delays = round_.excuses_on(Harm.LAG | Harm.HIDDEN, path)
            is_news = vacancy.since > round_.steps[0].performed
            if not (is_news and any(each.covers(path, probe.sent_at, probe.finished_at) for each in delays)):
                ended = f"ended on {vacancy.last_host} {probe.sent_at - vacancy.since:.0f} s before"
                yield f"{_clock(probe.sent_at)} {probe.target}: {address} {ended}"


def describe_excuses(evidence: Evidence) -> Iterator[str]:
    """Yield a line for each excuse of the last round."""
    for round_ in evidence.rounds[-1:]:
        for each in sorted(round_.excuses, key=lambda each: each.cause.began):
            cause, life = each.cause, round_.lives.get(each.cause.subject)
            what = f"{life.owner}@{life.host} {life.id} {sorted(life.addresses)}" if life else cause.line
            times = f"{_clock(cause.began)} to {_clock(each.until)}"
            yield f"{times} {each.row.name} ({each.row.harm.name}): {what or cause.host}\n"


def _clock(monotonic: float) -> str:
    wall = max(monotonic, 0) - time.monotonic() + time.time()
    return f"{time.strftime('%T', time.gmtime(wall))}.{int(wall % 1 * 10)}"
