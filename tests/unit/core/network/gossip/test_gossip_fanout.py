import pytest

from swarmnet.core.network.gossip.broadcast import Fanout
from swarmnet.core.network.gossip.members import Member, Rumor, State


def members(names: list[str], me: str) -> list[Member]:
    return [Member(Rumor(name, "10.0.0.1:7946", 1, State.ALIVE), 0.0) for name in names if name != me]


def fanout_graph(size: int, degree: int = 3) -> dict[str, list[str]]:
    """Return each node's first-round targets in a cluster of the given size."""
    names = [f"n{index:04}" for index in range(size)]
    return {me: [each.node_id for each in Fanout(me).of(members(names, me), degree)] for me in names}


def hops(graph: dict[str, list[str]], origin: str) -> int:
    """Return the number of hops from `origin` to all nodes. Fail if any node is never reached."""
    reached, frontier, taken = {origin}, {origin}, 0
    while len(reached) < len(graph):
        frontier = {to for each in frontier for to in graph[each]} - reached
        assert frontier
        reached |= frontier
        taken += 1
    return taken


@pytest.mark.parametrize("size", [2, 3, 4, 5, 6, 7, 8, 9, 10, 27, 28, 49, 50, 81, 100, 200, 500])
@pytest.mark.parametrize("degree", [2, 3])
def test_all_nodes_are_reached_within_log_n_hops(size: int, degree: int) -> None:
    graph = fanout_graph(size, degree)
    least = next(taken for taken in range(20) if degree**taken >= size)
    for origin in list(graph)[:: max(size // 25, 1)]:
        assert hops(graph, origin) <= least + 1


@pytest.mark.parametrize("size", [5, 50, 200])
def test_out_degree_is_fixed_and_in_degree_is_similar(size: int) -> None:
    graph = fanout_graph(size)
    for me, reached in graph.items():
        assert len(set(reached)) == len(reached) == 3
        assert me not in reached
    times = [sum(name in reached for reached in graph.values()) for name in graph]
    assert min(times) >= 2
    assert max(times) <= 5


def test_small_cluster_sends_to_all_members() -> None:
    assert fanout_graph(3) == {
        "n0000": ["n0001", "n0002"],
        "n0001": ["n0000", "n0002"],
        "n0002": ["n0000", "n0001"],
    }


def test_targets_change_with_the_membership() -> None:
    fanout = Fanout("n0000")
    before = fanout.of(members([f"n{index:04}" for index in range(10)], "n0000"), 3)
    after = fanout.of(members([f"n{index:04}" for index in range(4, 20)], "n0000"), 3)
    assert not {each.node_id for each in before} & {each.node_id for each in after}
