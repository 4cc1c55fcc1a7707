"""The worker's saved flows: counts, bounds and disk faults."""

import os
import time

import pytest
from tests.support.waiting import eventually

from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.core.network.enforcement.flow_history import MAX_KEPT
from swarmnet.core.text.timestamps import stamp
from swarmnet.worker.network.policy.archive import EGRESS_SCOPE, MAX_FORMER_NETWORKS, FlowArchive


def flow(source="web", packets=1, days=0, verdict=flows.VERDICT_WOULD_DENY, **fields):
    seen = stamp(time.time() - days * 86400)
    return flows.Flow(
        source=source, destination="db", packets=packets, verdict=verdict, last_seen=seen, **fields
    )


def counts(answer):
    return {each.source: each.packets for each in answer.flows}


@pytest.fixture
def archive(tmp_path):
    archive = FlowArchive(tmp_path)
    yield archive
    archive.flush()


def test_packets_count_once_through_a_kill_and_an_expiry(archive, tmp_path):
    archive.observe("net", {b"k": flow(packets=2), b"j": flow("job")})
    archive.flush()
    archive.observe("net", {b"k": flow(packets=3)})
    successor = FlowArchive(tmp_path)
    for elements in ({b"k": flow(packets=5)}, {}, {b"k": flow(packets=6)}):
        successor.observe("net", elements)
    assert counts(successor.answer("net")) == {"web": 11, "job": 1}


def test_learned_flows_outlast_time_and_a_port_scan(archive):
    archive.add("net", [flow("yearly", days=365), flow("old", days=2, verdict=flows.VERDICT_DENIED)])
    archive.add("net", (flow("scan", port=each) for each in range(MAX_KEPT + 9)))
    answer = archive.answer("net")
    assert (set(counts(answer)), len(answer.flows), answer.skipped_packets) == (
        {"yearly", "scan"},
        MAX_KEPT,
        10,
    )


def test_egress_flows_are_selected_by_service(archive):
    archive.add(EGRESS_SCOPE, [flow("web", egress=True), flow("api", egress=True)])
    assert counts(archive.answer("", ["api"])) == {"api": 1}


def test_a_full_disk_is_reported_and_the_write_is_retried(archive, tmp_path):
    (tmp_path / "net.json.new").symlink_to("/dev/full")
    archive.add("net", [flow()])
    eventually(lambda: archive.answer("net").unsaved, "a failed write")
    archive.maintain(())
    eventually(lambda: not archive.answer("net").unsaved, "a second write")
    assert counts(FlowArchive(tmp_path).answer("net")) == {"web": 1}


@pytest.mark.parametrize("content", ["", "[]", '{"totals": [[[1], [2, 3]]]}'])
def test_a_damaged_file_is_reported_as_a_loss(archive, tmp_path, content):
    (tmp_path / "net.json").write_text(content)
    assert archive.answer("net").HasField("lost_at")


def test_the_oldest_former_networks_are_deleted(archive, tmp_path):
    paths = [tmp_path / f"{each}.json" for each in range(MAX_FORMER_NETWORKS + 2)]
    for number, path in enumerate(paths):
        path.touch()
        os.utime(path, (number, number))
    archive.maintain(["0"])
    eventually(lambda: set(paths) - set(tmp_path.iterdir()) == {paths[1]}, "one deleted file")
