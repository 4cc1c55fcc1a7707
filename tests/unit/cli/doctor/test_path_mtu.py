"""Tests that `swarmnet status` warns about a path with a low MTU until it recovers."""

from __future__ import annotations

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor import swarm_health


def path(reason: str, *nodes: str) -> types.Event:
    return types.Event(type=types.EVENT_TYPE_NODE, action="path", nodes=nodes, reason=reason)


def test_latest_path_event_counts() -> None:
    narrow = path("packets of 1500 bytes do not reach 192.0.2.2, of 1400 they do", "w1", "w2")
    again = path("packets of 1500 bytes reach 192.0.2.2 again", "w1", "w2")
    other = path("packets of 1500 bytes do not reach 192.0.2.1, of 1400 they do", "w2", "w1")

    def warned(*events: types.Event) -> list[str]:
        swarm = swarm_health.Swarm(control.RaftStatus(leader_id="m1"), events=events)
        return [each.message for each in swarm_health.findings(swarm, 0) if each.subject == "paths"]

    assert warned(narrow) == [f"w1: {narrow.reason}"]
    assert warned(narrow, other) == [f"w1: {narrow.reason}, and 1 more"]
    assert warned(narrow, again) == warned() == []
