"""The load balancer backends and DNS records of one network, recomputed only for the groups that change."""

from collections.abc import Container, Sequence
from dataclasses import replace
from enum import IntEnum, auto
from itertools import chain
from typing import NamedTuple

from swarmnet.core.differences import Index
from swarmnet.core.ids import service_mark
from swarmnet.core.network.datapath.balancing import MeshPort, RetiredBackend, VirtualIp, keep_positions
from swarmnet.core.network.dns.names import EndpointGroup, Zone, select_backends
from swarmnet.core.network.endpoints import Endpoint, with_ipv6
from swarmnet.core.network.rules.network_elements import NetworkPolicy, PeerMarks, changed_marks
from swarmnet.core.network.rules.policy import Mode


class _Rank(IntEnum):
    """The state of an endpoint's node, best first. The best rank that serves gets all new connections."""

    UP = auto()
    DOWN = auto()
    """It gossips, but the managers do not hear it: it may lack this node's address, a key or a new rule.

    A suspect that has stopped answering ranks here too, until gossip has decided."""
    SILENT = auto()
    """Gossip does not hear it. Its worker may be restarting while its kernel forwards."""
    CUT_OFF = auto()
    """It gossips, but its tunnel is dead or lacks the key. An overloaded host can look like this."""
    LOST = auto()
    """It is silent, and also down or cut off."""


class _Ranked(NamedTuple):
    """A group's endpoints. The `others` get connections only if no `preferred` one serves."""

    preferred: tuple[Endpoint, ...]
    others: tuple[Endpoint, ...]
    silent: frozenset[str] | None = None
    """As in dns_names.Members."""


class NetworkGroups:
    """One network's endpoint groups. Inputs and outputs keep the identity of their unchanged items."""

    def __init__(self, name: str, subnets: tuple[str, ...]) -> None:
        self.zone = Zone(name, subnets)
        self.virtuals: tuple[VirtualIp, ...] = ()
        self.ports: tuple[MeshPort, ...] = ()
        """The ports that a routing mesh on this network forwards."""
        self.last_resorts: frozenset[str] = frozenset()
        """The marks of the groups whose new connections go to superseded endpoints on other nodes."""
        self._subnets = subnets
        self._groups = Index[EndpointGroup, str](_mark)
        self._local, self._remote, self._unconfirmed = (Index[Endpoint, str](_mark) for _ in range(3))
        self._backends: dict[str, dict[int, tuple[str, ...]]] = {}
        """The addresses that get new connections, by `service_mark` and IP version."""
        self._virtuals: dict[str, list[VirtualIp]] = {}
        self._ports: dict[str, list[MeshPort]] = {}
        self._outdated_names: set[str] = set()
        self._balanced = frozenset({4, 6})
        self._peer_marks: PeerMarks | None = None
        """None unless a policy is enforced."""
        self._down = self._cut_off = frozenset[str]()
        self._inputs: object = None
        """The arguments of the last complete `update`."""

    def update(
        self,
        groups: Sequence[EndpointGroup],
        local: Sequence[Endpoint],
        remote: Sequence[Endpoint],
        unconfirmed: Sequence[Endpoint],
        policy: NetworkPolicy | None = None,
        *,
        down: frozenset[str] = frozenset(),
        cut_off: frozenset[str] = frozenset(),
    ) -> None:
        """Bring `virtuals` and `ports` up to date. `unconfirmed` endpoints are on silent nodes.

        `down` has the ids of the peers that the managers do not hear, or that gossip is about to lose.
        `cut_off` has those with which this network's tunnel does not work.
        """
        inputs = groups, local, remote, unconfirmed, policy, down, cut_off
        previous, self._inputs = self._inputs, None
        if inputs == previous:
            self._inputs = inputs
            return
        changed = self._groups.update(groups) | self._local.update(local)
        changed |= self._remote.update(remote) | self._unconfirmed.update(unconfirmed)
        if moved := (down ^ self._down) | (cut_off ^ self._cut_off):
            changed.update(_mark(each) for each in chain(remote, unconfirmed) if each.node_id in moved)
        before, self._down, self._cut_off = self._peer_marks, down, cut_off
        self._peer_marks = policy.peer_marks if policy and policy.mode is Mode.ENFORCE else None
        if before is not None and self._peer_marks is not None:
            changed |= changed_marks(before, self._peer_marks)
        elif before is not self._peer_marks:
            changed.update(map(_mark, chain(remote, unconfirmed)))
        self._outdated_names |= changed
        self.last_resorts = self.last_resorts.difference(changed).union(filter(self._has_no_better, changed))
        if sum(map(self._balance, sorted(changed))):
            self.virtuals = tuple(chain.from_iterable(self._virtuals.values()))
            self.ports = tuple(chain.from_iterable(self._ports.values()))
        self._inputs = inputs

    def update_zone(self, balanced: frozenset[int] | None = None) -> None:
        """Write the changed groups' DNS records to `zone`, which the DNS thread is already serving.

        Only virtual IPs of the `balanced` IP versions get records. None stands for those of the last call.
        """
        if balanced is not None and balanced != self._balanced:
            self._balanced = balanced
            self._outdated_names.update(self._virtuals)
        for mark in sorted(self._outdated_names):
            group = self._group(mark)
            if group and any(each.version not in self._balanced for each in group.virtual):
                group = replace(group, virtual=tuple(e for e in group.virtual if e.version in self._balanced))
            self.zone.update(mark, group, *self._endpoints(mark))
        self._outdated_names.clear()

    def has_serving(self, mark: str, besides: Container[str] = ()) -> bool:
        """Report whether a group has an endpoint that accepts new connections, `besides` those ids."""
        preferred, others, _ = self._endpoints(mark)
        return any(each.serving and each.id not in besides for each in chain(preferred, others))

    def is_balanced(self, mark: str) -> bool:
        """Report whether a group's clients use a virtual IP or a mesh port, and no address from DNS."""
        return mark in self._backends

    def _has_no_better(self, mark: str) -> bool:
        return any(each.superseded for each in self._remote[mark]) and not self.has_serving(mark)

    def as_retired(self, endpoint: Endpoint, *, is_abrupt: bool) -> RetiredBackend:
        """Return the addresses of an endpoint that is gone, with its group's frontends."""
        return RetiredBackend(
            endpoint.network_id,
            frozenset(str(each.ip) for each in with_ipv6([endpoint], self._subnets)),
            frozenset(each.address for each in self._virtuals.get(_mark(endpoint), ())),
            is_published=bool(self._ports.get(_mark(endpoint))),
            is_abrupt=is_abrupt,
        )

    def _group(self, mark: str) -> EndpointGroup | None:
        return next(iter(self._groups[mark]), None)

    def _endpoints(self, mark: str) -> _Ranked:
        heard = self._local[mark] + self._identified(mark, self._remote[mark])
        silent = self._identified(mark, self._unconfirmed[mark])
        if not (self._down or self._cut_off):
            return _Ranked(heard, silent)
        ranked = [(self._rank(each.node_id, is_heard=True), each) for each in heard]
        ranked += ((self._rank(each.node_id, is_heard=False), each) for each in silent)
        serving = {rank for rank, each in ranked if each.serving}
        if len(serving) < 2:
            return _Ranked(heard, silent)
        best = min(serving)
        return _Ranked(
            tuple(each for rank, each in ranked if rank <= best),
            tuple(each for rank, each in ranked if rank > best),
            frozenset(each.id for each in silent),
        )

    def _rank(self, node_id: str, *, is_heard: bool) -> _Rank:
        if node_id in self._cut_off:
            return _Rank.CUT_OFF if is_heard else _Rank.LOST
        if node_id in self._down:
            return _Rank.DOWN if is_heard else _Rank.LOST
        return _Rank.UP if is_heard else _Rank.SILENT

    def _identified(self, mark: str, remote: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        """Leave out the endpoints that only gossip has announced, whose packets the policy would drop."""
        if self._peer_marks is None:
            return remote
        return tuple(each for each in remote if mark in self._peer_marks.get(each.node_id, ()))

    def _balance(self, mark: str) -> bool:
        """Recompute a group's virtual IPs, mesh ports and their backends. Report whether any changed."""
        group = self._group(mark)
        if group is None or not (group.virtual or group.ports):
            self._virtuals.pop(mark, None)
            self._ports.pop(mark, None)
            return self._backends.pop(mark, None) is not None
        backends = self._backends[mark] = self._select(mark, prefer_local=group.prefer_local)
        virtuals = [VirtualIp(str(each), backends[each.version]) for each in group.virtual]
        both = backends[4] + backends[6]
        ports = [MeshPort(e.protocol, e.number, e.target, both, e.keep_client_address) for e in group.ports]
        if (virtuals, ports) == (self._virtuals.get(mark), self._ports.get(mark)):
            return False
        self._virtuals[mark], self._ports[mark] = virtuals, ports
        return True

    def _select(self, mark: str, *, prefer_local: bool) -> dict[int, tuple[str, ...]]:
        preferred, others, _ = self._endpoints(mark)
        if prefer_local and any(each.serving for each in self._local[mark]):
            preferred = self._local[mark]
        candidates = with_ipv6(preferred, self._subnets), with_ipv6(others, self._subnets)
        selected, before = select_backends(*candidates).get(mark, ()), self._backends.get(mark, {})
        return {
            version: keep_positions(
                before.get(version, ()), [str(e) for e in selected if e.version == version]
            )
            for version in (4, 6)
        }


def _mark(of: Endpoint | EndpointGroup) -> str:
    return service_mark(of.id)
