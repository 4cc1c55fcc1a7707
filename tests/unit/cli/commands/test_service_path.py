"""Tests of `connectivity test --service`."""

import pytest
from tests.unit.fake_swarm import Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health

NAME = health.Hop(kind=health.HOP_KIND_NAME, to="web", network="net")
ADDRESS = health.Hop(kind=health.HOP_KIND_ADDRESS, to="web", network="net", addresses=["10.0.1.2"], port=80)
TASK = health.Hop(kind=health.HOP_KIND_TASK, to="web.1", network="net", addresses=["10.0.1.3"], port=80)
PUBLISHED = health.Hop(kind=health.HOP_KIND_PUBLISHED, to="web", addresses=["127.0.0.1"], port=8080)


def failed(hop: health.Hop, error: str) -> health.Hop:
    failure = health.Hop(error=error, refused=error == "refused")
    failure.MergeFrom(hop)
    return failure


def answered(*hops: health.Hop) -> control.TestServiceResponse:
    nodes = [health.NodeHops(hostname=name, hops=hops) for name in ("w1", "w2")]
    return control.TestServiceResponse(nodes=nodes, tasks=1, tried=1)


@pytest.mark.parametrize(
    ("hops", "expected"),
    [
        (
            [NAME, failed(ADDRESS, "refused"), failed(TASK, "refused"), failed(PUBLISHED, "refused")],
            "port 80 of web.1: refused. Nothing listens there, or only on 127.0.0.1",
        ),
        ([NAME, ADDRESS, failed(TASK, "no answer")], "port 80 of web.1 on network net: no answer"),
        (
            [failed(NAME, "there is no such name"), ADDRESS],
            "cannot resolve web on network net: there is no such name",
        ),
        (
            [NAME, failed(ADDRESS, "refused"), TASK],
            "port 80 on the virtual IP of web: refused, although its tasks respond",
        ),
        (
            [NAME, ADDRESS, TASK, failed(PUBLISHED, "no answer")],
            "host port 8080, published by web: no answer",
        ),
    ],
)
def test_first_failing_hop_is_reported(host: Host, hops: list[health.Hop], expected: str) -> None:
    host.manager().answers["TestService"] = [answered(*hops)]
    result = host.swarmnet("connectivity", "test", "--service", "web")
    assert result.status == 2
    assert expected in result.out
    assert result.out.count("From w1, w2: ") == result.out.count("  -> ") == 1


def test_tasks_with_the_same_cause_are_grouped(host: Host) -> None:
    tasks = [failed(TASK, "refused") for _ in range(6)]
    for number, task in enumerate(tasks):
        task.to, task.network = f"web.{number % 5}", "net" if number < 5 else "other"
    host.manager().answers["TestService"] = [answered(*tasks)]
    result = host.swarmnet("connectivity", "test", "--service", "web")
    assert "From w1, w2: port 80 of web.0, web.1, web.2 and 2 more: refused." in result.out
    assert "5 of 5: refused" in result.out


def test_success_and_conflicting_options(host: Host) -> None:
    host.manager().answers["TestService"] = [answered(NAME, ADDRESS, TASK, PUBLISHED)]
    result = host.swarmnet("connectivity", "test", "--service", "web", "--port", "80")
    assert (result.status, "web is reachable on all paths from 2 nodes." in result.out) == (0, True)
    assert host.swarmnet("connectivity", "test", "--service", "web", "net").status == 1
    assert host.swarmnet("connectivity", "test", "--port", "80").status == 1


def test_no_success_is_reported_if_no_node_responded(host: Host) -> None:
    silent = health.NodeHops(hostname="w1", error="it has no session with the managers")
    answer = control.TestServiceResponse(nodes=[silent], tasks=1, tried=1)
    host.manager().answers["TestService"] = [answer]
    result = host.swarmnet("connectivity", "test", "--service", "web")
    assert (result.status, "is reachable" in result.out) == (2, False)
    assert "w1 did not respond: it has no session" in result.err


@pytest.mark.parametrize(("others", "status"), [([], 2), ([health.Reach(answered=True, whole=True)], 0)])
def test_connectivity_test_fails_if_policies_deny_every_probe(host, others, status):
    node = health.NodeReach(hostname="w1", reaches=[health.Reach(denied_by_policy=True), *others])
    host.manager().answers["TestConnectivity"] = [control.TestConnectivityResponse(nodes=[node])]
    result = host.swarmnet("connectivity", "test")
    assert (result.status, "No path was tested" in result.out) == (status, bool(status))
