"""Probing of the tunnels to all peers. The results go to the network reconciler and to operators."""

import asyncio
import json
import math
import pathlib
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import NodeNotice
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    Fallback,
    Peer,
    without_stale_peers,
)
from swarmnet.core.network.faults.conditions import describe
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.paths.lanes import Offer
from swarmnet.core.network.paths.path import TICK_S, Delivery, Findings, Path
from swarmnet.core.network.paths.peer import PeerPath, Presence
from swarmnet.core.network.paths.probe import TAG_BYTES, decode, tag
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.paths.binding import Binding, file_beside
from swarmnet.worker.network.paths.greetings import Greetings
from swarmnet.worker.network.paths.sockets import Device, ProbeSockets
from swarmnet.worker.network.paths.traffic import Traffic
from swarmnet.worker.network.paths.tunnel import Carrier, Tunnel, blocked, carrier_of, condition
from swarmnet.worker.network.report import Report

log = structlog.get_logger()

_NETWORKS_PER_TUNNEL: Final = 2
"""One carries the probes. The other is tried if they are lost, since the first may be broken on the peer."""
_SOCKET_CHECK_TICKS: Final = 2
_MTU_CHECK_TICKS: Final = 10
_MTU_WAIT_S: Final = 0.05
_OPENING_TICKS: Final = 30
"""The longest wait for a new tunnel through NAT. It covers the fallback, and the trial of a second port."""
_MAX_PACKET_BYTES: Final = 65535


class _Result(NamedTuple):
    """The fields of `Peer` that probes decide."""

    fallback: Fallback = Fallback.NONE
    path_mtu: int = 0
    lanes: int = 0
    seen_port: int = 0
    target_port: int = 0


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
        behind_nat: bool,
        wake: Callable[[], None],
        report: Callable[[list[types.NodeCondition]], None],
        notify: Callable[[Iterable[NodeNotice]], None],
    ) -> None:
        self._sockets, self._underlay_mtu, self._file = sockets, underlay_mtu, file
        self._may_fall_back, self._gossip_port, self._behind_nat = may_fall_back, gossip_port, behind_nat
        self._wake, self._report, self._notify = wake, report, notify
        self._mtu, self._saved, self._saved_blocked = _load(file)
        self._peers = defaultdict[str, PeerPath](PeerPath)
        for name in self._saved_blocked:
            self._peers[name.partition(" ")[0]].remember_block(name)
        self._address = ""
        self._inputs: object = None
        self._tunnels: dict[tuple[Peer, bool], Tunnel] = {}
        self._by_tag: dict[bytes, Tunnel] = {}
        self._networks: set[Device] = set()
        self._carriers: dict[Device, Carrier] = {}
        self._listening: frozenset[Device] = frozenset()
        self.greetings = Greetings()
        self._binding = Binding(file_beside(file), behind_nat=behind_nat)
        self._traffic = Traffic(sockets.count_sent)
        self._members: Callable[[], Iterable[Rumor]] = tuple
        self._down: frozenset[str] = frozenset()
        self._results: dict[tuple[str, bool], _Result] = {}
        self._conditions: dict[bytes, types.NodeCondition] = {}
        self._dead: frozenset[tuple[str, bool]] = frozenset(
            (name.partition(" ")[0], name.endswith(" encrypted"))
            for name, each in self._saved.items()
            if each.is_dead
        )
        """The peer of each dead tunnel, and whether that is the encrypted one."""
        self._ticks = 0
        self._mtu_reading: asyncio.Future[int | None] | None = None
        self._outdated = asyncio.Event()

    def dead_peers(self, *, encrypted: bool) -> frozenset[str]:
        """Return the IDs of the peers whose plain or encrypted tunnel is dead in either direction."""
        return frozenset(id_ for id_, kind in self._dead if kind == encrypted)

    def opening_peers(self) -> frozenset[str]:
        """Return the IDs of the peers whose new encrypted tunnels have yet to find their way through NAT."""
        return frozenset(each.peer.node_id for each in self._tunnels.values() if each.opens_by)

    def adjust(
        self,
        desired: Desired,
        down: frozenset[str],
        mtu_exempt: frozenset[str] = frozenset(),
        greeted: frozenset[str] = frozenset(),
    ) -> Desired:
        """Return `desired` with the gossip port, and what probes have found out about each peer.

        `greeted` has the IDs of the networks that wait for greetings. The other sets are NetworkAssignment's.
        """
        self._address, self._down = desired.address, down
        shapes = [
            (e.id, e.port, e.plain, e.peers, e.lanes, e.binds_plain, e.policy is None)
            for e in desired.networks
        ]
        inputs = greeted, shapes
        if inputs != self._inputs:
            self._inputs, distinct = inputs, without_stale_peers(desired)
            self.greetings.set_networks(distinct, greeted)
            self._binding.set_networks(distinct.networks)
            self._set_tunnels(distinct)
        for tunnel in self._tunnels.values():
            tunnel.requested = tunnel.path.fallback
        networks = self._binding.adjust(desired)
        if self._results:
            networks = tuple(self._with_results(each, mtu_exempt) for each in networks)
        return replace(desired, networks=networks, gossip_port=self._gossip_port)

    def applied(self, desired: Desired, report: Report, members: Callable[[], Iterable[Rumor]]) -> None:
        """Take the outcome of applying what `adjust` returned, and the source of the current member list."""
        carriers, peers = {}, {}
        for network in (form for each in desired.networks for form in each.forms()):
            device, state = Device(network.id, network.port), report.networks.get(network.id)
            if state is None or state.absent:
                continue
            if network.peers:
                peers[network.id] = network.peers
            if device not in self._networks:
                continue
            if not network.encrypted or (state.sending and network.id not in report.lost_keys):
                carriers[device] = carrier_of(desired, network, state.sending)
        changed = carriers != self._carriers or any(
            e.applied is not e.requested for e in self._tunnels.values()
        )
        self._carriers, self._members = carriers, members
        self._traffic.set_networks(peers)
        for tunnel in self._tunnels.values():
            if tunnel.opens_by == math.inf:
                tunnel.opens_by = self._ticks + _OPENING_TICKS
        if changed:
            for tunnel in self._tunnels.values():
                tunnel.applied = tunnel.requested
            self._outdated.set()

    async def run(self) -> None:
        """Probe until cancelled."""
        try:
            while True:
                if not self._peers:
                    await self._outdated.wait()
                await self.tick()
                await asyncio.sleep(TICK_S)
        finally:
            if self._mtu_reading is not None:
                self._mtu_reading.cancel()
                self._mtu_reading = None
            self._sockets.close()

    async def tick(self) -> None:
        """Read the probes that have arrived, send those that are due, and publish any changes."""
        self._ticks += 1
        if self._inputs is not None and await self._binding.tick(self._by_tag, self._sockets):
            self._wake()
        changed = await self._binding.find_drops(self._sockets)
        changed |= await self._refresh()
        self._receive()
        usable = {device: each for device, each in self._carriers.items() if device in self._listening}
        if self.greetings.tick(self._ticks, usable, self._sockets):
            self._wake()
        changed |= self._follow_peers()
        self._follow_ports()
        busy = self._traffic.tick(self._ticks)
        for tunnel in self._tunnels.values():
            path, is_running = tunnel.path, self._peers[tunnel.peer.node_id].presence is Presence.RUNNING
            if tunnel.peer.node_id in busy:
                path.note_traffic()
            if self._mtu and tunnel.carriers and (probes := path.tick(self._mtu, is_running)):
                tunnel.send(probes, self._sockets)
            if 0 < tunnel.opens_by < math.inf and not self._is_worth_waiting_for(tunnel):
                tunnel.opens_by = 0
                self._wake()
            state = path.blocked, path.findings, path.lanes.obstacle, path.loss.is_lossy
            if state != tunnel.published:
                tunnel.published, changed = state, True
        if changed:
            self._publish()

    def _receive(self) -> None:
        overflows = self._sockets.overflows
        for payload in self._sockets.receive():
            if (sender := self._by_tag.get(payload[:TAG_BYTES])) and (probe := decode(payload)):
                sender.path.receive(probe)
            else:
                self.greetings.receive(payload, self._ticks)
        if self._sockets.overflows != overflows:  # a full socket drops the newest frames
            for tunnel in self._tunnels.values():
                tunnel.path.loss.excuse_gap()

    def _is_worth_waiting_for(self, tunnel: Tunnel) -> bool:
        id_ = tunnel.peer.node_id
        is_gone = id_ in self._down or self._peers[id_].presence >= Presence.UNREACHABLE
        return tunnel.path.delivery is not Delivery.WORKING and self._ticks < tunnel.opens_by and not is_gone

    def _set_tunnels(self, desired: Desired) -> None:
        shared: dict[tuple[Peer, bool], list[Device]] = {}
        widest: dict[tuple[Peer, bool], tuple[int, Device | None]] = {}
        forms = (form for each in desired.networks for form in each.forms())
        # A network that is being prepared comes last, because a peer may lack its encrypted tunnel.
        for network in sorted(forms, key=lambda each: (each.is_preparing, each.index)):
            device = Device(network.id, network.port)
            for peer in network.peers:
                shared.setdefault((peer, network.encrypted), []).append(device)
                if len(network.lanes) > widest.get((peer, True), (0,))[0]:
                    widest[peer, True] = len(network.lanes), device
        for gone in (each for key, each in self._tunnels.items() if key not in shared):
            self._peers[gone.peer.node_id].remove(gone.name)
        self._tunnels = {key: self._tunnels.get(key) or self._new_tunnel(desired, *key) for key in shared}
        for key, tunnel in self._tunnels.items():
            tunnel.networks = shared[key][:_NETWORKS_PER_TUNNEL]
            count, tunnel.lane_network = widest.get(key, (0, None))
            tunnel.lane_carrier = None  # until `_refresh`, since the previous one may have fewer lanes
            tunnel.path.lanes.resize(count)
        self._by_tag = {each.peer_tag: each for each in self._tunnels.values()}
        self._networks = {device for each in self._tunnels.values() for device in each.networks}
        self._networks |= self.greetings.devices | {device for _, device in widest.values() if device}
        self._update_results()
        self._outdated.set()

    def _new_tunnel(self, desired: Desired, peer: Peer, encrypted: bool) -> Tunnel:
        encap = desired.encap or peer.encap
        falls_back = self._may_fall_back and encrypted and not encap
        secret = desired.pair_key.secret_with(peer.pair_key) if desired.pair_key and peer.pair_key else None
        is_willing = self._may_fall_back or desired.encap
        path = Path(
            encrypted=encrypted,
            may_fall_back=falls_back,
            ipv6=":" in peer.address,
            seed=secrets.randbits(16),
            offer=Offer.NAT if peer.translated else Offer.READY if is_willing else Offer.OPTION,
            behind_nat=self._behind_nat,
        )
        own_tag = tag(secret, desired.node_id, peer.node_id, encrypted=encrypted)
        peer_tag = tag(secret, peer.node_id, desired.node_id, encrypted=encrypted)
        tunnel = Tunnel(peer, encrypted, encap, path, own_tag, peer_tag)
        path.resume(self._saved.get(tunnel.name, Findings()))
        self._peers[peer.node_id].add(tunnel.name, path)
        if encrypted and (peer.translated or self._behind_nat) and not path.blocked:
            tunnel.opens_by = math.inf
            if falls_back and path.fallback is Fallback.NONE:
                path.doubt_esp()
        return tunnel

    def _with_results(self, network: DesiredNetwork, mtu_exempt: frozenset[str]) -> DesiredNetwork:
        def adjusted(peer: Peer) -> Peer:
            result = self._results.get((peer.node_id, network.encrypted))
            if network.plain is not None and (plain := self._results.get((peer.node_id, False))):
                # The new tunnel has yet to measure the path.
                result = result._replace(path_mtu=result.path_mtu or plain.path_mtu) if result else plain
            if result and peer.node_id in mtu_exempt:
                result = result._replace(path_mtu=0)
            return replace(peer, **result._asdict()) if result else peer

        return replace(network, peers=tuple(map(adjusted, network.peers)))

    async def _refresh(self) -> bool:
        """Follow changes of the tunnels, their devices and the interface's MTU. Report any change."""
        before, outdated = (self._mtu, self._listening), self._outdated.is_set()
        self._outdated.clear()
        if outdated or self._ticks % _SOCKET_CHECK_TICKS == 0:
            self._listening = await self._sockets.listen(self._carriers)
        await self._follow_mtu(is_due=outdated or self._ticks % _MTU_CHECK_TICKS == 0)
        if not (outdated or self._outdated.is_set()) and before == (self._mtu, self._listening):
            return False
        usable = self._listening & self._carriers.keys()
        senders = {each.by_policy for each in self._carriers.values()}
        for tunnel in self._tunnels.values():
            tunnel.set_carriers([self._carriers[id_] for id_ in tunnel.networks if id_ in usable])
            widest = tunnel.lane_network
            tunnel.lane_carrier = self._carriers[widest] if widest and widest in usable else None
            senders.update(tunnel.senders())
        self._sockets.keep_senders(senders)
        return True

    async def _follow_mtu(self, *, is_due: bool) -> None:
        """Read the interface's MTU, but leave a late answer to a later tick.

        The reading waits behind the data path's other work, and peers take a pause in the probes for a block.
        """
        if is_due and self._listening and self._mtu_reading is None:
            self._mtu_reading = asyncio.ensure_future(self._underlay_mtu(self._address))
            await asyncio.wait([self._mtu_reading], timeout=_MTU_WAIT_S if self._mtu else None)
        if self._mtu_reading is not None and self._mtu_reading.done():
            reading, self._mtu_reading = self._mtu_reading, None
            with suppress(OSError):  # the reconciler reports it
                self._mtu = min(reading.result() or self._mtu, _MAX_PACKET_BYTES)

    def _follow_peers(self) -> bool:
        """Advance each peer's record, and report whether a condition may have changed."""
        alive, changed = State.ALIVE, False
        boots = {each.node_id: each.boot for each in self._members() if each.state is alive}
        down = self._down if self._gossip_port else {e.node_id for e, _ in self._tunnels} - boots.keys()
        for id_ in self._peers.keys() | down:
            record = self._peers[id_]
            changed |= record.tick(boots.get(id_), is_down=id_ in down)
            if record.is_idle:
                del self._peers[id_]
        return changed

    def _follow_ports(self) -> None:
        """Tell the paths that use ESP in UDP from which ports the kernel receives it."""
        tunnels = (each for each in self._tunnels.values() if each.encrypted)
        if in_udp := [each for each in tunnels if each.encap or each.applied is not Fallback.NONE]:
            ports = self._sockets.source_ports()
            for tunnel in (each for each in in_udp if each.peer.address in ports):
                tunnel.path.port.see(ports[tunnel.peer.address])

    def _update_results(self) -> bool:
        before, self._results = self._results, {}
        for (peer, encrypted), tunnel in self._tunnels.items():
            path = tunnel.path
            result = _Result(
                path.fallback, path.mtu(self._mtu), path.lanes.used, path.port.seen, path.port.target
            )
            if result != _Result():
                self._results[peer.node_id, encrypted] = result
        return self._results != before

    def _update_delivery(self) -> bool:
        dead = (each for each in self._tunnels.values() if each.path.delivery is Delivery.DEAD)
        before, self._dead = self._dead, frozenset((each.peer.node_id, each.encrypted) for each in dead)
        return self._dead != before

    def _publish(self) -> None:
        if self._inputs is None:  # the saved findings still wait for their tunnels
            return
        if self._update_results() | self._update_delivery():
            self._wake()
        self._save()
        before, self._conditions = self._conditions, {e.SerializeToString(): e for e in self._observe()}
        if before.keys() == self._conditions.keys():
            return
        self._report(list(self._conditions.values()))
        peers = {peer.node_id for peer, _ in self._tunnels}
        ended = (e for key, e in before.items() if key not in self._conditions and e.peer_node_id in peers)
        began = (e for key, e in self._conditions.items() if key not in before)
        self._notify([*(_notice(each, "ended: ") for each in ended), *map(_notice, began)])

    def _observe(self) -> Iterator[types.NodeCondition]:
        yield from self._binding.conditions
        for tunnel in self._tunnels.values():
            yield from tunnel.conditions(expects_probes=self._peers[tunnel.peer.node_id].reports_silence)
        for id_, peer in {each.node_id: each for each, _ in self._tunnels}.items():
            if (record := self._peers[id_]).reports_silence and record.presence is Presence.CUT_OFF:
                yield blocked(peer, types.TRANSPORT_GOSSIP, self._gossip_port)
            results = (self._results.get((id_, encrypted)) for encrypted in (False, True))
            if mtus := [each.path_mtu for each in results if each and each.path_mtu]:
                # ESP measures in steps of 4 bytes; within one step, the plain tunnel's result is exact.
                yield condition(types.CONDITION_KIND_NARROW_PATH, peer, min(mtus, key=lambda mtu: mtu // 4))

    def _save(self) -> None:
        saved = {
            each.name: each.path.findings
            for each in self._tunnels.values()
            if (each.peer.node_id, each.encrypted) in self._results or each.path.delivery is Delivery.DEAD
        }
        names = [name for each in self._peers.values() for name in each.blocked()]
        if (saved, names) != (self._saved, self._saved_blocked):
            self._saved, self._saved_blocked = saved, names
            numbers = {name: (each.fallback.value, *each[1:]) for name, each in saved.items()}
            try:
                replace_file(self._file, json.dumps([self._mtu, numbers, names]).encode(), durable=False)
            except OSError as error:
                log.warning("failed to save the results of path probes", error=str(error))


def _notice(about: types.NodeCondition, prefix: str = "") -> NodeNotice:
    reason = prefix + describe(about, "this node").message
    return NodeNotice(action="path", peer_node_id=about.peer_node_id, reason=reason)


def _load(file: pathlib.Path) -> tuple[int, dict[str, Findings], list[str]]:
    """Return the interface MTU, results and blocked tunnels. Without a valid file, probes find them again."""
    try:
        mtu, saved, names = json.loads(file.read_bytes())
        results = {name: Findings(Fallback(first), *map(int, rest)) for name, (first, *rest) in saved.items()}
        return int(mtu), results, list(map(str, names))
    except OSError, ValueError, TypeError, AttributeError:
        return 0, {}, []
