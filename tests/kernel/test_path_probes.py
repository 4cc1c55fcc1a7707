"""Path probes through real tunnels, with ticks given by the test."""

import subprocess
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

import pytest
from tests.kernel.hosts import (
    NETWORK,
    PLAIN_PORT,
    PREPARED,
    RETIRED,
    SWITCHED,
    Lab,
    desired,
    exchange,
    task_id,
    task_ip,
)

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import Fallback
from swarmnet.core.network.faults.conditions import kind_name, subject_of
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.paths.prober import Prober
from swarmnet.worker.network.paths.sockets import ProbeSockets

BOTH_VERSIONS = pytest.mark.parametrize("version", [4, 6])
VXLAN, GOSSIP = "UDP port 4789", "TCP and UDP port 7946"


class Worker:
    """A host's prober, connected to its data path as the network reconciler does."""

    def __init__(self, host, other, flush, *, encrypted):
        self.flush = flush
        self.host, self.wanted = host, desired(host, other, encrypted=encrypted)
        self.members = [Rumor(other.name, "", 1, State.ALIVE)]
        self.down = frozenset()
        self.sockets = ProbeSockets(host.datapath.network_namespace)
        self.restart()

    def restart(self, *, may_fall_back=True, gossip_port=7946):
        self.sockets.close()
        self.reports, self.notices = [[]], []
        self.prober = Prober(
            self.sockets,
            self.host.datapath.underlay_mtu,
            self.host.lab.directory / f"{self.host.name}.json",
            may_fall_back=may_fall_back,
            gossip_port=gossip_port,
            wake=lambda: setattr(self, "woken", True),
            report=self.reports.append,
            notify=self.notices.extend,
            behind_nat=False,
        )
        self.apply()

    def apply(self, **changes):
        first, *others = self.wanted.networks
        self.wanted = replace(self.wanted, networks=(replace(first, **changes), *others))
        adjusted = self.prober.adjust(self.wanted, self.down)
        self.prober.applied(adjusted, self.host.apply(adjusted), lambda: self.members)
        self.peer, self.woken = next(iter(adjusted.networks[0].peers), None), False

    def send_to(self, other, size=1):
        """Send one datagram between the tasks. Its receiver is bound, so that nothing comes back."""
        with (
            self.host.task_socket(task_id(self.host)) as sender,
            other.host.task_socket(task_id(other.host)) as receiver,
        ):
            sender.sendto(bytes(size), (task_ip(other.host), receiver.getsockname()[1]))
            self.flush()

    def run(self, *argv):
        self.host.here(lambda: subprocess.run(argv, check=True))

    def drop(self, match, action="-A"):
        tool = "ip6tables" if ":" in self.host.address else "iptables"
        tool += "-legacy" if self.host.datapath.firewall == "iptables-legacy" else "-nft"
        self.run(tool, "-w", action, "OUTPUT", "-p", *match.split(), "-j", "DROP")

    @property
    def conditions(self):
        return [each.mtu or subject_of(each) or kind_name(each) for each in self.reports[-1]]


@contextmanager
def flusher(lab, *, encrypted):
    """Yield a function that waits for the packets in flight, by a round trip between two more hosts.

    The kernel delivers decrypted packets from a work queue that all namespaces share. Ticks without pauses
    can outrun the queue, and the prober would take the delay for loss.
    """
    one, two = lab.host("w3"), lab.host("w4")
    for host, other in ((one, two), (two, one)):
        host.apply(desired(host, other, encrypted=encrypted))
    with one.task_socket(task_id(one)) as sender, two.task_socket(task_id(two)) as receiver:
        yield lambda: exchange(sender, receiver, task_ip(two))


@pytest.fixture
def pair(tmp_path):
    with ExitStack() as stack:

        def make(version=4, *, encrypted=False):
            lab = stack.enter_context(closing(Lab(tmp_path, version)))
            hosts = lab.host("w1"), lab.host("w2")
            flush = stack.enter_context(flusher(lab, encrypted=encrypted))
            workers = [Worker(*each, flush, encrypted=encrypted) for each in (hosts, hosts[::-1])]
            for each in workers:
                stack.callback(each.sockets.close)
            with hosts[0].underlay_socket(9) as one, hosts[1].underlay_socket(9) as two:
                one.sendto(b"resolves the neighbour", two.getsockname())
                two.recv(100)
            run(5, *workers)
            return workers

        yield make


def run(seconds, *workers):
    for each in workers * 2 * seconds:
        each.host.run(each.prober.tick())
        each.flush()
        if each.woken:
            each.apply()


def narrow(worker, mtu):
    """Make the underlay silently drop larger packets to the worker, and return the largest that passes."""
    netlink = worker.host.lab.netlink
    netlink.execute(rt.set_mtu(rt.index_of(netlink, worker.host.name), mtu))
    other = next(each for each in worker.host.lab.hosts if each is not worker.host)
    headers = 48 if ":" in other.address else 28
    with other.underlay_socket(9) as sender, worker.host.underlay_socket(9) as receiver:
        for size in (mtu + 4, mtu):  # some kernels' bridges leave room for a VLAN tag
            sender.sendto(bytes(size - headers), receiver.getsockname())
        return len(receiver.recv(2000)) + headers


@pytest.mark.parametrize("mesh", [None, frozenset()], ids=["ordinary", "ingress"])
def test_the_receiver_reports_a_blocked_port_until_it_opens(pair, mesh):
    one, two = pair()
    one.apply(mesh=mesh)
    one.drop("udp --dport 4789")
    run(25, one, two)
    assert (one.conditions, two.conditions) == ([], [VXLAN])
    assert (two.reports[-1][0].kind, two.reports[-1][0].peer_node_id) == (types.CONDITION_KIND_BLOCKED, "w1")
    one.drop("udp --dport 4789", "-D")
    run(5, one, two)
    assert two.conditions == []
    assert [(each.action, each.reason[:6]) for each in two.notices] == [
        ("path", "UDP po"),
        ("path", "ended:"),
    ]


def test_a_block_stays_reported_through_a_restart_and_a_brief_absence_of_the_peer(pair):
    one, two = pair()
    one.drop("udp --dport 4789")
    run(25, one, two)
    two.restart()
    run(1, one, two)
    assert two.conditions == [VXLAN]
    present = two.wanted.networks[0].peers
    for absent_s, conditions in ((5, [VXLAN]), (65, [])):
        for peers, seconds in (((), absent_s), (present, 1)):
            two.apply(peers=peers)
            run(seconds, one, two)
        assert two.conditions == conditions
    run(25, one, two)
    two.restart()
    one.drop("udp --dport 4789", "-D")
    run(5, one, two)
    assert two.conditions == []


def test_silence_is_reported_unless_the_peer_is_down(pair):
    one, _ = pair()
    one.members = []
    run(25, one)
    assert one.conditions == [VXLAN, GOSSIP]
    for one.down in (frozenset({"w2"}), frozenset()):  # a returning peer gets time, too
        one.apply()
        run(15, one)
        assert one.conditions == []
    one.restart(gossip_port=0)
    run(30, one)
    assert one.conditions == []


def test_probes_survive_a_replaced_device_and_a_network_that_the_peer_lacks(pair):
    one, two = pair()
    two.run("nsenter", f"--net={two.host.datapath.network_namespace(NETWORK)}", "ip", "link", "del", "vx0")
    two.host.run(two.host.datapath.reconcile())
    (shared,) = one.wanted.networks
    one.wanted = replace(one.wanted, networks=(replace(shared, index=2), replace(shared, id="other", vni=9)))
    one.apply()
    run(60, one, two)
    assert one.reports == two.reports == [[]]


def test_probes_count_only_with_the_pairs_own_secret(pair):
    one, two = pair()
    keys = [PairKey(SecretBytes(bytes([n]) * 32)) for n in (1, 2, 3)]
    for second, conditions in ((keys[1], []), (keys[2], [VXLAN])):
        for worker, own, other in ((one, keys[0], keys[1]), (two, second, keys[0])):
            worker.wanted = replace(worker.wanted, pair_key=own)
            worker.apply(peers=(replace(worker.peer, pair_key=other.public),))
            worker.restart()
        run(25, one, two)
        assert one.conditions == conditions


@BOTH_VERSIONS
@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.kernel)])
def test_the_path_mtu_is_found_kept_over_a_restart_and_raised(pair, version, encrypted):
    one, two = pair(version, encrypted=encrypted)
    mtu = narrow(two, 1400)
    one.send_to(two)
    run(25, one, two)
    assert one.conditions == [mtu]
    one.restart()
    assert one.peer.path_mtu == mtu
    narrow(two, 1500)
    run(25, one, two)
    assert (one.conditions, one.peer.path_mtu) == ([], 0)


@pytest.mark.parametrize("traffic", ["lost", "refused by the host", "in reverse"])
@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.kernel)])
def test_an_idle_path_is_measured_once_any_shared_network_has_traffic(pair, encrypted, traffic):
    one, two = pair(encrypted=encrypted)
    for each in (one, two):  # two more networks, which take the plain probes
        (used,) = each.wanted.networks
        plain = replace(used, encrypted=False, port=PLAIN_PORT, index=0, endpoints=())
        others = (replace(plain, id=f"other{vni}", vni=vni) for vni in (8, 9))
        each.wanted = replace(each.wanted, networks=(used, *others))
        each.restart()
    run(45, one, two)
    mtu = narrow(two, 1400)
    run(25, one, two)
    assert one.conditions == []
    if traffic == "refused by the host":
        one.drop("udp --sport 49152:49407")
    if traffic == "in reverse":
        two.send_to(one)
    else:
        one.send_to(two, 1380)
    if traffic == "refused by the host":
        one.drop("udp --sport 49152:49407", "-D")
    run(9, one, two)
    assert (one.conditions, one.peer.path_mtu) == ([mtu], mtu)


@pytest.mark.kernel
@BOTH_VERSIONS
def test_the_fallback_lasts_through_restarts_and_rotations_until_esp_works(pair, version):
    one, two = pair(version, encrypted=True)
    one.drop("50")
    run(9, one, two)
    assert (one.conditions, two.conditions) == (["esp_in_udp"], [])
    one.restart()
    assert one.peer.fallback is Fallback.SENDING
    mtu = narrow(two, 1400)
    for live in (PREPARED, SWITCHED, RETIRED):
        for each in (one, two):
            each.apply(epochs=replace(each.wanted.networks[0].epochs, live=live))
        run(25, one, two)
        assert one.conditions == ["esp_in_udp", mtu]
    one.drop("udp --dport 4500")
    run(25, one, two)
    assert two.conditions[:2] == ["IP protocol 50 (ESP)", "UDP port 4500"]
    one.drop("50", "-D")
    run(70, one, two)
    assert one.peer.fallback is two.peer.fallback is Fallback.NONE


@pytest.mark.kernel
def test_no_fallback_is_prepared_for_a_restarting_peer_or_against_the_option(pair):
    one, two = pair(encrypted=True)
    (member,) = one.members
    for one.members in ([member.in_state(State.SUSPECT)], [member._replace(boot=2)]):
        run(4, one)
    assert one.peer.fallback is Fallback.NONE
    one.restart(may_fall_back=False)
    two.drop("50")
    run(25, one, two)
    assert (one.peer.fallback, one.conditions) == (Fallback.NONE, ["IP protocol 50 (ESP)"])
