"""Real Raft nodes call fdatasync and fsync before each vote, append reply and commit."""

import shutil
from contextlib import closing

import pytest
from tests.support.power import Power, write_tree
from tests.support.waiting import retry, until
from tests.unit.raft_cluster import KEK, cluster

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.node import RaftNode
from swarmnet.manager.raft.storage import directory

pytestmark = pytest.mark.slow


def record_promises(power, monkeypatch):
    """Return a dict that gets the sender's durable files at the first moment of each promise."""
    promises, transmit, apply = {}, RaftNode.transmit, RaftNode.apply

    def record(node, kind, value):
        promises.setdefault((me := node._wire.me.node_id, kind, value), power.survivors(me))

    def transmitting(node, messages):
        for peer, message in messages:
            if message.append_reply.success:
                record(node, "reply", message.append_reply.next_index - 1)
            elif message.HasField("vote"):
                record(node, "vote", (message.term, peer))
            elif message.HasField("vote_request"):
                record(node, "campaign", (message.term, node._wire.me.node_id))
        transmit(node, messages)

    def applying(node, index, command):
        if node.is_leader:  # with at most two members, every quorum includes the leader
            record(node, "commit", index)
        apply(node, index, command)

    monkeypatch.setattr(RaftNode, "transmit", transmitting)
    monkeypatch.setattr(RaftNode, "apply", applying)
    return promises


async def test_power_failure_at_any_promise_keeps_it(tmp_path, monkeypatch):
    promises = record_promises(Power(tmp_path, monkeypatch), monkeypatch)
    async with cluster(tmp_path, 1) as group:

        async def transfer():
            await (await group.leader()).node.transfer()

        await group.put(b"alone")
        group.managers[0].node.renew_data_key()
        await until((group.managers[0].directory / "snapshot").exists)
        await group.put(b"after the snapshot")
        second = await group.add()
        await group.put(b"replicated")
        await retry(transfer, SwarmnetError)
        await group.put(b"by the new leader")
        assert second.machine.restored
    monkeypatch.undo()
    assert {kind for _, kind, _ in promises} == {"reply", "vote", "campaign", "commit"}
    for (node_id, kind, value), files in promises.items():
        write_tree(tmp_path / "after", files)
        with closing(directory.open_existing(tmp_path / "after" / node_id, KEK)) as stored:
            if kind in ("reply", "commit"):
                assert stored.journal.last.index >= value, kind
            else:
                assert (stored.journal.term, stored.journal.vote) == value, kind
        shutil.rmtree(tmp_path / "after")


def test_each_change_of_the_directory_is_synced_when_it_returns(tmp_path, monkeypatch):
    power, me = Power(tmp_path, monkeypatch), Member("m1", "127.0.0.1:1", "127.0.0.1:2")
    with closing(directory.create(tmp_path / "raft", KEK, [me])) as stored:
        changes = {
            "creation": lambda: None,
            "recovery": lambda: directory.restart_from(stored, me, b"state", 9),
            "data key": lambda: stored.keys.renew(9),
            "compaction": lambda: (stored.journal.set_vote(2, None), stored.journal.drop_covered()),
            "segment": stored.journal.roll_segment,
            "key-encryption key": lambda: stored.seal_under(SecretBytes(b"n" * 32)),
            "outdated": stored.mark_outdated,
            "current": lambda: stored.mark_current(3),
        }
        for name, change in changes.items():
            change()
            unsynced = [each for each in power.unsynced() if "spare" not in each]  # a spare segment is empty
            assert (unsynced, stored.journal.dirty) == ([], False), name


@pytest.mark.parametrize("pattern", ["snapshot", "journal/0*"])
def test_opening_syncs_the_file_that_a_killed_manager_renamed(tmp_path, monkeypatch, pattern):
    power, folder = Power(tmp_path, monkeypatch), tmp_path / "raft"
    directory.create_from(folder, KEK, Member("m1", "127.0.0.1:1", "127.0.0.1:2"), b"state", 9)
    file = max(folder.glob(pattern))
    temporary = file.rename(f"{file}.new")
    power.sync_all()
    power.cut()  # the files are now copies, whose anchor is not written again
    temporary.rename(file)
    with closing(directory.open_existing(folder, KEK)):
        assert power.unsynced() == []


def test_opening_syncs_the_logs_restart_at_a_snapshot_that_it_had_not_installed(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(directory.Journal, "install", lambda *_: None)
        directory.create_from(tmp_path, KEK, Member("m1", "127.0.0.1:1", "127.0.0.1:2"), b"state", 9)
    with closing(directory.open_existing(tmp_path, KEK)) as stored:
        assert (stored.journal.last.index, stored.journal.dirty) == (9, False)
