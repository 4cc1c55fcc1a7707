"""A leader that has lost its own network marks no worker down, and still detects workers that fail."""

import asyncio
import math
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.manager.dispatcher.test_dispatcher_liveness import (
    DOWN,
    FIRST_S,
    LIMIT_S,
    READY,
    beat,
    beating,
    in_state,
    swarm,
)

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.manager.dispatcher.liveness import FIND_LEADER_S, Liveness
from swarmnet.manager.dispatcher.uplink import HostUplink, Link

OWN = "node-w1"
CUT_AT = 12


class FakeUplink:
    def __init__(self, link: Callable[[float], Link], recovered: bool) -> None:
        self.now, self._link, self.recovered = 0.0, link, recovered

    def is_local(self, worker: types.Node) -> bool:
        return worker.meta.id == OWN

    def check(self, silent: Sequence[str]) -> Link:
        return self._link(self.now)


def down_until(back: float) -> Callable[[float], Link]:
    return lambda now: Link.DOWN if CUT_AT <= now < back else Link.UNKNOWN


def no_evidence(_: float) -> Link:
    return Link.UNKNOWN


def marked_down(
    workers: int,
    link: Callable[[float], Link],
    beats: list[tuple[float, str]],
    until: float,
    *,
    recovered: bool = False,
) -> dict[str, float]:
    """Replay heartbeats, planning only when that is due. Return when each node was first down."""
    state, uplink = swarm(workers), FakeUplink(link, recovered)
    liveness, due, down = Liveness(uplink), 0.0, dict[str, float]()
    for at, node_id in [*sorted(beats), (until, "")]:
        while due < at:
            uplink.now = now = due
            wanted = local.settle(state, liveness.plan, now=now)
            down |= dict.fromkeys(in_state(state, DOWN) - down.keys(), now)
            due = math.inf if wanted is None else max(wanted, now + 0.01)
        if node_id:
            beat(state, liveness, node_id, at)
    assert len(in_state(state, READY)) == workers - len(down)
    return down


def others(workers: int, first: int, last: int) -> list[tuple[float, str]]:
    """Return the heartbeats of the workers on other hosts, which are not in step."""
    return [
        (at + n % 5, id_) for n in range(2, workers + 1) for at, id_ in beating(f"node-w{n}", first, last)
    ]


@pytest.mark.parametrize("own_is_heard", [True, False], ids=["by loopback", "by the host's address"])
@pytest.mark.parametrize(
    ("workers", "link", "back"),
    [
        (3, no_evidence, 37),
        (3, no_evidence, 290),
        (30, no_evidence, 37),
        (2, down_until(37), 37),
        (2, down_until(900), 900),
        (3, down_until(900), 900),
        (3, down_until(900), 1000),
    ],
)
def test_no_worker_is_marked_down_while_the_leader_is_cut_off(workers, link, back, own_is_heard):
    end = back + 60
    own = beating(OWN, 0, end) if own_is_heard else beating(OWN, 0, 10) + beating(OWN, back + 3, end)
    beats = own + others(workers, 0, 5) + others(workers, back + 5, end)
    assert marked_down(workers, link, beats, end) == {}


def test_link_that_returns_just_before_the_timeout_leaves_time_to_reconnect():
    beats = beating(OWN, 0, 60) + beating("node-w2", 0, 10) + beating("node-w2", 28, 60)
    assert marked_down(2, down_until(22), beats, 60) == {}


@pytest.mark.parametrize(("workers", "link"), [(3, no_evidence), (2, down_until(100))])
def test_leader_that_starts_during_the_outage_marks_no_worker_down(workers, link):
    assert marked_down(workers, link, beating(OWN, 0, 160) + others(workers, 100, 160), 160) == {}


@pytest.mark.parametrize(("workers", "failed"), [(2, "node-w2"), (2, OWN), (3, "node-w2"), (3, OWN)])
def test_worker_that_fails_is_marked_down_after_three_heartbeats(workers, failed):
    beats = [each for each in beating(OWN, 0, 60) + others(workers, 0, 60) if each[1] != failed]
    assert marked_down(workers, no_evidence, beats + beating(failed, 0, 10), 60) == {failed: 10 + LIMIT_S}


@pytest.mark.parametrize("known_at", [0, 19], ids=["other managers", "probes"])
def test_workers_that_fail_together_are_marked_down_if_the_link_works(known_at):
    def link(now: float) -> Link:
        return Link.WORKS if now >= known_at else Link.UNKNOWN

    beats = beating(OWN, 0, 60) + beating("node-w2", 0, 10) + beating("node-w3", 0, 10)
    assert marked_down(3, link, beats, 60) == {"node-w2": 10 + LIMIT_S, "node-w3": 10 + LIMIT_S}


def test_new_leader_that_hears_other_managers_marks_absent_workers_down():
    down = marked_down(3, lambda _: Link.WORKS, beating(OWN, 0, 60), 60)
    assert down == {"node-w2": FIRST_S, "node-w3": FIRST_S}


def test_workers_that_were_lost_with_the_quorum_are_not_waited_for():
    down = marked_down(3, no_evidence, beating(OWN, 0, 60), 60, recovered=True)
    assert down == {"node-w2": FIRST_S, "node-w3": FIRST_S}


def test_workers_that_stay_silent_on_a_link_that_is_up_are_given_up_after_five_minutes():
    beats = beating(OWN, 0, 400) + beating("node-w2", 0, 10) + beating("node-w3", 0, 10)
    assert marked_down(3, no_evidence, beats, 400) == {"node-w2": 310, "node-w3": 310}


@pytest.mark.parametrize(
    ("workers", "link", "wait_s"), [(2, down_until(100), FIRST_S), (3, no_evidence, FIND_LEADER_S)]
)
def test_worker_that_failed_during_the_outage_is_marked_down_after_it(workers, link, wait_s):
    returning = [each for each in others(workers, 97, 200) if each[1] != "node-w2"]
    down = marked_down(workers, link, beating(OWN, 0, 200) + others(workers, 0, 5) + returning, 200)
    assert down == {"node-w2": pytest.approx(100 + wait_s, abs=1)}


@pytest.mark.parametrize("were_heard", [True, False], ids=["running leader", "restarted leader"])
@pytest.mark.parametrize(("link", "stand_in"), [(Link.UNKNOWN, OWN), (Link.DOWN, "")])
def test_own_worker_stands_in_unless_the_fault_is_known_to_be_the_leaders(link, stand_in, were_heard):
    state, liveness = swarm(3), Liveness(FakeUplink(lambda _: link, recovered=False))
    for node_id in ("node-w2", "node-w3") if were_heard else ():
        liveness.record_contact(node_id, 0)
    for now in range(int(LIMIT_S) + 1):
        assert not any(node.absence for node in state.all(types.Node))
        liveness.record_contact(OWN, now)
        local.settle(state, liveness.plan, now=now)
    excused = {
        n.meta.id: n.stand_in_node_id for n in state.all(types.Node) if n.absence == types.ABSENCE_EXCUSED
    }
    assert excused == {"node-w2": stand_in, "node-w3": stand_in}


def test_worker_is_local_by_the_managers_report_or_by_its_address():
    uplink = HostUplink("m1", "192.0.2.1", lambda: False, recovered=False)
    nodes = (
        local.node("a", 2, host_manager_id="m1"),
        local.node("b", 1),
        local.node("c", 3, host_manager_id="m2"),
    )
    assert [uplink.is_local(each) for each in nodes] == [True, True, False]


def test_other_managers_prove_that_the_link_works():
    links = [
        HostUplink("m1", "127.0.0.1", lambda heard=heard: heard, recovered=False).check([])
        for heard in (True, False)
    ]
    assert links == [Link.WORKS, Link.UNKNOWN]


async def test_only_a_refused_probe_proves_that_the_link_works(monkeypatch):
    monkeypatch.setattr("swarmnet.manager.dispatcher.uplink._PROBE_PERIOD_S", 0.1)
    uplink, probed = HostUplink("m1", "127.0.0.1", lambda: False, recovered=False), asyncio.Queue()
    running = asyncio.create_task(uplink.run())
    with socket.socket() as stopped:
        stopped.bind(("127.0.0.1", 0))
        async with (
            asyncio.timeout(TIMEOUT_S),
            await asyncio.start_server(lambda _, writer: probed.put_nowait(writer), "127.0.0.1") as alive,
        ):
            for _ in range(2):  # the second probe follows the first one's result
                assert uplink.check([f"127.0.0.1:{alive.sockets[0].getsockname()[1]}"]) is Link.UNKNOWN
                (await probed.get()).close()
            assert uplink.check([]) is Link.UNKNOWN
            while uplink.check([f"127.0.0.1:{stopped.getsockname()[1]}"]) is not Link.WORKS:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    await cancel_and_wait(running)


_FOLLOW_LINK = """
import subprocess, sys, time
from swarmnet.manager.dispatcher.uplink import HostUplink, Link

def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\\n".join(commands), text=True, check=True)

ip("link add eth0 type veth peer name switch", "link set eth0 up", "link set switch up", "link set lo up")
ip("address add 192.0.2.1/24 dev eth0", "route add default via 192.0.2.254")
uplink = HostUplink("m1", sys.argv[1], lambda: False, recovered=False)
for change, link in (
    ("", Link.UNKNOWN),
    ("link set switch down", Link.DOWN),
    ("link set switch up", Link.UNKNOWN),
    ("address flush dev eth0", Link.DOWN),
):
    ip(change)
    while uplink.check([]) is not link:
        time.sleep(0.02)
"""


@pytest.mark.root
@pytest.mark.parametrize("advertised", ["192.0.2.1", "203.0.113.1"], ids=["own address", "behind NAT"])
def test_link_is_down_without_a_carrier_or_an_address(advertised):
    command = ["unshare", "--net", sys.executable, "-c", _FOLLOW_LINK, advertised]
    subprocess.run(command, check=True, timeout=TIMEOUT_S)
