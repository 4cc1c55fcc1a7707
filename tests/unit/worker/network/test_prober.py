"""The blocks and path MTUs that the prober remembers for a tunnel that is created again."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1.dispatcher_pb2 import Assignment
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Peer
from swarmnet.core.network.faults.conditions import kind_name, subject_of
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.paths.path import TICK_S
from swarmnet.core.network.paths.probe import HEADER_BYTES, Probe, decode, encode, greeting, headers, tag
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.network.paths.prober import Prober
from swarmnet.worker.network.paths.traffic import Traffic
from swarmnet.worker.network.report import NetworkReport, Report

VXLAN = "UDP port 4789"
NETWORK = DesiredNetwork("net", 1, 4097, 4789, False, (), (Peer("w2", 2, "192.0.2.2"),), Mock())
DESIRED = Desired("w1", 1, "192.0.2.1", (NETWORK,))


class Worker:
    """A prober that receives no probes."""

    def __init__(self, file):
        self.reports = [[]]
        self.sockets = Mock(
            listen=AsyncMock(side_effect=frozenset),
            receive=list,
            sources=AsyncMock(return_value=[]),
            stray_frames=AsyncMock(return_value=[]),
        )
        self.underlay_mtu = AsyncMock(return_value=1500)
        self.prober = Prober(
            self.sockets,
            self.underlay_mtu,
            file,
            may_fall_back=True,
            gossip_port=7946,
            wake=Mock(),
            report=self.reports.append,
            notify=Mock(),
            behind_nat=False,
        )

    async def run(self, seconds, peer=State.ALIVE, desired=DESIRED):
        """Tick with the peer in the given gossip state, and return what is then reported as blocked."""
        report = Report({each.id: NetworkReport() for each in desired.networks})
        self.prober.adjust(desired, frozenset())
        self.prober.applied(desired, report, lambda: [Rumor("w2", "", 1, peer)])
        for _ in range(int(seconds / TICK_S)):
            await self.prober.tick()
            await asyncio.sleep(0)
        return [subject_of(each) for each in self.reports[-1]]


@pytest.mark.parametrize("restart", [False, True], ids=["reassigned", "restarted"])
@pytest.mark.parametrize(
    ("no_gossip_s", "gossip_s", "remembered"),
    [
        pytest.param(30, 0, [], id="link lost"),
        pytest.param(30, 3, [], id="gossip returns first"),
        pytest.param(30, 25, [VXLAN], id="only gossip returns"),
        pytest.param(2, 0, [VXLAN], id="brief suspicion"),
    ],
)
async def test_a_lost_link_is_not_remembered_as_a_block(tmp_path, restart, no_gossip_s, gossip_s, remembered):
    worker = Worker(tmp_path / "paths.json")
    await worker.run(30 - no_gossip_s)
    await worker.run(no_gossip_s, State.SUSPECT)
    assert VXLAN in await worker.run(gossip_s)
    if restart:
        worker = Worker(tmp_path / "paths.json")
    else:
        alone = tuple(replace(each, peers=()) for each in DESIRED.networks)
        await worker.run(1, desired=replace(DESIRED, networks=alone))
    assert await worker.run(1) == remembered
    assert await worker.run(25) == [VXLAN]


@pytest.mark.parametrize(("drained", "path_mtu"), [((), 700), (("w2",), 0), (("w1", "w2"), 700)])
def test_only_a_drained_node_follows_the_path_to_a_drained_peer(tmp_path, drained, path_mtu):
    (file := tmp_path / "paths.json").write_text('[1500, {"w2 192.0.2.2 plain": [0, 0, 700]}, []]')
    peer = {"node_id": "w2", "drained": "w2" in drained}
    assigned, _ = split_assignment(Assignment(drained="w1" in drained, networks=[{"peers": [peer]}]))
    adjusted = Worker(file).prober.adjust(DESIRED, frozenset(), assigned.mtu_exempt)
    assert (adjusted.networks[0].peers[0].path_mtu, adjusted.gossip_port) == (path_mtu, 7946)


@pytest.mark.parametrize("index", [0, 2])
@pytest.mark.parametrize("lost_s", [5, 12])
async def test_probes_do_not_move_to_a_new_network_which_the_peer_may_lack(tmp_path, index, lost_s):
    worker = Worker(tmp_path / "paths.json")
    await worker.run(lost_s)
    worker.sockets.send.reset_mock()
    new = replace(NETWORK, id="new", index=index, vni=4200)
    await worker.run(2, desired=replace(DESIRED, networks=(NETWORK, new)))
    expected = headers(NETWORK.vni, DESIRED.node_index)
    assert {each.args[1][: len(expected)] for each in worker.sockets.send.call_args_list} == {expected}


async def test_only_a_running_peers_tunnel_is_dead_and_a_restart_remembers_it(tmp_path):
    worker = Worker(tmp_path / "paths.json")
    await worker.run(10, State.SUSPECT)
    assert not worker.prober.dead_peers(encrypted=False)
    await worker.run(4)
    assert worker.prober.dead_peers(encrypted=False) == {"w2"}
    worker = Worker(tmp_path / "paths.json")
    for _ in range(2):
        assert [worker.prober.dead_peers(encrypted=each) for each in (False, True)] == [{"w2"}, set()]
        await worker.run(1)


@pytest.mark.parametrize(("peer", "wait_s"), [(State.ALIVE, 15), (State.DEAD, 6)])
async def test_starts_wait_a_bounded_time_for_a_tunnel_through_nat(tmp_path, peer, wait_s):
    peers = Peer("w2", 2, "192.0.2.2", translated=True), Peer("w3", 3, "192.0.2.3")
    desired = replace(DESIRED, networks=(replace(NETWORK, encrypted=True, peers=peers),))
    worker = Worker(tmp_path / "paths.json")
    for seconds, awaited in ((0, {"w2"}), (wait_s - 1, {"w2"}), (1, set())):
        await worker.run(seconds, peer, desired)
        assert worker.prober.opening_peers() == awaited


@pytest.mark.parametrize("length", [24, 28, 29])
async def test_a_greeting_counts_with_the_padding_of_any_release(tmp_path, length):
    worker = Worker(tmp_path / "paths.json")
    await worker.run(1)
    worker.prober.adjust(DESIRED, frozenset(), greeted=frozenset({"net"}))
    worker.sockets.receive = lambda: [greeting(None, "w2", "w1", "net")[:length]]
    await worker.prober.tick()
    assert worker.prober.greetings.heard == {"net": {2}}


@pytest.mark.parametrize(("networks", "within_s"), [(1, 2), (8, 2), (101, 8)])
def test_traffic_or_an_unreadable_counter_is_seen_on_every_network(networks, within_s):
    counts = dict.fromkeys(map(str, range(networks)), 0)
    traffic = Traffic(counts.get)
    traffic.set_networks({id_: (Peer(id_, 2, "192.0.2.2"),) for id_ in counts})
    for count, is_seen in ((0, False), (1, True), (1, False), (None, True), (None, True)):
        counts.update(dict.fromkeys(counts, count))
        seen = set().union(*map(traffic.tick, range(int(within_s / TICK_S))))
        assert seen == (set(counts) if is_seen else set())


async def test_probes_continue_while_the_data_path_is_busy(tmp_path):
    worker, idle = Worker(tmp_path / "paths.json"), asyncio.Event()

    async def read_when_idle(_address):
        await idle.wait()
        return 1400

    await worker.run(1)
    worker.underlay_mtu.side_effect = read_when_idle
    for mtu in (1500, 1500, 1400):
        if mtu == 1400:
            idle.set()
        worker.sockets.send.reset_mock()
        await asyncio.wait_for(worker.run(10), TIMEOUT_S)
        datagram = worker.sockets.send.call_args.args[1]
        assert decode(datagram.removeprefix(headers(NETWORK.vni, DESIRED.node_index))).interface_mtu == mtu


async def test_a_slow_setup_does_not_use_up_the_wait_for_a_tunnel_through_nat(tmp_path):
    peers = (Peer("w2", 2, "192.0.2.2", translated=True),)
    desired = replace(DESIRED, networks=(replace(NETWORK, encrypted=True, peers=peers),))
    worker = Worker(tmp_path / "paths.json")
    worker.prober.adjust(desired, frozenset())
    for _ in range(int(60 / TICK_S)):
        await worker.prober.tick()
    for seconds, awaited in ((14, {"w2"}), (1, set())):
        await worker.run(seconds, desired=desired)
        assert worker.prober.opening_peers() == awaited


@pytest.mark.parametrize(("overflows", "kinds"), [(False, ["packet_loss"]), (True, [])])
async def test_gaps_are_packet_loss_unless_the_own_socket_overflowed(tmp_path, overflows, kinds):
    worker, numbers = Worker(tmp_path / "paths.json"), iter(range(1, 255, 2))

    def receive():
        worker.sockets.overflows += overflows
        probe = Probe(*[0] * 11)._replace(interface_mtu=1500, number=next(numbers))
        return [tag(None, "w2", "w1", encrypted=False) + encode(probe)]

    worker.sockets.overflows, worker.sockets.receive = 0, receive
    await worker.run(10)
    assert list(map(kind_name, worker.reports[-1])) == kinds


async def test_a_full_sending_socket_leaves_no_gap(tmp_path):
    worker = Worker(tmp_path / "paths.json")
    worker.sockets.send.return_value = False
    await worker.run(10)
    first, *later = (decode(e.args[1][HEADER_BYTES:]).number for e in worker.sockets.send.call_args_list)
    assert set(later) == {first}
