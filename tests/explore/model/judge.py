"""The ruling on one probe, by its own times and the excuses that were open then."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from math import inf
from typing import NamedTuple

from tests.explore.model.access import Verdict
from tests.explore.model.causes import Change, Life
from tests.explore.model.excuses import BEFOREHAND, JOIN_S, NEWS_S, RECEIPT_S, Excuse, Harm, Pace, Path
from tests.explore.model.history import Round, process_on
from tests.explore.model.names import Answer, Lookup, has_failed
from tests.explore.model.routes import Route, ToPort
from tests.explore.model.state import DOCKER_CONTAINERS, OUTSIDE, OUTSIDE_NAME, Kind

_CAPTURED_S = 15.0


class Result(NamedTuple):
    target: Route | Lookup
    sent: float
    finished: float
    """When the reply or error came. After a timeout, when the reply was due."""
    reply: str | Answer | None
    timed_out: bool = False


@dataclass(frozen=True)
class Ruling:
    mistake: str = ""
    excuses: Sequence[Excuse] = ()
    """The excuses under which the probe was free to fail, whether or not it did."""


class Reading(NamedTuple):
    """A run of `status`."""

    asked: float
    answered: float
    is_green: bool


class Judge:
    def __init__(self, round_: Round) -> None:
        self._round = round_
        self._limit_s = round_.pace.limit_s
        self._on = cache(round_.excuses_on)
        self.has_receipt = cache(self._has_receipt)
        self._lives_of, self.path = cache(round_.lives_of), cache(self._path)
        self._verdicts = cache(lambda route: [route.outcomes([each]).pop() for each in round_.models])
        self._bases = cache(lambda lookup: [lookup.basis(each) for each in round_.models])

    def rule(self, result: Result) -> Ruling:
        return self._lookup(result) if isinstance(result.target, Lookup) else self._connection(result)

    def open(self, harm: Harm, path: Path, result: Result) -> list[Excuse]:
        return [
            e for e in self._on(harm, path) if e.cause.began <= result.finished and result.sent <= e.until
        ]

    def _path(self, route: Route, server: Life) -> Path:
        model = self._round.model
        network = model.ingress if route.overlay == "ingress" else model.networks.get(route.overlay)
        encrypted = route.encrypted or bool(network and network.encrypted)
        return Path(self._round.life(route.source), server, route.via, route.overlay, encrypted)

    def _begun(self, result: Result) -> int:
        return max(1, sum(each.began <= result.finished for each in self._round.steps))

    def _unconfirmed(self, result: Result) -> Ruling:
        client = self._round.life(result.target.source)
        return Ruling(excuses=self._on(Harm.RULES, Path(client, client))[:1])

    def _possible_verdicts(self, result: Result) -> set[Verdict]:
        route, round_ = result.target, self._round
        verdicts = self._verdicts(route)[: self._begun(result)]
        # `node wait` does not wait for the orchestrator, on which a task's networks and host ports depend.
        awaits_tasks = isinstance(route, ToPort) and route.publisher in round_.model.changes.replaced
        if awaits_tasks or Verdict.UNDEFINED in verdicts:
            return set(verdicts)
        unconfirmed = slice(round_.confirmed_step(result.sent), len(verdicts))
        possible = set(verdicts[unconfirmed])
        is_denied = isinstance(route, ToPort) and possible == {Verdict.DENIED}
        if is_denied and route.passes_between(round_.models[unconfirmed]):
            possible.add(Verdict.ALLOWED)
        return possible

    def is_defined(self, result: Result) -> bool:
        """Report whether the route's address and port still mean what they did at the last check."""
        return Verdict.UNDEFINED not in self._possible_verdicts(result)

    def _connection(self, result: Result) -> Ruling:
        route, verdicts = result.target, self._possible_verdicts(result)
        if len(verdicts) > 1 or Verdict.UNDEFINED in verdicts:
            return self._unconfirmed(result)
        servers = self._servers(route.service, result) or list(map(self._round.life, route.servers))
        paths = [self.path(route, each) for each in servers]
        answerer, port = result.reply.split()[:2] if result.reply else ("", "")
        known = {each.id for each in servers}
        if verdicts == {Verdict.DENIED} and servers:  # a successor has the same rules
            known.update(each.id for each in self._round.lives_of(servers[0].owner))
        if answerer and answerer not in known:  # it may have an ended one's address
            ended = [one for each in paths for one in self._vacated(each, route, result)]
            return Ruling("" if ended else f"{answerer} answers", ended)
        if verdicts == {Verdict.DENIED}:
            return Ruling(f"denied, but {answerer} answers" if answerer else "")
        if route.service:
            excuses = self._balanced_loss(paths, result)
        else:
            excuses = [one for each in paths for one in self.open(Harm.LOSS, each, result)]
        if answerer:
            return Ruling("" if int(port) == route.target_port() else f"port {port} answers", excuses)
        return Ruling("" if excuses else "no answer", excuses)

    def _servers(self, owner: str, result: Result) -> list[Life]:
        return [each for each in self._lives_of(owner) if each.created <= result.finished]

    def _vacated(self, path: Path, route: Route, result: Result) -> list[Excuse]:
        """Return the ends after which another task may have the address. Balancers follow a planned one."""
        ends = self.open(Harm.RESET, path, result)
        is_withdrawn = route.service and self.has_receipt(path)
        return [each for each in ends if not (is_withdrawn and each.cause.what is Change.END)]

    def _has_receipt(self, path: Path) -> bool:
        """Report whether the server has stopped as planned, and only after the balancer had withdrawn it."""
        if path.server.gone == inf or self._round.models[0].outdated:
            return False
        is_planned = all(
            each.row.avoided_s == BEFOREHAND for each in self._on(Harm.LOSS, path) if _ends(each)
        )
        return is_planned and self._awaits(path, RECEIPT_S, path.server.gone)

    def _awaits(self, path: Path, wait_s: float, time: float) -> bool:
        """Report whether news on the path was late only for workers that were still awaited by then."""
        delays = (each.cause for each in self._on(Harm.LAG | Harm.FROZEN, path) if each.cause.began <= time)
        return all(self._round.is_awaited(each, wait_s, time) for each in delays)

    def _balanced_loss(self, paths: Sequence[Path], result: Result) -> list[Excuse]:
        excuses, has_sure = [], any(self.is_sure(each, result) for each in paths)
        if has_known := any(self.is_known(each, result) for each in paths):
            withdrawn = [each for each in paths if self.has_receipt(each)]
            excuses += [one for each in withdrawn for one in self._lost_before_withdrawal(each, result)]
            paths = [each for each in paths if each not in withdrawn]
        if not has_sure:
            excuses += [one for each in paths for one in self.open(Harm.LOSS, each, result)]
            if all(hidden := [self.open(Harm.HIDDEN, each, result) for each in paths]):
                excuses += [each[0] for each in hidden]
        for path in paths:
            excuses += self._unavoided(path, result)
            # Late news of a start loses nothing beside a known server.
            if not has_known or path.server.has_stopped_by(result.finished) or self._may_lack_client(path):
                excuses += self._late_news(path, result)
        return excuses

    def _lost_before_withdrawal(self, path: Path, result: Result) -> list[Excuse]:
        """Return the excuses of a server that the balancer had dropped before it stopped."""
        losses = self.open(Harm.LOSS, path, result)
        excuses = self._too_recent(losses, result) + [each for each in losses if not _ends(each)]
        is_new = path.server.created > -inf
        return excuses + self._late_news(path, result) * (is_new and self._may_lack_client(path))

    def _may_lack_client(self, path: Path) -> bool:
        """Report whether the server's node may be new on the network, and so not know the way back yet."""
        host, round_ = path.server.host, self._round
        if path.via or host == path.balancer:
            return host in round_.model.changes.emptied or host not in round_.models[0].with_keys()
        if not round_.models[0].outdated and self._awaits(path, JOIN_S, path.server.serving):
            return False
        return not any(
            e.host == host and path.overlay in e.addresses and round_.survived(e)
            for e in round_.before.endpoints
        )

    def is_sure(self, path: Path, result: Result) -> bool:
        """Report whether the balancer must know the server, and rank it above a dead one."""
        return self.is_known(path, result) and not self.open(Harm.DEMOTED, path, result)

    def is_known(self, path: Path, result: Result) -> bool:
        """Report whether the balancer must know the server, and so have no use for a withdrawn one."""
        return not self.open(Harm.LOSS | Harm.HIDDEN, path, result) and not self._late_news(path, result)

    def _late_news(self, path: Path, result: Result) -> list[Excuse]:
        server = path.server
        has_changed = server.created > -inf or server.has_stopped_by(result.finished)
        return self.open(Harm.LAG, path, result) if has_changed else []

    def _unavoided(self, path: Path, result: Result) -> list[Excuse]:
        """Return the losses that the balancer need not have noticed yet."""
        losses = self.open(Harm.LOSS, path, result)
        if losses and self.open(Harm.FROZEN, path, result):
            return losses
        return self._too_recent(losses, result)

    def _too_recent(self, losses: Sequence[Excuse], result: Result) -> list[Excuse]:
        return [e for e in losses if result.sent <= e.cause.in_force + self._limit_s(e.row.avoided_s)]

    def _lookup(self, result: Result) -> Ruling:
        lookup, round_, reply = result.target, self._round, result.reply
        client, bases = round_.life(lookup.source), self._bases(lookup)[: self._begun(result)]
        has_changed = any(each != bases[0] for each in bases)
        # Whatever a changed name means, it has a reply, unless the client's own networks have changed.
        if has_changed and (not has_failed(reply) or any(each[0] != bases[0][0] for each in bases)):
            return self._unconfirmed(result)
        if cut_off := self.open(Harm.HIDDEN, Path(client, process_on(client.host)), result):
            return Ruling(excuses=cut_off)
        if not reply and (returned := self._returned_to_docker(client, result)):
            return Ruling(excuses=returned)
        paths = [
            Path(client, server, overlay=lookup.overlay)
            for owner in lookup.owners(round_.models[0])
            for server in self._servers(owner, result)
        ]
        rulings = [self._answer(each, paths, result) for each in lookup.answers]
        ruling = min(rulings, key=lambda each: bool(each.mistake))
        is_forwarded = (
            lookup.label == OUTSIDE_NAME or not all(lookup.answers) or ruling.excuses or has_changed
        )
        resolver = Path(client, process_on(OUTSIDE if is_forwarded else client.host))
        if has_failed(reply):
            excuses = self.open(Harm.DNS_WAITS if result.timed_out else Harm.DNS_FAILS, resolver, result)
            return Ruling("" if excuses else lookup.mistake(round_.model, reply), excuses)
        return Ruling(ruling.mistake, [*self.open(Harm.DNS_WAITS, resolver, result), *ruling.excuses])

    def _returned_to_docker(self, client: Life, result: Result) -> list[Excuse]:
        """Return the absences of a worker after which Docker's server answers (docs/runtime-dns.md)."""
        if result.target.source.name not in DOCKER_CONTAINERS:
            return []
        waits = self.open(Harm.DNS_WAITS, Path(client, process_on(client.host)), result)
        return [each for each in waits if each.cause.began + _CAPTURED_S <= result.finished]

    def _answer(self, expected: Answer, paths: Sequence[Path], result: Result) -> Ruling:
        """Compare a reply with an answer that was right at the last check."""
        lookup, reply = result.target, result.reply or frozenset()
        holders = [e for e in paths if e.server.addresses & expected and e.server.created == -inf]
        is_task_id = any(lookup.name.partition(".")[0].lower() == each.server.id for each in holders)
        # A slot's name is shared too, while its successor starts first.
        harm = Harm.HIDDEN | Harm.DEMOTED if reply and not is_task_id else Harm.HIDDEN
        absences = {each: self.open(harm, each, result) for each in holders}
        excuses = [one for each in absences.values() for one in each]
        required = expected.difference(*(each.server.addresses for each in holders if absences[each]))
        new = [each for each in paths if each.server.created > -inf]
        allowed = expected.union(*(each.server.addresses for each in new), self._exchanged(lookup, excuses))
        if holders and not required:  # the name may now mean another network or service
            virtual = (
                self._round.before.virtual_ips.get(e, {}) for e in lookup.owners(self._round.models[0])
            )
            allowed = allowed.union(
                *(each.server.addresses for each in paths), *(one for e in virtual for one in e.values())
            )
        if not required <= reply <= allowed or not (
            reply or any(self._is_unsteady(e, result) for e in paths)
        ):
            return Ruling(lookup.mistake(self._round.model, result.reply), excuses)
        if lookup.is_shared and any(self.is_sure(each, result) for each in holders):
            listed = reply.difference(*(each.server.addresses for each in new))
            for path in (e for e in holders if e.server.addresses & listed and self._is_shunned(e, result)):
                return Ruling(f"{sorted(reply)} still has the dead task on {path.server.host}")
        return Ruling(excuses=excuses)

    def _exchanged(self, lookup: Lookup, absences: Sequence[Excuse]) -> Iterator[str]:
        """Yield the new addresses of a Docker container that restarted with others (docs/docker.md)."""
        restarted = self._round.model.changes.replaced.intersection(DOCKER_CONTAINERS)
        ended = {each.cause.subject for each in absences if each.cause.what is Change.CONTAINER_END}
        if len(restarted) > 1 and lookup.label in restarted & ended:
            for container in self._round.after.of(lookup.label):
                for network in [lookup.scope] if lookup.scope else lookup.source.addresses:
                    yield from container.addresses.get(network, ())

    def _is_unsteady(self, path: Path, result: Result) -> bool:
        return path.server.created > -inf or bool(self.open(Harm.HIDDEN, path, result))

    def _is_shunned(self, path: Path, result: Result) -> bool:
        """Report whether the server has been dead for so long that names must omit it."""
        if self._unavoided(path, result) or self._late_news(path, result):
            return False
        return any(
            each.cause.in_force + self._limit_s(max(each.row.avoided_s, NEWS_S)) < result.sent
            and result.finished < each.cause.ending
            for each in self.open(Harm.LOSS, path, result)
        )


def _ends(loss: Excuse) -> bool:
    """Report whether the loss is that of a process or a host, and not of a link or a start."""
    return Harm.HIDDEN in loss.row.harm


def is_informed(reading: Reading, round_: Round) -> bool:
    """Report whether managers that were away have had the heartbeat that they need to miss a worker.

    See docs/cluster-reference.md#failure-detection.
    """
    wait_s = round_.pace.limit_s(round_.model.setup.heartbeat_s + NEWS_S)
    return not any(
        step.began <= reading.answered and reading.asked < step.performed + wait_s
        for before, step in pairwise(round_.steps)
        if step.model.serving_manager() and not before.model.serving_manager()
    )


def unreported_losses(
    rulings: Sequence[tuple[Result, Ruling]], readings: Sequence[Reading], pace: Pace
) -> Iterator[str]:
    """Yield each fault that had lost probes for longer than `status` may take, while that was green."""
    losses: dict[Excuse, list[Result]] = {}
    for result, ruling in rulings:
        is_watched = isinstance(result.target, Lookup) or result.target.network  # workers probe only tunnels
        if is_watched and result.reply is None:
            for excuse in ruling.excuses:
                if excuse.cause.what is not Kind.CUT or all(each.cause.fault for each in ruling.excuses):
                    losses.setdefault(excuse, []).append(result)
    for excuse, lost in losses.items():
        cause, last = excuse.cause, max(lost, key=lambda each: each.sent)
        due, until = cause.in_force + pace.limit_s(excuse.row.shown_s), min(cause.ending, last.sent)
        if green := [
            each for each in readings if each.is_green and due < each.asked <= each.answered < until
        ]:
            age_s = green[-1].asked - cause.in_force
            yield f"`status` is green {age_s:.0f} s after `{cause.line}`, which still breaks {last.target}"
