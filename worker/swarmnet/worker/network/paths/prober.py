"""Probing of the tunnels to all peers. The results go to the network reconciler and to operators."""

from __future__ import annotations

import asyncio
import json
import pathlib
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import NodeNotice
from swarmnet.core.network.conditions import describe
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    Fallback,
    Peer,
    without_stale_peers,
)
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.paths.path import BLOCKED_TICKS, TICK_S, Path
from swarmnet.core.network.paths.probe import TAG_BYTES, decode, tag
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.datapath.report import Report
from swarmnet.worker.network.paths.greetings import Greetings
from swarmnet.worker.network.paths.sockets import Device, ProbeSockets
from swarmnet.worker.network.paths.tunnel import Carrier, Tunnel, blocked, carrier_of, condition

log = structlog.get_logger()

_NETWORKS_PER_TUNNEL: Final = 2
"""One carries the probes. The other is tried if they are lost, since the first may be broken on the peer."""
_SOCKET_CHECK_TICKS: Final = 2
_MTU_CHECK_TICKS: Final = 10
_RESTART_TICKS: Final = 10
"""The time that a restarted worker gets between its first gossip and its first probe."""
_REMEMBER_TICKS: Final = 120
"""The time for which a removed tunnel stays blocked. An update of a service removes tunnels briefly."""
_MAX_PACKET_BYTES: Final = 65535

_Saved = dict[str, tuple[int, int, int]]
"""The fallback state, the measured limit and the peer's interface MTU, by tunnel name."""


class Prober:
    """Probes each peer through one plain and one encrypted network.

    `file` keeps the results across restarts. `gossip_port` is 0 with a cluster store. `wake` requests a pass
    of the reconciler, `report` receives all conditions, and `notify` an event for each that begins or ends.
    """

    def __init__(
        self,
        sockets: ProbeSockets,
        underlay_mtu: Callable[[str], Awaitable[int | None]],
        file: pathlib.Path,
        *,
        may_fall_back: bool,
        gossip_port: int,
        wake: Callable[[], None],
        report: Callable[[list[types.NodeCondition]], None],
        notify: Callable[[Iterable[NodeNotice]], None],
    ) -> None:
        self._sockets, self._underlay_mtu, self._file = sockets, underlay_mtu, file
        self._may_fall_back, self._gossip_port = may_fall_back, gossip_port
        self._wake, self._report, self._notify = wake, report, notify
        self._mtu, self._saved, self._saved_blocked = _load(file)
        self._was_blocked = dict.fromkeys(self._saved_blocked, _REMEMBER_TICKS)
        """The tick until which each absent tunnel starts as blocked, by name."""
        self._address = ""
        self._inputs: object = None
        self._tunnels: dict[tuple[Peer, bool], Tunnel] = {}
        self._by_tag: dict[bytes, Tunnel] = {}
        self._peers: dict[str, Peer] = {}
        self._networks: set[Device] = set()
        self._carriers: dict[Device, Carrier] = {}
        self._listening: frozenset[Device] = frozenset()
        self.greetings = Greetings()
        self._members: Callable[[], Iterable[Rumor]] = tuple
        self._absent: dict[str, int] = {}
        """The number of ticks for which each peer has not been a live member."""
        self._boots: dict[str, int] = {}
        """The ID of each live member's process."""
        self._last_boots: dict[str, int] = {}
        self._restarting: dict[str, int] = {}
        """The tick until which each restarted peer may still be starting."""
        self._down: frozenset[str] = frozenset()
        self._excused: dict[str, int] = {}
        """The tick until which silence is no fault of the path, for each peer that is or was down."""
        self._unreachable: dict[str, int] = {}
        """The tick until which silence may be due to a lost link, for each peer that gossip has lost too."""
        self._results: dict[tuple[str, bool], tuple[Fallback, int]] = {}
        self._conditions: dict[bytes, types.NodeCondition] = {}
        self._ticks = 0
        self._outdated = asyncio.Event()

    def adjust(
        self,
        desired: Desired,
        probed: frozenset[str],
        down: frozenset[str],
        mtu_exempt: frozenset[str] = frozenset(),
        greeted: frozenset[str] = frozenset(),
    ) -> Desired:
        """Return `desired` with the gossip port, and each peer's fallback and path MTU.

        `greeted` has the IDs of the networks that wait for greetings. The other sets are NetworkAssignment's.
        """
        self._address, self._down = desired.address, down
        inputs = probed, greeted, [(each.id, each.port, each.plain, each.peers) for each in desired.networks]
        if inputs != self._inputs:
            self._inputs, distinct = inputs, without_stale_peers(desired)
            self.greetings.set_networks(distinct, greeted)
            self._set_tunnels(distinct, probed)
        for tunnel in self._tunnels.values():
            tunnel.requested = tunnel.path.fallback
        networks = desired.networks
        if self._results:
            networks = tuple(self._with_results(each, mtu_exempt) for each in networks)
        return replace(desired, networks=networks, gossip_port=self._gossip_port)

    def applied(self, desired: Desired, report: Report, members: Callable[[], Iterable[Rumor]]) -> None:
        """Take the outcome of applying what `adjust` returned, and the source of the current member list."""
        carriers = {}
        for network in (form for each in desired.networks for form in each.forms()):
            device, state = Device(network.id, network.port), report.networks.get(network.id)
            if state is None or state.absent or device not in self._networks:
                continue
            if not network.encrypted or (state.sending and network.id not in report.lost_keys):
                carriers[device] = carrier_of(desired, network, state.sending)
        changed = carriers != self._carriers or any(
            e.applied is not e.requested for e in self._tunnels.values()
        )
        self._carriers, self._members = carriers, members
        if changed:
            for tunnel in self._tunnels.values():
                tunnel.applied = tunnel.requested
            self._outdated.set()

    async def run(self) -> None:
        """Probe until cancelled."""
        with closing(self._sockets):
            while True:
                if not (self._tunnels or self._was_blocked):
                    await self._outdated.wait()
                await self.tick()
                await asyncio.sleep(TICK_S)

    async def tick(self) -> None:
        """Read the probes that have arrived, send those that are due, and publish any changes."""
        self._ticks += 1
        self._was_blocked = {name: until for name, until in self._was_blocked.items() if until > self._ticks}
        changed = await self._refresh()
        for payload in self._sockets.receive():
            if (sender := self._by_tag.get(payload[:TAG_BYTES])) and (probe := decode(payload)):
                sender.path.receive(probe)
            else:
                self.greetings.receive(payload, self._ticks)
        usable = {device: each for device, each in self._carriers.items() if device in self._listening}
        if self.greetings.tick(self._ticks, usable, self._sockets):
            self._wake()
        self._read_members()
        changed |= self._count_absences()
        changed |= self._update_unreachable()
        mtu, absent = self._mtu, self._absent | self._restarting
        for tunnel in self._tunnels.values():
            path = tunnel.path
            if mtu and tunnel.carriers and (probes := path.tick(mtu, tunnel.peer.node_id not in absent)):
                tunnel.send(probes, self._sockets)
            if (state := (path.blocked, path.fallback, path.search.limit, path.peer_mtu)) != tunnel.published:
                tunnel.published, changed = state, True
        if changed:
            self._publish()

    def _set_tunnels(self, desired: Desired, probed: frozenset[str]) -> None:
        shared: dict[tuple[Peer, bool], list[Device]] = {}
        forms = (form for each in desired.networks for form in each.forms())
        # A network that is being prepared comes last, because a peer may lack its encrypted tunnel.
        for network in sorted(forms, key=lambda each: (each.is_preparing, each.index)):
            device = Device(network.id, network.port)
            for peer in network.peers:
                if peer.node_id in probed:
                    shared.setdefault((peer, network.encrypted), []).append(device)
        removed = (each for key, each in self._tunnels.items() if key not in shared)
        self._was_blocked |= dict.fromkeys(self._blocked(removed), self._ticks + _REMEMBER_TICKS)
        self._tunnels = {key: self._tunnels.get(key) or self._new_tunnel(desired, *key) for key in shared}
        for key, tunnel in self._tunnels.items():
            tunnel.networks = shared[key][:_NETWORKS_PER_TUNNEL]
        self._by_tag = {each.peer_tag: each for each in self._tunnels.values()}
        self._peers = {peer.node_id: peer for peer, _ in shared}
        self._networks = {device for each in self._tunnels.values() for device in each.networks}
        self._networks |= self.greetings.devices
        self._update_results()
        self._outdated.set()

    def _new_tunnel(self, desired: Desired, peer: Peer, encrypted: bool) -> Tunnel:
        encap = desired.encap or peer.encap
        falls_back = self._may_fall_back and encrypted and not encap
        secret = desired.pair_key.secret_with(peer.pair_key) if desired.pair_key and peer.pair_key else None
        path = Path(
            encrypted=encrypted, may_fall_back=falls_back, ipv6=":" in peer.address, seed=secrets.randbits(16)
        )
        own_tag = tag(secret, desired.node_id, peer.node_id, encrypted=encrypted)
        peer_tag = tag(secret, peer.node_id, desired.node_id, encrypted=encrypted)
        tunnel = Tunnel(peer, encrypted, encap, path, own_tag, peer_tag)
        fallback, path.search.limit, path.peer_mtu = self._saved.get(tunnel.name, (0, 0, 0))
        path.fallback = Fallback(fallback) if falls_back else Fallback.NONE
        if self._was_blocked.pop(tunnel.name, 0):
            path.assume_blocked()
        return tunnel

    def _blocked(self, tunnels: Iterable[Tunnel]) -> list[str]:
        """Return the names of the tunnels that are silent although their peer is up and reachable."""
        explained = self._excused.keys() | self._unreachable.keys()
        return [each.name for each in tunnels if each.path.blocked and each.peer.node_id not in explained]

    def _with_results(self, network: DesiredNetwork, mtu_exempt: frozenset[str]) -> DesiredNetwork:
        def result_of(node_id: str) -> tuple[Fallback, int] | None:
            own = self._results.get((node_id, network.encrypted))
            if network.plain is None or (plain := self._results.get((node_id, False))) is None:
                return own
            return (own[0], own[1] or plain[1]) if own else plain  # the new tunnel has yet to measure it

        results = ((each, result_of(each.node_id)) for each in network.peers)
        peers = (
            replace(each, fallback=got[0], path_mtu=0 if each.node_id in mtu_exempt else got[1])
            if got
            else each
            for each, got in results
        )
        return replace(network, peers=tuple(peers))

    async def _refresh(self) -> bool:
        """Follow changes of the tunnels, their devices and the interface's MTU. Report any change."""
        before, outdated = (self._mtu, self._listening), self._outdated.is_set()
        self._outdated.clear()
        if outdated or self._ticks % _SOCKET_CHECK_TICKS == 0:
            self._listening = await self._sockets.listen(self._carriers)
        if self._listening and (outdated or self._ticks % _MTU_CHECK_TICKS == 0):
            with suppress(OSError):  # the reconciler reports it
                self._mtu = min(await self._underlay_mtu(self._address) or self._mtu, _MAX_PACKET_BYTES)
        if not (outdated or self._outdated.is_set()) and before == (self._mtu, self._listening):
            return False
        usable = self._listening & self._carriers.keys()
        senders = {each.by_policy for each in self._carriers.values()}
        for tunnel in self._tunnels.values():
            tunnel.carriers = [self._carriers[id_] for id_ in tunnel.networks if id_ in usable]
            if tunnel.applied is not Fallback.NONE:
                senders.update(sender for each in tunnel.carriers for sender in (each.native, each.in_udp))
        self._sockets.keep_senders(senders)
        return True

    def _read_members(self) -> None:
        alive, last = State.ALIVE, self._last_boots
        boots = {each.node_id: each.boot for each in self._members() if each.state is alive}
        self._restarting = {id_: until for id_, until in self._restarting.items() if until > self._ticks}
        if boots != self._boots:
            restarted = (id_ for id_, boot in boots.items() if last.get(id_, boot) != boot)
            self._restarting |= dict.fromkeys(restarted, self._ticks + _RESTART_TICKS)
            self._boots = boots
            self._last_boots = {id_: boot for id_, boot in last.items() if id_ in self._peers} | boots

    def _count_absences(self) -> bool:
        """Count a tick for each peer that is not a live member. Report whether a condition may change."""
        before, absent = self._absent, self._peers.keys() - self._boots.keys()
        self._absent = {id_: before.get(id_, 0) + 1 for id_ in absent}
        excused, down = self._excused, self._down if self._gossip_port else absent
        self._excused = {id_: until for id_, until in excused.items() if until > self._ticks}
        self._excused |= dict.fromkeys(down, self._ticks + BLOCKED_TICKS)
        changed = absent != before.keys() or excused.keys() != self._excused.keys()
        return changed or BLOCKED_TICKS in self._absent.values()

    def _update_unreachable(self) -> bool:
        """Track the peers that have been absent for longer than a restart takes. Report any change."""
        before, lost = self._unreachable, (id_ for id_, n in self._absent.items() if n > _RESTART_TICKS)
        self._unreachable = {id_: until for id_, until in before.items() if until > self._ticks}
        self._unreachable |= dict.fromkeys(lost, self._ticks + BLOCKED_TICKS)
        return before.keys() != self._unreachable.keys()

    def _update_results(self) -> bool:
        before, self._results = self._results, {}
        for (peer, encrypted), tunnel in self._tunnels.items():
            if (result := (tunnel.path.fallback, tunnel.path.mtu(self._mtu))) != (Fallback.NONE, 0):
                self._results[peer.node_id, encrypted] = result
        return self._results != before

    def _publish(self) -> None:
        if self._update_results():
            self._wake()
        self._save()
        before, self._conditions = self._conditions, {e.SerializeToString(): e for e in self._observe()}
        if before.keys() == self._conditions.keys():
            return
        self._report(list(self._conditions.values()))
        ended = (
            e for key, e in before.items() if key not in self._conditions and e.peer_node_id in self._peers
        )
        began = (e for key, e in self._conditions.items() if key not in before)
        self._notify([*(_notice(each, "ended: ") for each in ended), *map(_notice, began)])

    def _observe(self) -> Iterator[types.NodeCondition]:
        for tunnel in self._tunnels.values():
            yield from tunnel.conditions(expects_probes=tunnel.peer.node_id not in self._excused)
        for id_, peer in self._peers.items():
            if id_ not in self._excused and self._absent.get(id_, 0) >= BLOCKED_TICKS:
                yield blocked(peer, types.TRANSPORT_GOSSIP, self._gossip_port)
            results = (self._results.get((id_, encrypted)) for encrypted in (False, True))
            if mtus := [each[1] for each in results if each and each[1]]:
                # ESP measures in steps of 4 bytes; within one step, the plain tunnel's result is exact.
                yield condition(types.CONDITION_KIND_NARROW_PATH, peer, min(mtus, key=lambda mtu: mtu // 4))

    def _save(self) -> None:
        saved = {
            each.name: (each.path.fallback.value, each.path.search.limit, each.path.peer_mtu)
            for each in self._tunnels.values()
            if (each.peer.node_id, each.encrypted) in self._results
        }
        names = self._blocked(self._tunnels.values())
        if (saved, names) != (self._saved, self._saved_blocked):
            self._saved, self._saved_blocked = saved, names
            try:
                replace_file(self._file, json.dumps([self._mtu, saved, names]).encode(), durable=False)
            except OSError as error:
                log.warning("failed to save the results of path probes", error=str(error))


def _notice(about: types.NodeCondition, prefix: str = "") -> NodeNotice:
    reason = prefix + describe(about, "this node").message
    return NodeNotice(action="path", peer_node_id=about.peer_node_id, reason=reason)


def _load(file: pathlib.Path) -> tuple[int, _Saved, list[str]]:
    """Return the interface MTU, results and blocked tunnels. Without a valid file, probes find them again."""
    try:
        mtu, saved, names = json.loads(file.read_bytes())
        results = {name: (Fallback(a).value, int(b), int(c)) for name, (a, b, c) in saved.items()}
        return int(mtu), results, list(map(str, names))
    except (OSError, ValueError, TypeError, AttributeError):
        return 0, {}, []
