"""A manager that rejoins with an empty disk does not vote for candidates that rely on its old promises."""

import shutil
from pathlib import Path

import pytest
from tests.unit.raft_replay import Net

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.entries import Change
from swarmnet.manager.raft.member import Member

B = Member("B", "B", "B")


def change(net: Net, change: Change) -> None:
    net["A"].engine.change(change, lambda _error: None, lambda _error: None)
    net["A"].step()


async def with_b_rejoined(folder: Path, *, has_join_entry: bool) -> Net:
    """Return a cluster in which B was removed, erased and added again while C was offline."""
    net = Net("ABCDE", folder)
    net["A"].campaign()
    net.settle()
    net["A"].put(b"known to all")
    net.settle()
    change(net, Change(remove=True, member=B))
    net.settle("ADE")
    net.kill("B")
    shutil.rmtree(folder / "B")
    change(net, Change(remove=False, member=B))
    if has_join_entry:
        net.joined_at["B"] = net["A"].stored.journal.admission_of("B")
    net.start("B")
    for other in "ACDE":
        net[other].connect("B")
    net.settle("ADE")
    net.drop_all()
    return net


def sent_types(net: Net, source: str, target: str) -> set[str | None]:
    """Return the types of the queued messages from `source` to `target`, except age reports."""
    messages = map(raft.RaftMessage.FromString, net.queues[source, target])
    return {each.WhichOneof("body") for each in messages if not each.HasField("age")}


def sent_after_pre_vote(net: Net) -> set[str | None]:
    """Return the message types that B sends to D after all peers have granted its pre-vote."""
    net["B"].miss_leader()
    for other in "ADE":
        net["B"].engine._election.record_grant(other, net["B"].raft.term)
    net["B"].step()
    return sent_types(net, "B", "D")


@pytest.mark.parametrize("has_join_entry", [True, False])
async def test_rejoined_manager_votes_only_for_candidates_with_its_join_entry(
    tmp_path: Path, has_join_entry: bool
) -> None:
    net = await with_b_rejoined(tmp_path, has_join_entry=has_join_entry)
    net["B"].forget_leader()
    net["C"].miss_leader()
    net.deliver("C", "B")
    assert ("pre_vote" in sent_types(net, "B", "C")) is not has_join_entry
    net.drop_all()
    net["C"].campaign()
    net.deliver("C", "B")
    assert ("vote" in sent_types(net, "B", "C")) is not has_join_entry


async def test_rejoined_manager_does_not_campaign_before_it_has_its_join_entry(tmp_path: Path) -> None:
    net = await with_b_rejoined(tmp_path, has_join_entry=True)
    assert sent_after_pre_vote(net) == {"pre_vote_request"}
    net.settle("ABDE", 10)
    assert net["B"].applied == [b"known to all"]
    net.drop_all()
    assert "vote_request" in sent_after_pre_vote(net)


async def test_join_position_survives_a_restart(tmp_path: Path) -> None:
    net = await with_b_rejoined(tmp_path, has_join_entry=True)
    net["B"].step()
    net.kill("B")
    net.start("B")
    assert net["B"].stored.journal.joined_at == net.joined_at["B"]
    assert net["B"].raft.term >= net["A"].raft.term
