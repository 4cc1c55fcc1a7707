"""`swarmnet info` on a host with both daemons."""

import pytest

from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.core.errors import Unavailable


def start(host, manager, worker):
    host.manager().answers["GetInfo"] = [manager]
    host.worker().answers["GetInfo"] = [worker]


@pytest.mark.parametrize(("state", "described"), [("active", "m"), ("locked", "m"), ("inactive", "w")])
def test_text_shows_both_and_a_format_one(host, state, described):
    start(host, LocalInfo(state=state, node_id="m"), LocalInfo(state="active", node_id="w"))
    each = [host.swarmnet("info", flag).out for flag in ("--manager", "--worker")]
    assert host.swarmnet("info").out == "\n".join(each)
    assert host.swarmnet("info", "--format", "{{.Swarm.NodeID}}").out == f"{described}\n"


@pytest.mark.parametrize("broken", [LocalInfo(state="error", error="broken"), Unavailable("broken")])
def test_one_failing_daemon_fails_the_command_but_does_not_hide_the_other(host, broken):
    start(host, broken, LocalInfo(state="active", node_id="the-worker"))
    result = host.swarmnet("info")
    assert (result.status, "the-worker" in result.out, "broken" in result.err) == (1, True, True)
    assert host.swarmnet("info", "-q").status == 1
