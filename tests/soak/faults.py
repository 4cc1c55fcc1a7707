"""Fault injection: killed daemons, leader changes, disconnections, full disks, address and clock changes.

Faults are injected one at a time, so that a failure can be attributed. The last manager and the last worker
are never killed, so that they show any growth over the whole run.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import grpc
from tests.faults import fill_disk, free_disk, move_to_own_disk
from tests.soak.actors import TIMEOUT_S, Actor, Context, WaitTimeout
from tests.soak.clock import Clocks
from tests.soak.journal import Check
from tests.soak.objects import have_retired
from tests.waiting import eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.lab import Host

DISKS_FILLED: Final = "disks filled"
WITHOUT_MANAGERS: Final = "workers restarted without managers"
_BRIEF_PAUSE_S: Final = (1.0, 3.0)
_DEAD_S: Final = (0.1, 3.0)
_SHORT_S: Final = (0.5, 5.0)
"""Shorter than two heartbeats, so the node must not be marked down."""
_LONG_S: Final = (22.0, 40.0)
_DISK_BYTES: Final = 32 * 1024 * 1024
_POLL_S: Final = 0.1
_STEP_S: Final = (30.0, 2700.0)
"""Certificates tolerate one hour of clock skew."""
_STEPPED_S: Final = (10.0, 45.0)
_ADDRESS_DETECTION_S: Final = 10.0
_SPARE: Final = 70
"""The offset from a host's address to its alternative address, in the last octet."""


class Faults(Actor):
    name = "fault"
    pause_s = (3.0, 12.0)

    def __init__(self, context: Context, clocks: Clocks | None) -> None:
        super().__init__(context)
        self._clocks = clocks
        self._kinds: dict[Callable[[], None], int] = {
            self._kill_worker: 6,
            self._kill_manager: 4,
            self._kill_leader: 2,
            self._move_leader: 3,
            self._disconnect_briefly: 3,
            self._disconnect_worker: 2,
            self._disconnect_manager: 2,
            self._change_address: 1,
            self._fill_disk: 2,
            self._restart_without_managers: 2,
        }
        if clocks is not None:
            self._kinds[self._step_clock] = 3
        self._first = [self._fill_disk, self._restart_without_managers]
        """The faults that precede the random ones."""

    def shorten(self) -> None:
        """Inject only brief faults, in a fixed order and in quick succession."""
        self.pause_s = _BRIEF_PAUSE_S
        self._first += [self._move_leader, self._kill_leader, self._disconnect_briefly]
        self._first += [self._step_clock] if self._clocks is not None else []
        self._kinds = {self._kill_worker: 1}

    def prepare(self) -> None:
        """Give the first worker a disk that can be filled. Call this before any task exists."""
        host = self.context.workers[0]
        with self._restarted(host):
            move_to_own_disk(self.context.lab, host, _DISK_BYTES)

    def act(self) -> None:
        if self._first:
            self._first.pop(0)()
        else:
            self.rng.choices(list(self._kinds), weights=list(self._kinds.values()))[0]()

    # Daemons

    def _kill_worker(self) -> None:
        with self.context.disruption_lock:
            self._kill(self.rng.choice(self.context.workers[:-1]), "workers killed")

    def _kill_manager(self) -> None:
        self._kill(self.rng.choice(self.context.managers[:-1]), "managers killed")

    def _kill_leader(self) -> None:
        if (leader := self._leader()) not in (None, self.context.managers[-1]):
            assert leader is not None
            self._kill(leader, "leaders killed")

    def _kill(self, host: Host, what: str) -> None:
        dead_s = self.rng.uniform(*_DEAD_S)
        self.journal.record_action(
            what, f"the daemon of {host.name} is killed, for {dead_s:.1f} s", *_subjects(host)
        )
        with self._restarted(host):
            time.sleep(dead_s)

    @contextmanager
    def _restarted(self, host: Host) -> Iterator[None]:
        """Kill the host's daemon, and afterwards start it and wait until it is back in the swarm.

        This counts as an outage, because a start on a busy machine can outlast the heartbeat timeout.
        """
        outage = self.context.outages.begin(host.name, self.journal.now_s())
        with self._killed(host):
            yield
        self._await(host, lambda info: info.state == "active", "is active again")
        outage.end_s = self.journal.now_s()
        self._await_swarm(host)

    @contextmanager
    def _killed(self, *hosts: Host) -> Iterator[None]:
        """Kill the hosts' daemons, and afterwards start them and wait until they respond."""
        with ExitStack() as afterwards:
            for host in hosts:
                self.context.lab.kill(host.name)
                afterwards.callback(self.context.lab.start, host.name, wait=False)
            yield
        for host in hosts:
            self._await(host, lambda info: info.state in ("active", "pending"), "responds again")

    def _restart_without_managers(self) -> None:
        """Restart a worker while no manager runs. The last manager is suspended, since it is never killed."""
        host, (*others, last) = self.rng.choice(self.context.workers[:-1]), self.context.managers
        with self.context.disruption_lock:
            self.journal.record_action(WITHOUT_MANAGERS, f"all managers stop, and {host.name} is restarted")
            outages = [self.context.outages.begin(e.name, self.journal.now_s()) for e in (host, *others)]
            with self._killed(*others), ExitStack() as afterwards:
                self.context.lab.pause(last.name)
                afterwards.callback(self.context.lab.resume, last.name)
                with self._killed(host):
                    time.sleep(_DEAD_S[0])
                time.sleep(self.rng.uniform(*_DEAD_S))
            for each in (*self.context.managers, *self.context.workers):
                self._await_swarm(each)
            for outage in outages:
                outage.end_s = self.journal.now_s()

    def _move_leader(self) -> None:
        self.journal.record_action("leaders moved", "leadership is transferred")
        self.retry_call(
            self.client.TransferLeadership, control.TransferLeadershipRequest(), "leadership is transferred"
        )

    def _leader(self) -> Host | None:
        view = self.retry_call(self.client.ListNodes, control.ListNodesRequest(), "nodes are listed")
        leads = {each.node.hostname for each in view.nodes if each.manager_status == "Leader"}
        return next((host for host in self.context.managers if host.name in leads), None)

    # Disks

    def _fill_disk(self) -> None:
        """Keep a worker's state disk full for a whole rotation of all keys."""
        host = self.context.workers[0]
        with self.context.disruption_lock:
            self.journal.record_action(DISKS_FILLED, f"the disk of {host.name} is full", host.name)
            period = self.cache.full_disks.begin(host.name, self.journal.now_s())
            try:
                fill_disk(host)
                old = {id_: each.epochs[-1].number for id_, each in list(self.cache.scopes.items())}
                self.context.extra_rotations += 1
                self.retry_call(self.client.RotateKeys, control.RotateKeysRequest(), "all keys are rotated")
                self.wait(lambda: have_retired(self.cache.scopes, old), "keys rotate despite a full disk")
            finally:
                free_disk(host)
                period.end_s = self.journal.note(f"the disk of {host.name} has space", host.name).at_s

    # Links and addresses

    def _disconnect_briefly(self) -> None:
        host = self.rng.choice((*self.context.managers, *self.context.workers))
        self._disconnect(host, self.rng.uniform(*_SHORT_S), "hosts cut off shortly")

    def _disconnect_worker(self) -> None:
        """Disconnect a worker for long enough that it is marked down and its tasks are replaced."""
        host = self.rng.choice(self.context.workers)
        self._disconnect(host, self.rng.uniform(*_LONG_S), "workers cut off")

    def _disconnect_manager(self) -> None:
        host = self.rng.choice(self.context.managers)
        self._disconnect(host, self.rng.uniform(*_LONG_S), "managers cut off")

    def _disconnect(self, host: Host, duration_s: float, what: str) -> None:
        with self.context.disruption_lock:
            now_s = self.journal.now_s()
            outage = self.context.outages.begin(host.name, now_s) if duration_s >= _LONG_S[0] else None
            self.journal.record_action(
                what, f"{host.name} is disconnected for {duration_s:.1f} s", *_subjects(host)
            )
            self.context.lab.disconnect(host.name)
            time.sleep(duration_s)
            self.context.lab.connect(host.name)
            self.journal.note(f"{host.name} is back on the network", *_subjects(host))
            if outage is not None:
                outage.end_s = self.journal.now_s()
            self._await_swarm(host)

    def _change_address(self) -> None:
        """Replace a worker's address as DHCP would, removing the old one first.

        Restart the worker, as an operator would, if it does not adopt the new address automatically.
        """
        host = self.rng.choice(self.context.workers[:-1])
        with self.context.disruption_lock:
            node = self.cache.node(host.name)
            assert node is not None
            prefix, _, last = host.address.rpartition(".")
            spare = f"{prefix}.{int(last) + _SPARE}"
            new = host.address if node.data_path_address == spare else spare
            self.journal.record_action("addresses changed", f"{host.name} gets the address {new}", host.name)
            change = f"ip addr flush dev eth0 scope global; ip addr add {new}/24 dev eth0"
            self.context.lab.run(host.name, ["sh", "-c", change])

            def known() -> bool:
                now = self.cache.node(host.name)
                return now is not None and now.data_path_address == new

            if not self.cache.until(known, _ADDRESS_DETECTION_S):
                self._kill(host, "workers started again for their new address")
            self.wait(known, f"{host.name} is known at its new address", host.name)

    # Clocks

    def _step_clock(self) -> None:
        """Step a host's clock, and restore it after a while."""
        assert self._clocks is not None
        host = self.rng.choice((*self.context.managers, *self.context.workers))
        offset_s = self.rng.choice((-1, 1)) * self.rng.uniform(*_STEP_S)
        self.journal.record_action(
            "clocks stepped", f"the clock of {host.name} steps by {offset_s:.0f} s", *_subjects(host)
        )
        self._clocks.step(host.name, offset_s)
        self.context.stopping.wait(self.rng.uniform(*_STEPPED_S))
        self.journal.note(f"the clock of {host.name} is restored", *_subjects(host))
        self._clocks.step(host.name, 0.0)

    # Recovery

    def _await_swarm(self, host: Host) -> None:
        """Wait until the host is connected to a manager and, for a worker, is reported as ready."""
        if host.kind == "worker":
            self._await(host, lambda info: bool(info.manager_id), "has a manager")
            self.wait(
                lambda: (now := self.cache.node(host.name)) and now.state == types.NODE_STATE_READY,
                f"{host.name} is ready",
                host.name,
            )
        else:
            self._await(host, lambda info: bool(info.manager_id), "knows the leader")

    def _await(self, host: Host, condition: Callable[[local_pb2.LocalInfo], bool], what: str) -> None:
        with grpc.insecure_channel(f"unix:{self.context.lab.socket(host)}") as channel:

            def holds() -> bool:
                return condition(LocalStub(channel).GetInfo(local_pb2.GetInfoRequest(), timeout=5))

            try:
                eventually(holds, what, TIMEOUT_S, every_s=_POLL_S, ignoring=(grpc.RpcError,))
            except (AssertionError, grpc.RpcError):
                self.journal.fault(Check.WAIT, f"{host.name} {what}", host.name)
                raise WaitTimeout(what) from None
        self.journal.note(f"{host.name} {what}", *_subjects(host))


def _subjects(host: Host) -> tuple[str, ...]:
    """Return the journal subjects for a fault on `host`. A manager's fault has none: it affects all."""
    return (host.name,) if host.kind == "worker" else ()
