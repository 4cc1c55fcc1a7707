"""The DNS names of a network, and the choice of endpoints that receive new connections.

    web             the group's virtual IP, or its backends' addresses if it has none
    tasks.web       the addresses of the group's backends
    web-1           an endpoint, by one of its signed names or its id, even before it serves
    web.my-network  any of these on that network only

An alias is another name of a group on one network. An alias that several groups share resolves to all.
Unless it has a network's name appended, a name leads over an encrypted network that its owner is also on.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, auto
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Final, TypeAlias

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import service_mark
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.endpoints import MAX_NAMES_BYTES, Endpoint, with_ipv6

Address: TypeAlias = IPv4Address | IPv6Address
Backends: TypeAlias = Mapping[str, tuple[Address, ...]]
"""The addresses that receive new connections, keyed by their group's `service_mark`."""
_Key: TypeAlias = str | bytes
"""A lower-case name or a packed address."""

UNCONNECTED_ADDRESS: Final = IPv4Address("127.0.1.1")
"""The address of the hostname in a sandbox that is on no network."""
_BACKENDS_PREFIX: Final = "tasks."
_DOMAIN_NAME: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*", re.ASCII)
_MAX_DOMAIN_LENGTH: Final = 253


@dataclass(frozen=True, slots=True)
class EndpointGroup:
    """The endpoints on one network that share a DNS name: a service's replicas, or a single container.

    Their ids end in the same suffix as `id` (`service_mark`). `virtual` holds the group's virtual IPs, at
    most one for each IP version; `ports` are the routing mesh's ports that lead to the group.
    """

    id: str
    name: str
    aliases: tuple[str, ...] = ()
    virtual: tuple[Address, ...] = ()
    ports: tuple[HostPort, ...] = ()
    stack: str = ""
    """Groups of one stack resolve a shared name to each other, not to other stacks' groups."""
    prefer_local: bool = False
    """True if load balancers prefer the group's endpoints on their own node."""
    joining: bool = False
    """True while some of its endpoints may still be only on other networks."""


class Members:
    """A group and its endpoints; immutable. `group` is None for endpoints of no group, such as attachments.

    `unconfirmed` endpoints are less likely to be reachable. `silent` has the ids of the endpoints that gossip
    does not list, if those are not exactly the unconfirmed ones.
    """

    def __init__(
        self,
        group: EndpointGroup | None,
        confirmed: tuple[Endpoint, ...],
        unconfirmed: tuple[Endpoint, ...],
        silent: frozenset[str] | None = None,
    ) -> None:
        self.group, self.confirmed, self.unconfirmed, self.silent = group, confirmed, unconfirmed, silent
        self.group_names = {each.lower() for each in (group.name, *group.aliases)} if group else set()
        self.backend_names = {_BACKENDS_PREFIX + each for each in self.group_names}
        self.endpoints = _index_endpoints(unconfirmed) | _index_endpoints(confirmed)

    def keys(self) -> set[_Key]:
        virtual = self.group.virtual if self.group else ()
        return {*self.group_names, *self.backend_names, *self.endpoints, *(each.packed for each in virtual)}


def _index_endpoints(endpoints: Iterable[Endpoint]) -> dict[_Key, list[Endpoint]]:
    index: dict[_Key, list[Endpoint]] = {}
    for endpoint in endpoints:
        keys: set[_Key] = {endpoint.ip.packed, endpoint.id, *map(str.lower, endpoint.names)}
        for key in keys:
            index.setdefault(key, []).append(endpoint)
    return index


class _Precedence(IntEnum):
    """The kinds of owner of a name. The first kind that has the name on any network hides the others."""

    GROUP = auto()
    GROUP_ENDPOINT = auto()
    OTHER_ENDPOINT = auto()
    SCOPED_ENDPOINT = auto()
    """The alias NAME of an attachment called NAME--SCOPE, such as a job in another Nomad namespace."""


class _Form(IntEnum):
    """What a name of a group asks for."""

    GROUP = auto()
    BACKENDS = auto()
    ENDPOINT = auto()


_Match: TypeAlias = tuple[_Precedence, str, tuple[Address, ...], bool]
"""The kind, stack and addresses of one owner of a name, and whether it has yet to arrive on the network."""


def _form_of(key: str, members: Members) -> _Form | None:
    if key in members.group_names:
        return _Form.GROUP
    if key in members.backend_names:
        return _Form.BACKENDS
    return _Form.ENDPOINT if key in members.endpoints else None


class Zone:
    """The DNS records of one network, updated one group at a time.

    One thread may read while another updates, because the values in the tables are replaced, never modified.
    """

    def __init__(self, network: str, subnets: tuple[str, ...]) -> None:
        self.network, self.subnets = network, subnets
        self.members: dict[str, Members] = {}
        """The groups and their endpoints by `service_mark`. Read-only."""
        self.version = 0
        """The number of changes so far."""
        self._suffix = f".{network.lower()}"
        self._blocks = [ip_network(each) for each in subnets]
        self._marks: dict[_Key, tuple[str, ...]] = {}

    def update(
        self,
        mark: str,
        group: EndpointGroup | None,
        confirmed: tuple[Endpoint, ...],
        unconfirmed: tuple[Endpoint, ...],
        silent: frozenset[str] | None = None,
    ) -> None:
        """Replace the group and all endpoints that have this `service_mark`."""
        old = self.members.get(mark) or Members(None, (), ())
        if (old.group, old.confirmed, old.unconfirmed, old.silent) == (group, confirmed, unconfirmed, silent):
            return
        new = self.members[mark] = Members(group, confirmed, unconfirmed, silent)
        before, after = old.keys(), new.keys()
        for key in after - before:
            self._marks[key] = (*self._marks.get(key, ()), mark)
        for key in before - after:
            if others := tuple(each for each in self._marks[key] if each != mark):
                self._marks[key] = others
            else:
                del self._marks[key]
        if not after:
            del self.members[mark]
        self.version += 1

    def matches(self, name: str, starting_mark: str, preferred: Sequence[Zone]) -> list[_Match]:
        """Return a match for each group or endpoint that has this DNS name.

        The group whose `service_mark` is `starting_mark` includes endpoints that do not serve. A group that
        is also in a `preferred` zone gets its addresses from there, unless the name chooses this network.
        """
        found: list[_Match] = []
        self._add_matches(found, name, starting_mark, preferred, qualified=False)
        if name.endswith(self._suffix):
            self._add_matches(found, name.removesuffix(self._suffix), starting_mark, (), qualified=True)
        return found

    def _add_matches(
        self, found: list[_Match], key: str, starting_mark: str, preferred: Sequence[Zone], *, qualified: bool
    ) -> None:
        for mark in self._marks.get(key, ()):
            if (members := self.members.get(mark)) is None:
                continue
            if members.group is None:
                # Workers choose their attachments' names, which must not hide a domain outside the swarm.
                if key in members.endpoints and (qualified or "." not in key):
                    found.append(self._match_attachments(key, members.endpoints[key]))
            elif (form := _form_of(key, members)) is not None:
                match = self.match_group(mark, form, key, starting_mark)
                # Gossip may bring an endpoint to this zone first. No answer is then better than a plain one.
                for zone in reversed(preferred):
                    there = zone.match_group(mark, form, key, starting_mark)
                    match = there if there is not None and not there[3] else match
                if match is not None:
                    found.append(match)

    def match_group(self, mark: str, form: _Form, key: str, starting_mark: str) -> _Match | None:
        if (members := self.members.get(mark)) is None or (group := members.group) is None:
            return None
        if form is _Form.ENDPOINT:
            addresses = self._pick(members.endpoints[key]) if key in members.endpoints else ()
            return _Precedence.GROUP_ENDPOINT, group.stack, addresses, group.joining and not addresses
        is_virtual = form is _Form.GROUP and bool(group.virtual)
        backends = self._backends(members, group, starting_mark) if group.joining or not is_virtual else ()
        addresses = group.virtual if is_virtual else backends
        return _Precedence.GROUP, group.stack, addresses, group.joining and not backends

    def _match_attachments(self, name: str, owners: Sequence[Endpoint]) -> _Match:
        plain = [e for e in owners if not (e.names and e.names[0].lower().startswith(f"{name}--"))]
        precedence = _Precedence.OTHER_ENDPOINT if plain else _Precedence.SCOPED_ENDPOINT
        return precedence, "", self._pick(plain or owners), False

    def names_of(self, address: Address) -> Iterator[str]:
        """Yield the candidate names for a reverse lookup of an address on this network, best first."""
        for members in self._owners(address.packed):
            if members.group and address in members.group.virtual:
                yield from (f"{members.group.name}.{self.network}", members.group.name)
        for key in {address.packed, address.packed[-4:]}:  # a paired IPv6 address ends in the IPv4 one
            for members in self._owners(key):
                for endpoint in members.endpoints.get(key, ()):
                    yield from (hostname for hostname in endpoint.names[:1] if "." in hostname)
                    names = endpoint.names or ((members.group.name,) if members.group else ())
                    yield from (f"{name}.{self.network}" for name in (*names, endpoint.id))
                    yield endpoint.id

    def covers(self, address: Address) -> bool:
        return any(address in block for block in self._blocks)

    def _owners(self, key: _Key) -> list[Members]:
        found = [self.members.get(mark) for mark in self._marks.get(key, ())]
        return [each for each in found if each is not None]

    def _backends(self, members: Members, group: EndpointGroup, starting_mark: str) -> tuple[Address, ...]:
        mark, confirmed = service_mark(group.id), with_ipv6(members.confirmed, self.subnets)
        if mark == starting_mark:
            return tuple(each.ip for each in confirmed)
        return select_backends(confirmed, with_ipv6(members.unconfirmed, self.subnets)).get(mark, ())

    def _pick(self, endpoints: Sequence[Endpoint]) -> tuple[Address, ...]:
        """Return the addresses of a name that endpoints share: the serving ones', else the newest's."""
        chosen = [each for each in endpoints if each.serving] or [
            max(endpoints, key=lambda each: each.number)
        ]
        return tuple(each.ip for each in with_ipv6(chosen, self.subnets))


@dataclass(frozen=True, slots=True)
class View:
    """The names that one sandbox can resolve: `hosts`, its hostname, the names in its zones, then `name`.

    `addresses` are those of `hostname` and `name`. Other queries go to the `resolvers` that are in its
    zones, and to outside servers only if `forwards` is set.
    """

    hostname: str
    addresses: tuple[Address, ...]
    zones: tuple[Zone, ...]
    forwards: bool = True
    resolvers: tuple[str, ...] = ()
    """The upstream servers; none means the host's. The same goes for the `search` domains."""
    search: tuple[str, ...] = ()
    hosts: Mapping[str, tuple[Address, ...]] = field(default_factory=dict)
    name: str = ""
    """A second, lower-case name: the task's, such as `web.1`."""
    mark: str = ""
    """The `service_mark` of the sandbox's own group."""
    starting: bool = False
    """True if its own group resolves to all endpoints, so that a cluster can form before it is healthy."""
    foreign: bool = False
    """True in another runtime's container, whose own DNS server may know further names."""
    docker: bool = False
    """True if that runtime is Docker, which may start its server after the container is connected."""
    links: Mapping[str, str] = field(default_factory=dict)
    """The name that each of the container's own aliases for other containers and services stands for."""
    encrypted: int = 0
    """How many of the `zones` belong to encrypted networks. They come first."""

    def find(self, name: str) -> tuple[Address, ...] | None:
        """Return the addresses of a lower-case name without a trailing dot, or None if it is unknown."""
        if name in self.hosts:
            return self.hosts[name]
        if len(name) == len(self.hostname) and name == self.hostname.lower():
            return self.addresses
        if (found := self._find_in_zones(self.links.get(name, name))) is not None:
            return found
        return self.addresses if name and name == self.name else None

    def _find_in_zones(self, name: str) -> tuple[Address, ...] | None:
        """Return the addresses of a name's best owners: by precedence, own stack, then network order."""
        mark = self.mark if self.starting else ""
        matches = [
            (at, match)
            for at, zone in enumerate(self.zones)
            for match in zone.matches(
                name, mark, self.zones[: self.encrypted] if at >= self.encrypted else ()
            )
        ]
        if len(matches) <= 1:
            return matches[0][1][2] if matches else None
        own = (zone.members.get(self.mark) for zone in self.zones)
        stack = next((each.group.stack for each in own if each and each.group), "")
        ranked: dict[tuple[int, bool, bool, int], list[Address]] = defaultdict(list)
        for at, (precedence, owner_stack, addresses, is_early) in matches:
            ranked[precedence, bool(stack) and owner_stack != stack, is_early, at] += addresses
        return tuple(dict.fromkeys(ranked[min(ranked)]))

    def name_of(self, address: Address) -> str | None:
        """Return the name of an address for a reverse lookup. Prefer a name that resolves to it alone.

        Return an empty string for an unused address on one of the networks, and None for any other address.
        """
        for name, addresses in self.hosts.items():
            if address in addresses and is_domain_name(name):
                return name
        zones = [zone for zone in self.zones if zone.covers(address)]
        ambiguous = ""
        for name in (name for zone in zones for name in zone.names_of(address) if is_domain_name(name)):
            found = [
                each for each in self._find_in_zones(name.lower()) or () if each.version == address.version
            ]
            if found == [address]:
                return name
            if address in found:  # a virtual IP whose name is also another group's alias has no better one
                ambiguous = ambiguous or name
        if address in self.addresses and is_domain_name(self.hostname):
            return self.hostname
        return ambiguous if zones else None


def is_domain_name(name: str) -> bool:
    """Report whether a name without a trailing dot has DNS lengths and only letters, digits and `-_.`."""
    return len(name) <= _MAX_DOMAIN_LENGTH and _DOMAIN_NAME.fullmatch(name) is not None


def check_names(names: Sequence[str]) -> None:
    """Raise InvalidArgument unless an endpoint can have these DNS names."""
    if sum(len(each) + 2 for each in names) > MAX_NAMES_BYTES or not all(map(is_domain_name, names)):
        raise InvalidArgument(
            "the endpoint's DNS names are invalid or too long",
            hint=f"Use the characters a-z A-Z 0-9 _ . - and fewer than {MAX_NAMES_BYTES} in total.",
        )


def select_backends(endpoints: Collection[Endpoint], unconfirmed: Iterable[Endpoint]) -> Backends:
    """Return the addresses that receive new connections for each group, sorted.

    `unconfirmed` endpoints belong to silent nodes, where perhaps only the worker is down. They are used for
    groups with no serving endpoint. Superseded endpoints are the last resort: a withdrawal can arrive before
    the announcement of the replacement, which comes from another node.
    """
    return (
        _addresses_by_group(each for each in endpoints if each.superseded)
        | _addresses_by_group(each for each in unconfirmed if each.serving)
        | _addresses_by_group(each for each in endpoints if each.serving)
    )


def _addresses_by_group(endpoints: Iterable[Endpoint]) -> dict[str, tuple[Address, ...]]:
    addresses: dict[str, list[Address]] = defaultdict(list)
    for endpoint in endpoints:
        addresses[service_mark(endpoint.id)].append(endpoint.ip)
    return {mark: tuple(sorted(ips, key=lambda ip: (ip.version, int(ip)))) for mark, ips in addresses.items()}
