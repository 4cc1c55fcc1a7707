"""Decisions follow reason codes, and the released texts where an older peer gives no code."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core import status
from swarmnet.core.compat import wording
from swarmnet.core.docker.http_errors import status_of
from swarmnet.core.errors import Cause, FailedPrecondition, NotFound
from swarmnet.core.identity.node_status import has_left, is_refused, set_node_message
from swarmnet.core.orchestrator.slots.nodes import Presence, presence_of
from swarmnet.core.orchestrator.task_reasons import reason_of, set_task_message
from swarmnet.core.store.key_reasons import KeyReason


def test_texts_that_older_releases_match_are_unchanged():
    assert {name: text for name, text in vars(wording).items() if name.isupper() and name[0] != "_"} == {
        "NODE_LEFT": "it left the swarm",
        "NODE_REFUSED": "refused: ",
        "TASK_PULLING": "pulling image",
        "TASK_STARTING": "not healthy yet",
        "TASK_RESTART_DELAY": "waits for its restart delay",
        "NETWORK_INCOMPLETE": "network setup is incomplete: ",
        "UNKNOWN_QUESTION": "this node's swarmnet-worker does not know that question",
        "OLDER_MANAGER": "is of an earlier release, which cannot do this",
        "NO_RENAMING": "renaming services is not supported",
        "NO_MODE_CHANGE": "service mode change is not allowed",
        "NOT_LOCKED": "swarm is not locked",
        "NETWORK_NOT_FOUND": "network {} not found",
        "SERVICE_CHANGE": "service {} {}",
        "GAINS": "gains",
        "UNCONFIRMED_WORKER": (
            "this swarm was restored from a backup, and no operator has confirmed this worker yet"
        ),
    }


@pytest.mark.parametrize("later", ["", "no heartbeat for 15 s"])
def test_departure_is_void_once_an_older_manager_rewrites_the_message(later):
    node = types.Node(state=types.NODE_STATE_DOWN)
    set_node_message(node, "any words", types.ABSENCE_LEFT)
    assert (has_left(node), presence_of(node)) == (True, Presence.GONE)
    node.message = later
    assert (has_left(node), presence_of(node)) == (False, Presence.DOWN)


def test_older_managers_message_replaces_the_codes():
    node = types.Node(state=types.NODE_STATE_DOWN)
    set_node_message(node, "any words", types.ABSENCE_LEFT, refused=True)
    assert (has_left(node), is_refused(node)) == (False, True)
    node.message = "it left the swarm"
    assert (has_left(node), is_refused(node)) == (True, False)
    node.message = "refused: why"
    assert (has_left(node), is_refused(node)) == (False, True)
    set_node_message(node, "it left the swarm")
    assert not has_left(node)


@pytest.mark.parametrize(
    ("reason", "released"),
    [
        (types.TASK_REASON_PULLING, "pulling image: 1.0/2.0 MB"),
        (types.TASK_REASON_STARTING, "not healthy yet: refused"),
        (types.TASK_REASON_RESTART_DELAY, "waits for its restart delay"),
        (types.TASK_REASON_PREDECESSOR, "waits until task t1 has stopped"),
    ],
)
def test_task_reason_follows_the_last_writer(reason, released):
    task = types.Task(state=types.TASK_STATE_PENDING, after="t1", message=released)
    assert reason_of(task) == reason
    set_task_message(task, "any words", reason)
    assert reason_of(task) == reason
    task.message = "no suitable node"
    assert reason_of(task) == types.TASK_REASON_NO_NODE


@pytest.mark.parametrize(("cause", "http"), [(Cause.IMMUTABLE_FIELD, 501), (Cause.NOT_LOCKED, 409)])
def test_docker_status_follows_the_cause_even_of_a_shortened_error(cause, http):
    refusal = status.refusal_of(FailedPrecondition("x" * 9000).with_details(cause=cause, ref="x" * 9000))
    assert len(refusal.trailers[0][1]) < 4000
    assert status_of(status.error_in(refusal.trailers)) == http


def test_missing_object_is_known_by_its_details():
    error = NotFound("no such thing: ").with_details(kind="network", ref="host")
    assert wording.is_missing(error, "host")
    assert wording.is_missing_network(error, "host")
    assert not wording.is_missing(error, "thing")
    assert not wording.is_missing_network(error, "bridge")
    assert wording.is_missing(NotFound("no such volume: data"), "data")


def test_older_leaders_message_on_a_new_task_means_that_it_lacks_an_address():
    assert reason_of(types.Task(state=types.TASK_STATE_NEW, message="full")) == types.TASK_REASON_ADDRESS
    assert not reason_of(types.Task(state=types.TASK_STATE_NEW))
    assert not reason_of(types.Task(state=types.TASK_STATE_FAILED, message="full"))


def test_key_reasons_keep_their_released_values():
    assert set(KeyReason) >= {
        *("scheduled", "requested", "swarm created", "swarm recovered", "network created"),
        *("network removed", "node joined", "node removed", "node promoted", "node demoted"),
        *("node drained by force", "node down", "node left", "node returned", "node is a worker"),
        *("task assigned", "last task ended", "forward secrecy", "soft limit reached, or SAs lost"),
        *("state was rolled back", "a host was put back to an earlier moment"),
    }
