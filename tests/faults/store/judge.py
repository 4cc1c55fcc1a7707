"""The probes that a situation calls for, and their right results. README.md lists the excuses."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from tests.faults.store.model import CONTAINERS, HOSTS, NAMES, State


class Endpoint(NamedTuple):
    """A running container, as its host reports it."""

    name: str
    address: str
    pid: int
    hostname: str
    """What its web server answers."""

    @property
    def host(self) -> str:
        return CONTAINERS[self.name].host


class Probe(NamedTuple):
    kind: Literal["ping", "fetch", "lookup"]
    source: Endpoint
    target: str
    """The name to look up, or the container at whose address to aim."""

    def __str__(self) -> str:
        return f"{self.kind} of {self.target} from {self.source.name}"


Answer = frozenset[str] | None
"""A lookup's addresses, a server's hostname, or nothing for a ping. None means that no answer came."""


@dataclass(frozen=True)
class Situation:
    state: State
    endpoints: Mapping[str, Endpoint]
    """The containers that ran at the last check, and the lingering ones."""
    touched: frozenset[str] = frozenset()
    """The containers that the current step may start, end or replace."""
    may_be_silent: frozenset[str] = frozenset()
    """The hosts that may lose their lease in the current step."""
    ends_outage: bool = False
    without_worker: str = ""

    def steady(self) -> list[Endpoint]:
        """Return the containers that run throughout."""
        unsteady = self.touched | self.state.lingering
        return [each for each in self.endpoints.values() if each.name not in unsteady]

    def continuous(self) -> Iterator[Probe]:
        """Yield the pings to other hosts, and the lookups of their names."""
        steady = self.steady()
        for source in steady:
            yield from (
                Probe("ping", source, e.name) for e in self.endpoints.values() if e.host != source.host
            )
            names = {
                name for each in steady if each.host != source.host for name in CONTAINERS[each.name].names
            }
            yield from (Probe("lookup", source, name) for name in sorted(names))

    def complete(self) -> Iterator[Probe]:
        """Yield the probes of a check: all pings, and from each host all names and web servers."""
        steady = self.steady()
        pairs = [Probe("ping", one, other.name) for one in steady for other in steady if one != other]
        samples = {each.host: each for each in steady}.values()
        pairs += [Probe("fetch", one, other.name) for one in samples for other in steady]
        yield from (each for each in pairs if not self.excuse(each))
        used = {name for each in steady for name in CONTAINERS[each.name].names}
        for source in steady:
            yield from (Probe("lookup", source, name) for name in NAMES if name in used or source in samples)

    def excuse(self, probe: Probe) -> str:
        """Return why the probe may get no answer, or "" if it must get one."""
        if probe.kind == "lookup":
            return "worker down" if probe.source.host == self.without_worker else ""
        if probe.target in self.touched | self.state.lingering:
            return "touched"
        hosts = {probe.source.host, self.endpoints[probe.target].host}
        return "left behind" if len(hosts) > 1 and self.state.left_behind in hosts else ""

    def mistake(self, probe: Probe, answer: Answer) -> str:
        """Return what is wrong with the answer, or "" if it is right or excused."""
        if answer is None:
            return "" if self.excuse(probe) else f"{probe}: no answer"
        if probe.kind == "fetch" and answer != {self.endpoints[probe.target].hostname}:
            return f"{probe}: another server answers, {sorted(answer)}"
        return self._wrong_addresses(probe, answer) if probe.kind == "lookup" else ""

    def _wrong_addresses(self, probe: Probe, answer: frozenset[str]) -> str:
        owners = {name for name, each in CONTAINERS.items() if probe.target in each.names}
        steady = [each for each in self.steady() if each.name in owners]
        silent = self.may_be_silent | {each for each in HOSTS if not self.state.has_store(each)}
        required = {e.address for e in steady if e.host not in silent or e.host == probe.source.host}
        possible = {each.address for each in self.endpoints.values() if each.name in owners}
        hosts = {probe.source.host, *(CONTAINERS[each].host for each in owners)}
        if owners & self.touched or (not steady and hosts & silent):
            possible |= answer - {each.address for each in self.steady()}  # a new or a former address
        if owners & (shuffled := self._shuffled_for(probe.source.host)).keys():
            required, possible = required - {*shuffled.values()}, possible | {*shuffled.values()}
        # The two records of an exchange are corrected one after the other, and in between one name has none.
        must_resolve = any(not (self.ends_outage and each.name in shuffled) for each in steady)
        if required <= answer <= possible and (answer or not must_resolve):
            return ""
        return f"{probe}: {sorted(answer)} instead of {sorted(each.address for each in steady)}"

    def _shuffled_for(self, host: str) -> dict[str, str]:
        """Return the containers whose addresses the host may confuse, with those addresses."""
        shuffled = (each for each in self.endpoints.values() if each.name in self.state.shuffled)
        has_store = self.state.has_store
        return {
            e.name: e.address
            for e in shuffled
            if e.host != host and not (has_store(host) and has_store(e.host))
        }


def misplaced(before: Situation, now: Situation) -> Iterator[str]:
    """Yield what is wrong with the containers and their addresses after a step."""
    running, wanted = {each.name for each in now.steady()}, now.state.running()
    yield from (f"{each} does not run on the network" for each in sorted(wanted.keys() - running))
    yield from (f"{each} still runs" for each in sorted(running - wanted.keys()))
    for each in before.steady():
        if now.endpoints.get(each.name, each) != each:
            yield f"the untouched {each} has become {now.endpoints[each.name]}"
    for each in now.steady():
        if CONTAINERS[each.name].address not in ("", each.address):
            yield f"{each.name} has {each.address} instead of its fixed address"
    counts = Counter(each.address for each in now.endpoints.values())
    yield from (f"{count} containers have {address}" for address, count in counts.items() if count > 1)
