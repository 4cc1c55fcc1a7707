"""What happens to hosts: daemons killed, leaders moved, cables pulled, addresses and clocks changed.

One at a time, so that it is known what was to blame. The last host of each kind keeps its daemon for the
whole run: what grows in an hour is seen there.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

import grpc
from tests.soak.clock import Clocks
from tests.soak.hands import TIMEOUT_S, Hand, Stage, Stuck
from tests.soak.journal import Check

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.cli.lab import cables
from swarmnet.cli.lab.instance import Host

_DEAD_S: Final = (0.1, 3.0)
_SHORT_S: Final = (0.5, 5.0)
"""Less than two heartbeats: nobody may be given up for it."""
_LONG_S: Final = (22.0, 40.0)
_LOOK_S: Final = 0.1
_STEP_S: Final = (30.0, 2700.0)
"""Certificates bear an hour."""
_STEPPED_S: Final = (10.0, 45.0)
_BY_ITSELF_S: Final = 10.0
_SPARE: Final = 70
"""Added to the last number of an address for the other one that the host can have."""


class Faults(Hand):
    name = "fault"
    pause_s = (3.0, 12.0)

    def __init__(self, stage: Stage, clocks: Clocks | None) -> None:
        super().__init__(stage)
        self._clocks = clocks
        self._kinds: dict[Callable[[], None], int] = {
            self._kill_worker: 6,
            self._kill_manager: 4,
            self._kill_leader: 2,
            self._move_leader: 3,
            self._pull_shortly: 3,
            self._pull_worker: 2,
            self._pull_manager: 2,
            self._change_address: 1,
        }
        if clocks is not None:
            self._kinds[self._step_clock] = 3

    def act(self) -> None:
        self.choose.choices(list(self._kinds), weights=list(self._kinds.values()))[0]()

    # Daemons

    def _kill_worker(self) -> None:
        with self.stage.wires:
            self._kill(self.choose.choice(self.stage.workers[:-1]), "workers killed")

    def _kill_manager(self) -> None:
        self._kill(self.choose.choice(self.stage.managers[:-1]), "managers killed")

    def _kill_leader(self) -> None:
        if (leader := self._leader()) not in (None, self.stage.managers[-1]):
            assert leader is not None
            self._kill(leader, "leaders killed")

    def _kill(self, host: Host, what: str) -> None:
        dead_s = self.choose.uniform(*_DEAD_S)
        silence = self.stage.silences.begin(host.name, self.journal.now_s())
        self.journal.did(what, f"the daemon of {host.name} is killed, for {dead_s:.1f} s", *_about(host))
        self.stage.lab.kill_daemon(host.name)
        self.stage.lab.socket(host).unlink(missing_ok=True)
        time.sleep(dead_s)
        self.stage.lab.start_daemon(host)
        self._await(host, lambda info: info.state == "active", "answers again")
        silence.end_s = self.journal.now_s()
        self._await_swarm(host)

    def _move_leader(self) -> None:
        self.journal.did("leaders moved", "the leader hands over")
        self.ask(self.client.TransferLeadership, control.TransferLeadershipRequest(), "the leader hands over")

    def _leader(self) -> Host | None:
        view = self.ask(self.client.ListNodes, control.ListNodesRequest(), "nodes are listed")
        leads = {each.node.hostname for each in view.nodes if each.manager_status == "Leader"}
        return next((host for host in self.stage.managers if host.name in leads), None)

    # Cables and addresses

    def _pull_shortly(self) -> None:
        host = self.choose.choice((*self.stage.managers, *self.stage.workers))
        self._pull(host, self.choose.uniform(*_SHORT_S), "hosts cut off shortly")

    def _pull_worker(self) -> None:
        """Long enough to be down: its tasks are replaced, and it comes back."""
        host = self.choose.choice(self.stage.workers)
        self._pull(host, self.choose.uniform(*_LONG_S), "workers cut off")

    def _pull_manager(self) -> None:
        host = self.choose.choice(self.stage.managers)
        self._pull(host, self.choose.uniform(*_LONG_S), "managers cut off")

    def _pull(self, host: Host, lasts_s: float, what: str) -> None:
        with self.stage.wires:
            now_s = self.journal.now_s()
            silence = self.stage.silences.begin(host.name, now_s) if lasts_s >= _LONG_S[0] else None
            self.journal.did(what, f"{host.name} is cut off, for {lasts_s:.1f} s", *_about(host))
            cables.disconnect(self.stage.lab, host.name)
            try:
                time.sleep(lasts_s)
            finally:
                cables.connect(self.stage.lab, host.name)
            self.journal.note(f"{host.name} is back on the network", *_about(host))
            if silence is not None:
                silence.end_s = self.journal.now_s()
            self._await_swarm(host)

    def _change_address(self) -> None:
        """As by DHCP: the old one is gone before the new one is there. A worker that does not take the new
        one by itself is started again, as its operator would do."""
        host = self.choose.choice(self.stage.workers[:-1])
        with self.stage.wires:
            node = self.picture.node(host.name)
            assert node is not None
            prefix, _, last = host.address.rpartition(".")
            spare = f"{prefix}.{int(last) + _SPARE}"
            new = host.address if node.data_path_address == spare else spare
            self.journal.did("addresses changed", f"{host.name} gets the address {new}", host.name)
            change = f"ip addr flush dev eth0 scope global; ip addr add {new}/24 dev eth0"
            self.stage.lab.run(host.name, ["sh", "-c", change])

            def known() -> bool:
                now = self.picture.node(host.name)
                return now is not None and now.data_path_address == new

            if not self.picture.until(known, _BY_ITSELF_S):
                self._kill(host, "workers started again for their new address")
            self.wait(known, f"{host.name} is known at its new address", host.name)

    # Clocks

    def _step_clock(self) -> None:
        """A while later it is right again."""
        assert self._clocks is not None
        host = self.choose.choice((*self.stage.managers, *self.stage.workers))
        offset_s = self.choose.choice((-1, 1)) * self.choose.uniform(*_STEP_S)
        self.journal.did(
            "clocks stepped", f"the clock of {host.name} steps by {offset_s:.0f} s", *_about(host)
        )
        self._clocks.step(host.name, offset_s)
        self.stage.over.wait(self.choose.uniform(*_STEPPED_S))
        self.journal.note(f"the clock of {host.name} is right again", *_about(host))
        self._clocks.step(host.name, 0.0)

    # Being well again

    def _await_swarm(self, host: Host) -> None:
        """The host takes part again, as managers and host see it."""
        if host.kind == "worker":
            self._await(host, lambda info: bool(info.manager_id), "has a manager")
            self.wait(
                lambda: (now := self.picture.node(host.name)) and now.state == types.NODE_STATE_READY,
                f"{host.name} is ready",
                host.name,
            )
        else:
            self._await(host, lambda info: bool(info.manager_id), "knows who leads")

    def _await(self, host: Host, holds: Callable[[local_pb2.LocalInfo], bool], what: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        with grpc.insecure_channel(f"unix:{self.stage.lab.socket(host)}") as channel:
            while time.monotonic() < deadline:
                try:
                    if holds(LocalStub(channel).GetInfo(local_pb2.GetInfoRequest(), timeout=5)):
                        self.journal.note(f"{host.name} {what}", *_about(host))
                        return
                except grpc.RpcError:
                    pass
                time.sleep(_LOOK_S)
        self.journal.fault(Check.WAIT, f"{host.name} {what}", host.name)
        raise Stuck(what)


def _about(host: Host) -> tuple[str, ...]:
    """Whom it concerns: what happens to a manager, everybody."""
    return (host.name,) if host.kind == "worker" else ()
