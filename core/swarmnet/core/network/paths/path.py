"""The state of the tunnel to one peer: whether it delivers, its loss and MTU, and the fallback to ESP in UDP.

    NONE -> READY      ESP is silent in either direction, although the peer's worker is alive
    READY -> SENDING   the peer hears the probes in UDP, but not the native ones sent with them
    SENDING -> READY   the peer has heard native ESP for a while, or hears nothing else
    READY -> NONE      both directions have used native ESP for a while

A path is idle while neither end has traffic for the other. It then sends few full-size probes.

Time is counted in ticks, so a worker that stalls does not blame its peers for the silence.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from swarmnet.core.network.datapath.desired import Fallback
from swarmnet.core.network.paths.lanes import Lanes, Offer
from swarmnet.core.network.paths.loss import LossMeter
from swarmnet.core.network.paths.mtu_search import MtuSearch
from swarmnet.core.network.paths.nat_port import NatPort
from swarmnet.core.network.paths.probe import Probe, measures_loss

TICK_S: Final = 0.5
BLOCKED_TICKS: Final = 42
"""Longer than the managers take, by default, to declare a stopped worker down."""
_ENCRYPTED_PERIOD_TICKS: Final = 4
_PLAIN_PERIOD_TICKS: Final = 8
_START_TICKS: Final = 3
"""The time that a new peer gets to install its SAs."""
_DOUBT_TICKS: Final = 3
_DEAD_TICKS: Final = 6
"""The ticks for which probes must be late, each with an urgent probe, before backends are avoided."""
_FLAP_TICKS: Final = 10
"""A shorter absence from gossip only pauses that count: a peer that can only send keeps returning."""
_URGENT_TICKS: Final = 24
_NEXT_NETWORK_TICKS: Final = 12
_UDP_ONLY_PROBES: Final = 3
_SWITCH_TICKS: Final = 11
_HOLD_TICKS: Final = 120
_MAX_HOLD_TICKS: Final = 1800
_BUSY_TICKS: Final = 60
"""The time after its last traffic for which a path is not idle. It covers two full-size probes."""
_MAX_COUNT: Final = 255


class Delivery(IntEnum):
    """Whether traffic arrives in both directions, each in the transport that it uses now.

    Silence changes it only while the peer's worker runs, because a kernel forwards without its worker.
    """

    UNKNOWN = 0
    WORKING = 1
    DEAD = 2


class Findings(NamedTuple):
    """What probes have found out about a path that the data path follows. It outlasts a restart."""

    fallback: Fallback = Fallback.NONE
    limit: int = 0
    peer_mtu: int = 0
    lanes: int = 0
    seen_port: int = 0
    target_port: int = 0
    is_dead: int = 0


class Path:
    """One end of the plain or the encrypted tunnel to a peer. `seed` is a random number.

    `attempt` rises while probes are lost, so that the caller can try another network. `behind_nat` is about
    this host.
    """

    def __init__(
        self,
        *,
        encrypted: bool,
        may_fall_back: bool,
        ipv6: bool,
        seed: int,
        offer: Offer,
        behind_nat: bool,
    ) -> None:
        self.lanes, self.port = Lanes(offer), NatPort(behind_nat=behind_nat)
        self.fallback = Fallback.NONE
        self.search = MtuSearch(1280 if ipv6 else 576, 4 if encrypted else 1, seed % 0xFFFF + 1)
        self.loss = LossMeter(seed)
        self.peer_mtu = 0
        self.blocked = False
        self.delivery = Delivery.UNKNOWN
        self.attempt = 0
        self._may_fall_back = may_fall_back
        self._period = _ENCRYPTED_PERIOD_TICKS if encrypted else _PLAIN_PERIOD_TICKS
        self._late = self._period + 2
        self._now = 0
        self._send_at = self._heard_at = _START_TICKS
        self._udp_heard_at = -_MAX_COUNT
        self._has_heard = self._was_blocked = False
        self._udp_only = self._heard_trial = self._heard_size = 0
        self._peer_silence = self._peer_udp_silence = 0
        self._peer_fallen_back = self._peer_hears = False
        self._doubt = 0
        """The number of consecutive ticks in which a live peer's probes, or ours to it, were late."""
        self._failing = 0
        """The same, but only for the transports that carry the traffic."""
        self._alive_at = self._lost_at = self._needed_at = self._returned_at = 0
        self._hold = _HOLD_TICKS
        self._busy_until = self._woken_at = 0
        self._peer_idle = False

    def mtu(self, interface_mtu: int) -> int:
        """Return the path MTU if it is known to be below the interface's, otherwise 0."""
        mtu = min(self.search.limit or self.peer_mtu, self.peer_mtu)
        return mtu if mtu < interface_mtu else 0

    @property
    def findings(self) -> Findings:
        port, is_dead = self.port, self.delivery is Delivery.DEAD
        return Findings(
            self.fallback, self.search.limit, self.peer_mtu, self.lanes.used, port.seen, port.target, is_dead
        )

    def resume(self, found: Findings) -> None:
        """Continue from the findings of a previous process."""
        self.search.limit, self.peer_mtu, self.lanes.used = found.limit, found.peer_mtu, found.lanes
        self.port.seen, self.port.target = found.seen_port, found.target_port
        self.fallback = found.fallback if self._may_fall_back else Fallback.NONE
        self.delivery = Delivery.DEAD if found.is_dead else Delivery.UNKNOWN

    def doubt_esp(self) -> None:
        """Expect an answer to the first probes at once, because most routers with NAT drop ESP."""
        self._heard_at = _START_TICKS - self._late

    def assume_blocked(self) -> None:
        """Count as blocked until a probe arrives, because the tunnel that this one replaces was blocked."""
        self.blocked = self._was_blocked = True
        self.delivery = Delivery.DEAD

    def note_traffic(self) -> None:
        """Note that this host may have sent traffic to the peer, whether or not it arrived."""
        self._wake()
        self._busy_until = self._now + _BUSY_TICKS

    def receive(self, probe: Probe) -> None:
        now = self._now
        if probe.lane:
            if self.lanes.hear(now, probe.lane - 1):
                self._send_at = now
            return
        if probe.trial != self._heard_trial:
            self._heard_trial, self._heard_size = probe.trial, 0
        if probe.size:
            self._heard_size = max(self._heard_size, probe.size)
            return
        self._was_blocked = False
        if measures_loss(probe):
            self.loss.hear(now, probe.number)
        if probe.in_udp:
            self._udp_heard_at, self._udp_only = now, min(self._udp_only + 1, _MAX_COUNT)
            is_news = self._udp_only == _UDP_ONLY_PROBES
        else:
            is_news = not self._has_heard or now - self._heard_at >= self._late
            self._heard_at, self._udp_only, self._has_heard = now, 0, True
        if probe.urgent or is_news:
            self._send_at = now
        self.peer_mtu = max(probe.interface_mtu, self.search.floor)
        self._peer_silence, self._peer_fallen_back = probe.silence, probe.fallen_back
        self._peer_udp_silence = probe.udp_silence
        self._peer_hears = min(probe.silence, probe.udp_silence) < self._late
        if not probe.idle:
            self._wake()
        self._peer_idle = probe.idle
        self.lanes.answer(now, probe.offer, probe.lanes_heard)
        self.search.answer(now, probe.heard_trial, probe.heard_size)
        if self.fallback is not Fallback.NONE:
            self._choose_transport(probe)

    def tick(self, interface_mtu: int, alive: bool) -> list[Probe]:
        """Advance by TICK_S, and return the probes to send. `alive` means that the peer's worker runs."""
        self._now = now = self._now + 1
        silence = now - self._heard_at
        late = silence >= self._late or self._peer_silence >= self._late
        if (
            late
            or self._doubt
            or self.blocked
            or self._peer_fallen_back
            or self.fallback is not Fallback.NONE
        ):
            self._assess(late, alive)
        self._follow_delivery(alive)
        if self.port.seen:
            is_quiet = now - max(self._heard_at, self._udp_heard_at) >= self._late
            self.port.tick(is_alive=alive, is_quiet=is_quiet, is_heard=self._peer_hears)
        search = self.search
        # One direction can begin to fail long after the other.
        fresh = self._doubt > 0 and (self._doubt <= _URGENT_TICKS or self._late <= silence <= _URGENT_TICKS)
        urgent = fresh or 0 < self._failing <= _URGENT_TICKS or (search.searching and search.is_due(now))
        urgent |= now == self._woken_at or (self.loss.wants_probes and alive and not self._failing)
        if now < self._send_at and not urgent:
            return []
        self._send_at = now + self._period
        ceiling = min(interface_mtu, self.peer_mtu)
        is_due = ceiling and search.is_due(now) and not (self._is_idle() and search.may_rest(now, ceiling))
        sizes = search.begin_trial(now, ceiling) if is_due else []
        sending = self.fallback is Fallback.SENDING
        probe = Probe(
            False,
            sending,
            urgent or not self.peer_mtu,
            min(silence, _MAX_COUNT) if self._has_heard else _MAX_COUNT,
            min(now - self._udp_heard_at, _MAX_COUNT),
            self._udp_only,
            interface_mtu,
            search.trial,
            self._heard_trial,
            self._heard_size,
            0,
            0,
            self.lanes.offer,
            self.lanes.heard(now) if self.lanes.count else 0,
            now >= self._busy_until,
            self.loss.take_number(),
        )
        both = self.fallback is not Fallback.NONE and (self._doubt or sending or self._peer_fallen_back)
        small = [probe._replace(in_udp=True), probe] if both else [probe]
        small += (probe._replace(lane=each + 1) for each in self.lanes.take_due(now))
        return [probe._replace(in_udp=sending, size=each) for each in sizes] + small if sizes else small

    def _is_idle(self) -> bool:
        return self._peer_idle and self._now >= self._busy_until

    def _wake(self) -> None:
        """Measure an idle path in the next tick, because it may have narrowed unnoticed."""
        if self._is_idle():
            self._woken_at = self._now + 1
            self.search.hurry()

    def _follow_delivery(self, alive: bool) -> None:
        inbound = self._now - (self._udp_heard_at if self._peer_fallen_back else self._heard_at)
        outbound = self._peer_udp_silence if self.fallback is Fallback.SENDING else self._peer_silence
        if alive:
            self._alive_at = self._now
        if inbound >= self._late or outbound >= self._late:
            self._failing = self._failing + alive if self._now - self._alive_at < _FLAP_TICKS else 0
            if self._failing >= _DEAD_TICKS:
                self.delivery = Delivery.DEAD
        elif self._has_heard or self._peer_fallen_back:
            self._failing, self.delivery = 0, Delivery.WORKING

    def _assess(self, late: bool, alive: bool) -> None:
        now = self._now
        quiet = now - max(self._heard_at, self._udp_heard_at)
        self.blocked = quiet >= BLOCKED_TICKS or self._was_blocked
        self._doubt = self._doubt + 1 if late and alive else 0
        if quiet >= 2 * self._late:  # without reports, nothing shows that ESP works
            self._lost_at = now
        if self._doubt and self._doubt % _NEXT_NETWORK_TICKS == 0 and self.fallback is not Fallback.SENDING:
            self.attempt += 1
        if self._doubt >= _DOUBT_TICKS or self._peer_fallen_back or self.fallback is Fallback.SENDING:
            self._needed_at = now
            if self.fallback is Fallback.NONE and self._may_fall_back:
                self.fallback = Fallback.READY
        elif not late and now - self._needed_at >= _HOLD_TICKS:
            self.fallback = Fallback.NONE

    def _choose_transport(self, probe: Probe) -> None:
        now = self._now
        if probe.silence >= self._late:
            hears_udp = probe.udp_only >= _UDP_ONLY_PROBES and probe.udp_silence < self._late
            if hears_udp and probe.silence >= _SWITCH_TICKS:
                self._lost_at = now
                if self.fallback is Fallback.READY:
                    relapse = self._returned_at and now - self._returned_at < _MAX_HOLD_TICKS
                    self._hold = min(2 * self._hold, _MAX_HOLD_TICKS) if relapse else _HOLD_TICKS
                    self.fallback = Fallback.SENDING
        elif self.fallback is Fallback.SENDING and (
            now - self._lost_at >= self._hold or probe.udp_silence >= 3 * self._late
        ):
            self.fallback, self._returned_at = Fallback.READY, now
