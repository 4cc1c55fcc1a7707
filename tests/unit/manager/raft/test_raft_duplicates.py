"""Tracking of hosts that duplicate a manager's identity."""

from swarmnet.manager.raft.transport.wire import DuplicateTracker


def test_duplicate_is_reported_once_and_expires_when_it_stops_connecting() -> None:
    duplicates = DuplicateTracker()
    assert duplicates.note("m2", "192.0.2.9:2374", 10.0)
    assert not duplicates.note("m2", "192.0.2.9:2374", 11.0)
    assert duplicates.of("m2", 16.0) == "192.0.2.9:2374"
    assert duplicates.of("m2", 16.1) == duplicates.of("m3", 10.0) == ""
    assert duplicates.note("m2", "192.0.2.8:2374", 12.0)
    assert duplicates.note("m2", "192.0.2.8:2374", 400.0)
