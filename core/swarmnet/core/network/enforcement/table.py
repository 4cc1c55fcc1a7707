"""Planning of the changes to one network's policy table, in proportion to what changed.

A MAC has an identity only while the kernel accepts it from its owner alone. So when an address moves, its old
identity is revoked before the forwarding entry or port changes, and the new one is granted afterwards.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from swarmnet.core.differences import Index, changed_keys, removed_and_added
from swarmnet.core.ids import service_mark
from swarmnet.core.network.datapath.desired import (
    DesiredNetwork,
    DesiredSandbox,
    Peer,
    network_name,
    sandbox_name,
)
from swarmnet.core.network.datapath.layout import VXLAN, VXLAN_NAMES, Layout
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.enforcement import ruleset
from swarmnet.core.network.enforcement.ruleset import Lookup, Member, Severed
from swarmnet.core.network.rules.network_elements import (
    UNKNOWN_IDENTITY,
    Key,
    NetworkPolicy,
    Rules,
    changed_marks,
)
from swarmnet.core.network.rules.policy import Mode

_UDP: Final = 17


class PolicyTable:
    """The contents of a network's table, given that every command that `update` returned has been run.

    The first update replaces whatever the table holds. `set_names` are the sets that it has then.
    """

    def __init__(self, set_names: Iterable[str]) -> None:
        self.rules = Rules()
        self._shapes = Counter[Key]()
        """The number of keys of each `_shape`."""
        self._udp_ranges = Counter[Key]()
        """The same for the keys of ranges of UDP ports."""
        self._severed: dict[str, frozenset[Severed]] = {}
        """The severed connections, by the name of the sandbox in which they were found."""
        self._suspects: set[int | None] = set()
        """The identities whose open connections the last change may concern. None stands for all."""
        self._policy = NetworkPolicy(Mode.OFF, "", (), {})
        self._chains: object = None
        self._leftovers = ruleset.sandboxes_in(set_names)
        self._peers: tuple[Peer, ...] = ()
        self._vteps: dict[str, str] = {}
        self._endpoints: tuple[Endpoint, ...] = ()
        self._remote: dict[str, Endpoint] = {}
        self._by_mark = Index[Endpoint, str](lambda each: service_mark(each.id))
        self._local: dict[str, tuple[str, str]] = {}
        """The IDs of each local endpoint and its sandbox, by MAC."""
        self._members: dict[str, Member] = {}
        self._tunnels: tuple[str, ...] = (VXLAN,)
        self._pending: set[str] = set()
        """The MACs whose owner may have changed, or has no identity yet."""

    @property
    def mode(self) -> Mode:
        return self._policy.mode

    def update(
        self, network: DesiredNetwork, sandboxes: Iterable[DesiredSandbox], wanted: Layout, actual: Layout
    ) -> list[str]:
        """Return the nft commands that bring the policy table up to date for the endpoints in `actual`.

        They are recorded as applied, so the caller must run them, in one transaction.
        """
        assert network.policy is not None
        commands = list(self._update_policy(network.policy))
        self._update_owners(network, sandboxes)
        name = network_name(network.id)
        has_second = network.plain or (name in actual.networks and actual.networks[name].has_second_name)
        if (tunnels := VXLAN_NAMES if has_second else (VXLAN,)) != self._tunnels:
            self._tunnels = tunnels
            self._pending.update(self._remote)
        members = {mac: self._member(mac, name, wanted, actual) for mac in self._pending}
        self._pending = {
            mac
            for mac, member in members.items()
            if not member and (mac in self._local or mac in self._remote)
        }
        changed = {mac: member for mac, member in members.items() if member != self._members.get(mac)}
        removed = {mac: self._members.pop(mac) for mac in changed if mac in self._members}
        added = {mac: member for mac, member in changed.items() if member}
        self._members |= added
        before, after = ({each.sandbox for each in of.values()} - {""} for of in (removed, added))
        for sandbox in after - before:
            commands += ruleset.add_sandbox(sandbox)
        commands += ruleset.change_members(removed, added)
        for sandbox in (before | self._leftovers) - after:
            commands += ruleset.remove_sandbox(sandbox)
        self._leftovers = set()
        return commands + self.sever(dict.fromkeys((before - after) & self._severed.keys(), frozenset()))

    def take_suspects(self, *, is_periodic: bool = False) -> dict[str, str]:
        """Return the MACs of the sandboxes whose open connections need a review, by name."""
        suspects, self._suspects = self._suspects, set()
        if not suspects and not (is_periodic and self._severed):
            return {}
        local = ((mac, self._members[mac]) for mac in self._local if mac in self._members)
        return {
            each.sandbox: mac
            for mac, each in local
            if None in suspects or each.identity in suspects or each.sandbox in self._severed
        }

    def has_local(self, sandbox: str, mac: str) -> bool:
        return mac in self._local and mac in self._members and self._members[mac].sandbox == sandbox

    def sever(self, found: Mapping[str, frozenset[Severed]]) -> list[str]:
        """Return the nft commands that replace the severed connections of these sandboxes."""
        if not found:
            return []
        before = self._all_severed()
        self._severed = {name: each for name, each in {**self._severed, **found}.items() if each}
        return [*ruleset.change_severed(before, self._all_severed()), *self._update_chains()]

    def _all_severed(self) -> frozenset[Severed]:
        return frozenset().union(*self._severed.values())

    def copy_commands(self) -> Iterator[str]:
        """Yield the nft commands that create the table's present contents from nothing."""
        yield from ruleset.reset()
        yield from ruleset.change_keys(frozenset(), frozenset(self.rules.keys))
        yield from ruleset.change_severed(frozenset(), self._all_severed())
        yield from ruleset.chains(*self._chain_inputs())
        for sandbox in {each.sandbox for each in self._members.values()} - {""}:
            yield from ruleset.add_sandbox(sandbox)
        yield from ruleset.change_members({}, self._members)

    def _update_policy(self, policy: NetworkPolicy) -> Iterator[str]:
        before, self._policy = self._policy, policy
        if policy is before:
            return
        if before.mode is Mode.OFF:
            yield from ruleset.reset()
        removed, added, marks = self.rules.update(policy)
        if marks:
            self._pending.update(mac for mac, (id_, _) in self._local.items() if service_mark(id_) in marks)
        for mark in marks | changed_marks(before.peer_marks, policy.peer_marks):
            self._pending.update(each.mac for each in self._by_mark[mark])
        yield from ruleset.change_keys(removed, added)
        self._shapes += Counter(map(_shape, added))
        self._shapes -= Counter(map(_shape, removed))
        self._udp_ranges += Counter(_shape(e) for e in added if e.protocol == _UDP and e.bits)
        self._udp_ranges -= Counter(_shape(e) for e in removed if e.protocol == _UDP and e.bits)
        self._suspects |= {None} if policy.mode is not before.mode else self._ends_concerned(removed, added)
        yield from self._update_chains()

    def _ends_concerned(self, removed: Collection[Key], added: Collection[Key]) -> set[int | None]:
        """Return the identities whose denied connections may now look like opposite, allowed ones."""
        keys = self.rules.keys
        changed = [each for each in added if each.bits]
        changed += (
            each
            for each in removed
            if each.source is None
            or Key(each.destination, each.source) in keys
            or Key(None, each.source) in keys
        )
        ends = {end for each in changed for end in (each.source, each.destination)}
        return ends | {UNKNOWN_IDENTITY} if self._severed and (removed or added) else ends

    def _chain_inputs(self) -> tuple[Mode, tuple[Lookup, ...], tuple[Lookup, ...], bool]:
        lookups, udp_ranges = map(ruleset.used_lookups, (self._shapes, self._udp_ranges))
        return self._policy.mode, lookups, udp_ranges, bool(self._severed)

    def _update_chains(self) -> Iterator[str]:
        if (inputs := self._chain_inputs()) != self._chains:
            self._chains = inputs
            yield from ruleset.chains(*inputs)

    def _update_owners(self, network: DesiredNetwork, sandboxes: Iterable[DesiredSandbox]) -> None:
        removed, added = removed_and_added(self._endpoints, network.endpoints)
        self._by_mark.update(network.endpoints)
        for endpoint in removed:
            if self._remote.get(endpoint.mac) is endpoint:
                del self._remote[endpoint.mac]
        self._remote.update((each.mac, each) for each in added)
        self._pending.update(each.mac for each in (*removed, *added))
        if network.peers != self._peers:
            vteps = {each.node_id: each.address for each in network.peers}
            moved = set(changed_keys(self._vteps, vteps))
            self._pending.update(mac for mac, each in self._remote.items() if each.node_id in moved)
            self._vteps = vteps
        local = {
            each.mac: (each.id or sandbox.id, sandbox.id)
            for sandbox in sandboxes
            for each in sandbox.endpoints
            if each.network_id == network.id
        }
        self._pending.update(mac for mac, _ in local.items() ^ self._local.items())
        self._endpoints, self._peers, self._local = network.endpoints, network.peers, local

    def _member(self, mac: str, network: str, wanted: Layout, actual: Layout) -> Member | None:
        """Return the owner of a MAC, or None if it is unknown or the kernel does not bind the MAC to it."""
        if mac in self._local:
            endpoint_id, sandbox_id = self._local[mac]
            member = Member(self.rules.identity_of(endpoint_id), sandbox_name(sandbox_id))
            interfaces = actual.sandboxes.get(member.sandbox, ())
            is_bound = any((each.network, each.mac) == (network, mac) for each in interfaces)
        elif (endpoint := self._remote.get(mac)) and self._is_running(endpoint):
            member = Member(self.rules.identity_of(endpoint.id), tunnels=self._tunnels)
            ip, vtep = str(endpoint.ip), self._vteps.get(endpoint.node_id, "")
            forwards = (each.forwards.get(network, {}).get(ip) for each in (wanted, actual))
            is_bound = all(each and (each.mac, each.vtep) == (mac, vtep) for each in forwards)
        else:
            return None
        return member if member.identity and is_bound else None

    def _is_running(self, endpoint: Endpoint) -> bool:
        """Report whether the managers list the endpoint's service on its node. Signatures do not expire."""
        return service_mark(endpoint.id) in self._policy.peer_marks.get(endpoint.node_id, ())


def _shape(key: Key) -> Key:
    """Return a key that stands for all those that the kernel finds with the same lookup."""
    return Key(None if key.source is None else 0, 0, key.bits)
