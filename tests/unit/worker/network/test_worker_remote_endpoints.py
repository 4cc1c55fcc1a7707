"""Retention and expiry of other nodes' endpoints."""

from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from swarmnet.core.network.endpoints import Endpoint, KeptEndpoints, mac_of
from swarmnet.worker.network.remote_endpoints import (
    LINGER_S,
    RESET_DELAY_S,
    EndpointsFile,
    RemoteEndpoints,
    Saved,
    erase,
    load,
)

NET, HERE, THERE = "n" * 25, "a" * 25, "b" * 25
BOTH = frozenset({HERE, THERE})


def endpoint(ip: str, node: str = HERE, task: str = "t1") -> Endpoint:
    return Endpoint(NET, task, ip_address(ip), mac_of(ip), node)


ONE, TWO = endpoint("10.0.1.3"), endpoint("10.0.1.4", THERE, "t2")


def test_gossiped_endpoints_are_used() -> None:
    remote_endpoints = RemoteEndpoints(saved=(), versions=None)
    assert remote_endpoints.update(NET, (ONE, TWO), BOTH, BOTH, 1) == (ONE, TWO)
    assert remote_endpoints.next_deadline() is None


def test_silent_nodes_endpoints_are_retained_while_it_is_a_peer() -> None:
    remote_endpoints = RemoteEndpoints([ONE, TWO], versions=None)
    for now in (1, 100, 10_000):
        assert set(remote_endpoints.update(NET, (TWO,), BOTH, frozenset({THERE}), now)) == {ONE, TWO}
    assert remote_endpoints.update(NET, (TWO,), frozenset({THERE}), frozenset({THERE}), 10_001) == (TWO,)


def test_endpoint_that_a_live_node_omits_expires_after_the_linger_time() -> None:
    remote_endpoints = RemoteEndpoints([ONE], versions=None)
    assert remote_endpoints.update(NET, (), BOTH, BOTH, 10) == (ONE,)
    assert remote_endpoints.next_deadline() == 10 + LINGER_S
    assert remote_endpoints.update(NET, (), BOTH, BOTH, 10 + LINGER_S - 0.1) == (ONE,)
    assert remote_endpoints.update(NET, (), BOTH, BOTH, 10 + LINGER_S) == ()


def test_ended_endpoint_does_not_return_when_its_node_goes_silent() -> None:
    remote_endpoints = RemoteEndpoints([ONE], versions=None)
    remote_endpoints.update(NET, (), BOTH, BOTH, 10)
    remote_endpoints.update(NET, (), BOTH, frozenset(), 12)
    assert remote_endpoints.unconfirmed(NET) == ()
    assert remote_endpoints.update(NET, (ONE,), BOTH, BOTH, 14) == (ONE,), "unless its node announces it"
    assert remote_endpoints.next_deadline() is None


def test_ended_endpoint_does_not_return_after_a_restart(tmp_path: Path) -> None:
    remote_endpoints = RemoteEndpoints([ONE, TWO], versions=None)
    remote_endpoints.update(NET, (), BOTH, frozenset({HERE}), 10, versions={HERE: 5, THERE: 7})
    EndpointsFile(tmp_path / "endpoints").save(remote_endpoints.to_save())
    restarted = load(tmp_path / "endpoints")
    assert (restarted.unconfirmed(NET), restarted.versions(NET)) == ((TWO,), {HERE: 5, THERE: 7})


def test_older_assignment_of_an_address_does_not_replace_a_retained_one(tmp_path: Path) -> None:
    holder, former = replace(ONE, number=5), replace(ONE, node_id=THERE, id="t9", number=4)
    EndpointsFile(tmp_path / "endpoints").save(Saved([holder], {}))
    remote_endpoints = load(tmp_path / "endpoints")
    assert remote_endpoints.update(NET, (former,), BOTH, frozenset({THERE}), 1) == (holder,)
    later = replace(former, number=6)
    assert remote_endpoints.update(NET, (later,), BOTH, frozenset({THERE}), 2) == (later,)


@pytest.mark.parametrize("claim", [endpoint("10.0.1.3", THERE, "t9"), replace(ONE, node_id=THERE)])
def test_new_holder_of_an_address_replaces_a_retained_endpoint(claim: Endpoint) -> None:
    assert RemoteEndpoints([ONE], versions=None).update(NET, (claim,), BOTH, frozenset({THERE}), 1) == (
        claim,
    )


def test_retained_endpoint_gets_connections_only_while_unconfirmed() -> None:
    remote_endpoints = RemoteEndpoints([ONE, TWO], versions=None)
    remote_endpoints.update(NET, (TWO,), BOTH, frozenset({THERE}), 10)
    remote_endpoints.update(NET, (TWO,), BOTH, frozenset({THERE}), 10_000)
    assert remote_endpoints.unconfirmed(NET) == (ONE,), "its node's list is not known"
    remote_endpoints.update(NET, (TWO,), BOTH, BOTH, 10_001)
    assert remote_endpoints.unconfirmed(NET) == ()


def test_a_network_that_is_left_is_forgotten() -> None:
    remote_endpoints = RemoteEndpoints([ONE], versions=None)
    remote_endpoints.keep_only([])
    assert remote_endpoints.update(NET, (), BOTH, frozenset(), 1) == ()


def test_endpoints_are_saved_and_a_damaged_file_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "endpoints.json"
    assert load(path).unconfirmed(NET) == ()
    file = EndpointsFile(path)
    file.save(Saved([ONE, endpoint("10.0.1.9")], {}))
    file.save(Saved([ONE, TWO], {NET: {HERE: 5}}))
    assert load(path).unconfirmed(NET) == (ONE, TWO)
    assert load(path).versions(NET) == {HERE: 5, THERE: 1}, (
        "every saved endpoint's node is asked for its list"
    )
    for each in tmp_path.iterdir():
        each.write_text("[[1,")
    assert (load(path).unconfirmed(NET), load(path).versions(NET)) == ((), {})
    erase(path)
    assert not list(tmp_path.iterdir())


RETIRED = replace(endpoint("10.0.1.5", task="t3"), number=7)
KEPT = {HERE: KeptEndpoints(frozenset({ONE.id}), last_number=7)}


@pytest.mark.parametrize("gossips", [True, False])
def test_down_nodes_retired_endpoint_is_dropped_and_stays_so_when_it_returns(gossips):
    remote, stale = RemoteEndpoints(saved=(), versions=None), (ONE, RETIRED)
    assert remote.update(NET, stale, BOTH, BOTH, 1) == stale
    heard = (stale, BOTH, BOTH) if gossips else ((), BOTH, frozenset())
    assert remote.update(NET, *heard, 2, kept=KEPT) == (ONE,)
    assert remote.update(NET, *heard, 3) == (ONE,)
    assert remote.update(NET, stale, BOTH, BOTH, 4) == (ONE,)
    assert remote.update(NET, (ONE,), BOTH, BOTH, 5) == (ONE,)


NOBODY = frozenset()


def gone_after(remote, start=10, *, listed=(), peers=BOTH, complete=NOBODY, shut_out=NOBODY, **more):
    """Hold a state for the delay, and return whether each endpoint that is gone ended abruptly."""
    for now in start, start + RESET_DELAY_S:
        remote.update(NET, listed, peers, complete, now, **more)
        gone = remote.take_gone(NET, peers | shut_out, complete, now)
        assert now > start or not gone
    return {each.endpoint.id: each.is_abrupt for each in gone}


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("evidence", [{"complete": BOTH}, {"kept": KEPT}, {"peers": NOBODY}])
def test_missing_endpoint_is_gone_only_on_evidence(evidence, restarted):
    remote = RemoteEndpoints([RETIRED] if restarted else [], versions=None)
    assert not gone_after(remote, listed=() if restarted else (RETIRED,))
    assert not gone_after(remote, 100), "silent"
    assert not gone_after(remote, 200, kept={HERE: KeptEndpoints(frozenset({RETIRED.id}), 7)}), "unreachable"
    assert not gone_after(remote, 300, peers=NOBODY, shut_out=BOTH)
    assert not gone_after(remote, 400), "back, but not heard yet"
    assert gone_after(remote, 500, **evidence) == {RETIRED.id: True}
    assert not gone_after(remote, 600, **evidence)


def test_draining_endpoint_is_kept_and_ends_in_order():
    remote = RemoteEndpoints([ONE], versions=None)
    assert not gone_after(remote, listed=(replace(ONE, serving=False),), complete=BOTH)
    assert gone_after(remote, 100, complete=BOTH) == {ONE.id: False}


@pytest.mark.parametrize("where", ["listed", "local"])
def test_address_that_is_in_use_again_is_not_reset(where):
    remote = RemoteEndpoints([ONE], versions=None)
    remote.take_gone(NET, BOTH, BOTH, 9)
    assert remote.next_reset() == 9 + RESET_DELAY_S
    assert not gone_after(remote, complete=BOTH, **{where: (replace(ONE, id="next", number=9),)})


def test_restarted_worker_drops_a_saved_endpoint_that_was_retired():
    remote = RemoteEndpoints([ONE, RETIRED], versions=None)
    assert remote.update(NET, (), BOTH, frozenset(), 1, kept=KEPT) == remote.unconfirmed(NET) == (ONE,)


def test_endpoint_that_is_signed_after_the_return_is_used_before_the_managers_report_that():
    resumed = replace(RETIRED, number=8)
    assert RemoteEndpoints(saved=(), versions=None).update(NET, (resumed,), BOTH, BOTH, 1, kept=KEPT) == (
        resumed,
    )


@pytest.mark.parametrize("key_was_dropped", [False, True])
def test_endpoint_survives_the_return_to_its_number_in_a_backup(key_was_dropped: bool) -> None:
    remote_endpoints, signed_again, restored = (
        RemoteEndpoints(saved=(), versions=None),
        replace(ONE, number=9),
        replace(ONE, number=5),
    )
    remote_endpoints.update(NET, (signed_again,), BOTH, BOTH, 1)
    if key_was_dropped:
        remote_endpoints.update(NET, (), BOTH, frozenset(), 2)
        assert remote_endpoints.unconfirmed(NET) == (signed_again,)
    remote_endpoints.update(NET, (restored,), BOTH, BOTH, 3)
    assert remote_endpoints.confirmed(NET) == (restored,)
    for former_user in (replace(ONE, id="t0", number=4), replace(ONE, node_id=THERE, number=4)):
        assert remote_endpoints.update(NET, (former_user,), BOTH, BOTH, 4) == (restored,)
