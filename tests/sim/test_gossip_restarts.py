"""A node's view of other nodes' endpoints while nodes restart, and leave or join the network."""

from dataclasses import replace

import pytest
from tests.sim.cluster import NETWORK, Cluster, Node, signed
from tests.sim.gossip_simulation import run

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.outbox import EndpointsChanged, Event
from swarmnet.worker.network.remote_endpoints import RemoteEndpoints

OBSERVER, OWNER, LAGGING = "n000", "n001", "n002"


class Observer:
    """The worker of OBSERVER. `answers` records the addresses that serve after each of its passes."""

    def __init__(self, seed: int = 1) -> None:
        self.cluster = Cluster(seed, 3)
        self.cluster.on_event = self._on_event
        self.peers = self.cluster.peers
        self.remote = RemoteEndpoints(saved=(), versions=None)
        self.answers: list[set[str]] = [set()]
        assert self.cluster.converges(5.0)
        self.cluster.run(2.0)

    def _on_event(self, node: Node, event: Event) -> None:
        if node.name == OBSERVER and isinstance(event, EndpointsChanged):
            self._reconcile()

    def _reconcile(self) -> None:
        core = self.cluster.nodes[OBSERVER].core
        listed, complete = core.endpoints(NETWORK), core.complete_owners(NETWORK)
        self.remote.update(
            NETWORK, listed, self.peers, complete, self.cluster.now, versions=core.versions(NETWORK)
        )
        known = self.remote.confirmed(NETWORK) + self.remote.unconfirmed(NETWORK)
        self.answers.append({str(each.ip) for each in known if each.serving})

    def list_peers(self, *names: str) -> None:
        self.peers = frozenset(names)
        self.cluster.list_peers(OBSERVER, self.peers)
        self._reconcile()

    def restart(self, *, keep_versions: bool = True) -> None:
        saved = self.remote.to_save()
        self.remote = RemoteEndpoints(saved.endpoints, saved.versions if keep_versions else None)
        self.cluster.crash(OBSERVER)
        self.cluster.start(OBSERVER, versions=self.remote.versions(NETWORK))
        self.list_peers(*self.peers)

    def announce(self, *endpoints: tuple[Endpoint, bytes]) -> None:
        owner = self.cluster.nodes[OWNER]
        owner.published = endpoints
        self.cluster.list_peers(OWNER, self.cluster.peers)
        self.cluster.run(0.2)

    def restart_owner(self, *endpoints: tuple[Endpoint, bytes]) -> None:
        self.cluster.crash(OWNER)
        self.cluster.start(OWNER, published=endpoints)

    def run(self, seconds: float) -> list[set[str]]:
        """Run the cluster, and return the distinct answers since the last call."""
        self.cluster.run(seconds)
        answers, self.answers = self.answers, self.answers[-1:]
        return [each for at, each in enumerate(answers) if not at or each != answers[at - 1]]


def with_removed_endpoints() -> Observer:
    """Return an observer that has seen 10.0.0.1 come and go, and LAGGING has only seen it come."""
    observer = Observer()
    observer.announce(signed(OWNER, "10.0.0.1"))
    observer.cluster.wire.cut = lambda source, target: target == LAGGING
    observer.announce()
    assert observer.run(0.2) == [set(), {"10.0.0.1"}, set()]
    observer.cluster.list_peers(OWNER, frozenset({OBSERVER, LAGGING}))
    observer.list_peers(OBSERVER, LAGGING)
    observer.cluster.wire.cut = None
    return observer


@pytest.mark.parametrize("restarts", [False, True])
def test_lagging_peer_does_not_bring_back_a_former_peers_endpoints(restarts: bool) -> None:
    observer = with_removed_endpoints()
    if restarts:
        observer.restart()
    assert observer.run(25.0) == [set()]
    assert observer.cluster.nodes[LAGGING].core.endpoints(NETWORK), "the lagging peer still has the endpoint"
    observer.list_peers(OBSERVER, OWNER, LAGGING)
    assert observer.run(3.0) == [set()], "the owner is listed again before it hears of that itself"
    observer.announce(signed(OWNER, "10.0.0.2"))
    assert observer.run(0.0) == [set(), {"10.0.0.2"}]


def test_late_update_of_a_former_peer_does_not_count_when_it_is_listed_again() -> None:
    observer = Observer()
    observer.announce(signed(OWNER, "10.0.0.1"))
    observer.list_peers(OBSERVER, LAGGING)
    observer.announce(signed(OWNER, "10.0.0.1"), signed(OWNER, "10.0.0.2"))
    observer.cluster.wire.loss = 1.0
    observer.cluster.list_peers(OWNER, observer.peers)
    observer.cluster.wire.loss = 0.0
    observer.list_peers(OBSERVER, OWNER, LAGGING)
    assert observer.run(3.0) == [set(), {"10.0.0.1"}, set()]


def test_joining_node_ignores_a_former_peers_endpoints() -> None:
    cluster = with_removed_endpoints().cluster
    cluster.peers = frozenset({OBSERVER, LAGGING, "n003"})
    cluster.nodes[LAGGING].core.set_peers(NETWORK, cluster.peers | {OWNER})
    joined = cluster.start("n003")
    assert not cluster.run(10.0, lambda: bool(joined.core.endpoints(NETWORK)))


def test_new_peers_endpoints_count_as_soon_as_it_is_listed() -> None:
    observer = Observer()
    observer.list_peers(OBSERVER, LAGGING)
    observer.announce(signed(OWNER, "10.0.0.1"))
    observer.list_peers(OBSERVER, OWNER, LAGGING)
    assert observer.run(0.0) == [set(), {"10.0.0.1"}]


def test_peer_that_was_unlisted_but_never_left_gets_its_endpoints_back() -> None:
    observer = Observer()
    observer.announce(signed(OWNER, "10.0.0.1"))
    observer.list_peers(OBSERVER, LAGGING)
    observer.list_peers(OBSERVER, OWNER, LAGGING)
    assert observer.run(0.1) == [set(), {"10.0.0.1"}, set(), {"10.0.0.1"}]


@pytest.mark.parametrize("seed", range(1, 7))
def test_running_endpoints_serve_throughout_restarts_at_30_percent_loss(seed: int) -> None:
    """The endpoints need several datagrams, and their history begins before they served."""
    observer = Observer(seed)
    running = [signed(OWNER, f"10.0.0.{number}") for number in range(1, 25)]
    observer.announce(*((replace(each, serving=False), signature) for each, signature in running))
    observer.announce(*running)
    everything = observer.run(1.0)[-1]
    assert len(everything) == len(running)
    observer.cluster.wire.loss = 0.3
    observer.restart()
    assert observer.run(5.0) == [everything]
    for _ in range(3):
        observer.restart_owner(*running)
        assert observer.run(3.0) == [everything]
    observer.restart_owner(*running[1:])
    observer.restart()
    assert observer.run(10.0) == [everything, everything - {"10.0.0.1"}]


@pytest.mark.parametrize("keep_versions", [True, False], ids=["saved", "without versions"])
def test_saved_endpoint_leaves_promptly_if_no_node_knows_of_it(keep_versions: bool) -> None:
    """An owner that starts without endpoints announces nothing until it is asked."""
    observer = Observer()
    observer.announce(signed(OWNER, "10.0.0.1"))
    observer.run(0.0)
    observer.cluster.crash(LAGGING)
    observer.restart_owner()
    observer.restart(keep_versions=keep_versions)
    assert observer.run(1.0) == [{"10.0.0.1"}, set()]


def test_endpoints_of_a_node_that_leaves_the_swarm_end_immediately() -> None:
    observer = Observer()
    observer.announce(signed(OWNER, "10.0.0.1"))
    owner = observer.cluster.nodes[OWNER]
    owner.core.leave(observer.cluster.now)
    observer.cluster.settle(owner)
    assert observer.run(3.0) == [set(), {"10.0.0.1"}, set()]


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_no_removed_endpoint_returns_under_random_faults(seed: int) -> None:
    assert run(seed, 10).violation is None


@pytest.mark.parametrize("survivors", [(), ("10.0.0.1",)])
def test_restarted_owner_gets_back_only_the_endpoints_that_it_renews(survivors: tuple[str, ...]) -> None:
    observer = Observer()
    cluster, listed = observer.cluster, set()
    observer.announce(signed(OWNER, "10.0.0.1"), signed(OWNER, "10.0.0.2"))
    cluster.crash(OWNER)
    cluster.run(5.0)
    core = cluster.nodes[OBSERVER].core
    cluster.on_event = lambda *_: listed.update(str(each.ip) for each in core.endpoints(NETWORK))
    cluster.start(OWNER, published=tuple(signed(OWNER, each) for each in survivors))
    cluster.run(1.0)
    assert listed == set(survivors)
    assert OWNER in core.complete_owners(NETWORK)
