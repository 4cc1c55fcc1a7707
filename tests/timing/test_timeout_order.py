"""The order that the product's timeouts must have. This is not in tests/unit, which lengthens them."""

import re
from importlib import import_module
from importlib.resources import files

import pytest

from swarmnet.api.v1.control_pb2 import ConfirmPolicyRequest
from swarmnet.client.tries import requested_wait_s
from swarmnet.core import limits
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.manager.raft.library import Tuning


def value(path):
    module, _, name = path.rpartition(".")
    return getattr(import_module(f"swarmnet.{module}"), name)


def unit_s(daemon, setting):
    text = (files("swarmnet.cli.commands") / f"systemd/system/swarmnet-{daemon}.service").read_text()
    (seconds,) = re.findall(rf"^{setting}=(.*)", text, re.MULTILINE)
    return float(seconds)


def hang_noticed_s(options):
    return (options["grpc.keepalive_time_ms"] + options["grpc.http2.ping_timeout_ms"]) / 1000


RAFT, GOSSIP = Tuning(), Timing()
NODE = dict(value("host.node.channel.CHANNEL_OPTIONS"))
CLIENT = dict(value("client.channels._KEEPALIVE"))
SERVER = dict(value("manager.server.tls.SERVER_OPTIONS"))
DOWN_S = limits.HEARTBEAT_PERIOD_S * limits.HEARTBEATS_MISSED_DOWN
RECONNECT_S = hang_noticed_s(NODE) + value("worker.session.stream.LONGEST_PAUSE_S")
LEADER_TIMEOUT_S = value("manager.server.forward.LEADER_TIMEOUT_S")
CALL_TIMEOUT_S = value("client.tries.TIMEOUT_S")
DRAIN_S = max(value(f"worker.network.withdrawals.{each}GRACE_S") for each in ("", "SUPERSEDED_"))
RECEIPT_WAIT_S = value("core.network.gossip.receipts.RECEIPT_WAIT_S")
TASK_STOP_S = DRAIN_S + limits.STOP_GRACE_PERIOD_S

ASCENDING = {
    # Raft
    "one lost heartbeat starts no election": (
        2 * RAFT.heartbeat_s + RAFT.defer_s,
        RAFT.election_min_s,
        RAFT.election_max_s,
    ),
    "a leader without a quorum steps down about when the others elect": (
        RAFT.election_min_s,
        RAFT.fallback_s,
        RAFT.election_max_s,
    ),
    "an idle follower wakes only for heartbeats, but in time to campaign": (
        RAFT.heartbeat_s,
        value("manager.raft.engine._IDLE_TICK_S"),
        RAFT.election_min_s,
    ),
    "a transfer outlasts its handover": (
        value("manager.raft.handover.HANDOVER_S"),
        value("manager.raft.handover._TRANSFER_S"),
    ),
    "a call waits out an election with a split vote": (
        2 * RAFT.election_max_s,
        LEADER_TIMEOUT_S,
        CALL_TIMEOUT_S,
    ),
    "an election does not count as being cut off": (
        2 * RAFT.election_max_s,
        value("manager.cluster.contact._ELECTION_TIMEOUT_S"),
    ),
    "an unknown key waits until the manager knows whether it is behind": (
        2 * RAFT.election_max_s,
        value("manager.server.key_check.BEHIND_S"),
        value("manager.server.interceptor._LAG_ATTEMPTS") * value("manager.server.interceptor._LAG_PAUSE_S"),
    ),
    # Heartbeats and keepalives
    "managers permit the pings of nodes and clients": (
        SERVER["grpc.http2.min_recv_ping_interval_without_data_ms"],
        min(each["grpc.keepalive_time_ms"] for each in (NODE, CLIENT)),
    ),
    "a worker leaves a hung manager before it is marked down": (RECONNECT_S, DOWN_S),
    "a dead worker's session ends before it is marked down": (hang_noticed_s(SERVER), DOWN_S),
    "a new leader waits for the workers of a hung one, with a margin": (
        RECONNECT_S + LEADER_TIMEOUT_S,
        value("manager.dispatcher.liveness.FIND_LEADER_S"),
    ),
    "a worker returns before a new leader admits its copy": (
        RECONNECT_S,
        RAFT.election_min_s + value("manager.dispatcher.admission.NEW_LEADER_S"),
    ),
    "a worker that moved is admitted before a new leader gives it up": (
        value("manager.dispatcher.admission.NEW_LEADER_S"),
        value("manager.dispatcher.liveness.FIND_LEADER_S"),
    ),
    "a worker with a broken session returns before its copy is admitted": (
        value("worker.session.stream.LONGEST_PAUSE_S"),
        value("manager.dispatcher.admission.RETURN_S"),
    ),
    "a hello waits out an election and the admission": (
        LEADER_TIMEOUT_S + value("manager.dispatcher.admission.RETURN_S"),
        value("worker.session.stream.ANSWER_TIMEOUT_S"),
    ),
    "the leader notices its own outage before it marks workers down": (
        1,
        value("manager.dispatcher.liveness._OUTAGE_BEATS"),
        limits.HEARTBEATS_MISSED_DOWN,
    ),
    "a root rotation sees a client that missed one call": (
        2 * value("client.renewal._WAKE_TIMEOUT_S"),
        value("manager.cluster.root_rotation._CONNECTED_S"),
        value("manager.cluster.root_rotation.CLIENT_WAIT_S"),
    ),
    # Nested calls: the inner one ends first, so that its answer reaches the caller
    "a command in a task": (limits.EXECUTION_TIMEOUT_S, limits.NODE_QUERY_TIMEOUT_S, CALL_TIMEOUT_S),
    "a container's logs": (
        value("worker.orchestrator.docker.containers._LOG_TIMEOUT_S"),
        limits.NODE_QUERY_TIMEOUT_S,
    ),
    "an image load, which may wait twice": (
        2 * value("worker.orchestrator.images.loading._TIMEOUT_S"),
        limits.NODE_QUERY_TIMEOUT_S,
    ),
    "a capture that verifies encryption": (
        value("worker.network.ipsec.probes.WATCH_S"),
        value("worker.network.ipsec.probes._LONGEST_S"),
        limits.NODE_QUERY_TIMEOUT_S,
    ),
    "a tag's lookup at a silent registry, and then at the workers": (
        value("host.registry.jobs._RESOLVE_TIMEOUT_S")
        + value("manager.control.image_digests._WORKERS_TIMEOUT_S"),
        CALL_TIMEOUT_S,
    ),
    "a policy's confirmation by a silent node": (
        limits.POLICY_WAIT_S + value("manager.control.node_queries.confirmation._POLICY_TIMEOUT_S"),
        CALL_TIMEOUT_S + requested_wait_s(ConfirmPolicyRequest()),
        value("cli.connection.manager.CALL_TIMEOUT_S"),
    ),
    "a container's lease": (
        value("worker.attach.source._CALL_TIMEOUT_S"),
        value("worker.attach.attacher._SOURCE_S"),
        value("worker.plugins.client.ATTACH_TIMEOUT_S"),
    ),
    "a join": (
        value("host.node.enrol.CONNECT_TIMEOUT_S")
        + value("host.node.enrol.CALL_TIMEOUT_S")
        + value("worker.swarm_mode.node.JOIN_TIMEOUT_S"),
        value("cli.connection.daemons.LOCAL_TIMEOUT_S"),
    ),
    "a forwarded DNS query": (
        value("worker.network.dns.upstream.RETRY_S"),
        value("worker.network.dns.upstream.SILENT_S"),
        value("worker.network.dns.upstream.TIMEOUT_S"),
        value("worker.network.dns.server._IDLE_TIMEOUT_S"),
    ),
    # Probes and keys
    "a direct and an indirect gossip probe fit in one period": (
        2 * GOSSIP.probe_timeout_s,
        GOSSIP.probe_period_s,
    ),
    "a tombstone outlasts the sync that spreads it": (
        GOSSIP.sync_period_s + value("core.network.gossip.limits.SYNC_TIMEOUT_S"),
        GOSSIP.tombstone_keep_s,
    ),
    "a stopped worker is marked down before its tunnels count as blocked": (
        DOWN_S,
        value("core.network.paths.path.BLOCKED_TICKS") * value("core.network.paths.path.TICK_S"),
    ),
    "the fallback is tried before a tunnel counts as blocked": (
        value("core.network.paths.path._SWITCH_TICKS"),
        value("core.network.paths.path.BLOCKED_TICKS"),
    ),
    "a rotation skips no worker that is finding a new leader": (
        DOWN_S + value("manager.dispatcher.liveness.FIND_LEADER_S"),
        limits.ROTATION_DEADLINE_S,
    ),
    "an old key is retired before the next rotation is due": (
        limits.SHORT_RETIRE_GRACE_S,
        limits.RETIRE_GRACE_S,
        limits.MIN_KEY_ROTATION_PERIOD_S,
    ),
    "a container's DNS stays captured after a lost renewal": (
        2 * value("worker.network.dns.runtime_dns._RENEW_S"),
        value("core.network.firewall.dns_capture.CAPTURE_S"),
    ),
    # Grace periods, shutdown and systemd
    "packets reach a task until it has stopped": (
        TASK_STOP_S,
        value("worker.network.remote_endpoints.LINGER_S"),
    ),
    "a network's removal waits for its last task": (
        RECEIPT_WAIT_S + TASK_STOP_S,
        limits.NETWORK_REMOVAL_TIMEOUT_S,
    ),
    "a worker waits until a task is drained and killed": (
        RECEIPT_WAIT_S + DRAIN_S + value("worker.orchestrator.process.shims.KILL_TIMEOUT_S"),
        value("worker.common.agent._STOP_TIMEOUT_S"),
    ),
    "a container's attachment outlasts the wait for its network's peers": (
        value("core.network.gossip.first_rows.FIRST_ROWS_WAIT_S"),
        RECEIPT_WAIT_S,
        value("worker.attach.attacher._SOURCE_S"),
    ),
    "a departure is announced across an election": (
        2 * RAFT.election_max_s,
        min(value("worker.swarm_mode.departure.ANNOUNCE_S"), value("worker.swarm_mode.departure.LEADER_S")),
    ),
    "a host's shutdown lets a task move, and systemd does not cut it short": (
        value("worker.swarm_mode.departure.LEADER_S") + TASK_STOP_S,
        value("worker.swarm_mode.departure.MOVE_S"),
        unit_s("shutdown", "TimeoutStopSec"),
    ),
    "a shutdown does not take a busy worker for a hung one": (
        2 * value("worker.shutdown_socket._KEEPALIVE_S"),
        value("worker.shutdown_socket.SILENCE_TIMEOUT_S"),
    ),
    "systemd lets a worker announce its restart and close its files": (
        value("worker.swarm_mode.departure.ANNOUNCE_S")
        + value("worker.network.policy.archive._CLOSE_TIMEOUT_S")
        + value("host.aio.background_writer._CLOSE_TIMEOUT_S"),
        unit_s("worker", "TimeoutStopSec"),
    ),
    "systemd lets a manager hand over": (
        value("manager.raft.handover._TRANSFER_S") + value("manager.server.server.STOP_GRACE_S"),
        unit_s("manager", "TimeoutStopSec"),
    ),
    "an announced restart keeps tasks and keys even if systemd must kill the worker": (
        unit_s("worker", "TimeoutStopSec") + unit_s("worker", "RestartSec"),
        DOWN_S + value("manager.dispatcher.liveness._RESTART_LIMIT_S"),
        limits.ROTATION_DEADLINE_S,
    ),
    "a crashed worker restarts before it is marked down": (
        limits.HEARTBEAT_PERIOD_S
        + unit_s("worker", "RestartSec")
        + value("manager.dispatcher.admission.RETURN_S"),
        DOWN_S,
    ),
    "the watchdog outlasts a wait for the kernel": (
        value("worker.network.netlink.netlink._TIMEOUT_S"),
        value("host.daemon.watchdog._TIMEOUT_S"),
    ),
}


@pytest.mark.parametrize("reason", ASCENDING)
def test_timeouts_ascend(reason):
    assert list(ASCENDING[reason]) == sorted(set(ASCENDING[reason]))


def test_udp_replies_pass_until_their_task_has_stopped():
    assert value("worker.network.netlink.conntrack.LATE_REPLY_S") >= TASK_STOP_S
