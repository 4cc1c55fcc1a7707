"""Makes unit tests independent of the machine.

The product's timeouts are lengthened, so that a stall of the machine does not trigger one.
A test of a timeout sets it itself, with `monkeypatch` or `keep_grpc_timeout`.
Compiled modules keep their constants.
"""

import os
from collections.abc import Callable, Iterator
from importlib import import_module
from inspect import signature
from pathlib import Path
from typing import Final

import grpc.aio
import pytest
from aiohttp import ClientTimeout
from tests.support.timeouts import NEVER_S

from swarmnet.worker.network.firewall import xtables
from swarmnet.worker.network.netlink import conntrack_settings

_TIMEOUTS: Final = {
    "cli.commands.exec_session": "_EXIT_TIMEOUT_S",
    "cli.commands.image.upload": "TIMEOUT_S",
    "cli.commands.swarm.host_worker": "_REPORT_S",
    "cli.connection.channels": "_CONNECT_TIMEOUT_S",
    "cli.dashboard.tail": "_TIMEOUT_S",
    "cli.docker_api.clients": "_TIMEOUT_S",
    "cli.docker_api.system": "_TIMEOUT_S",
    "cli.lab.port_forwarding": "_TIMEOUT_S",
    "cli.parsing.names": "_TIMEOUT_S",
    "client.blocking": "_CONNECT_S",
    "client.managers": "_CONNECT_S _GRACE_S",
    "client.nearest": "_CONNECT_TIMEOUT_S",
    "client.lockout": "_HANDSHAKE_S",
    "client.renewal": "_FINISH_S _PERIOD_S",
    "host.aio.background_writer": "_CLOSE_S",
    "host.aio.disk_thread": "_PATIENCE_S",
    "host.system.docker_swarm": "_TIMEOUT_S",
    "host.aio.reachability": "PROBE_TIMEOUT_S",
    "host.aio.streams": "STATUS_WAIT_S",
    "host.daemon.metrics": "_DISK_TIMEOUT_S _READING_TIMEOUT_S _REQUEST_TIMEOUT_S",
    "host.daemon.other_daemon": "_TIMEOUT_S",
    "host.node.enrol": "CALL_S CONNECT_S",
    "host.node.renewal": "CALL_S",
    "host.registry.jobs": "_RESOLVE_TIMEOUT_S",
    "host.system.stalls": "STALL_S",
    "manager.cluster.addresses": "_CALL_TIMEOUT_S",
    "manager.cluster.contact": "_DOWN_AFTER_S _ELECTION_S",
    "manager.transitions.demotion": "_CALL_S",
    "manager.transitions.init_and_join": "_JOIN_S",
    "manager.compat.task_attachments": "_PLACEMENT_TIMEOUT_S",
    "manager.control.node_queries.confirmation": "_LAST_ANSWER_S _POLICY_ANSWER_S",
    "manager.control.node_queries.execution": "_SPEC_TIMEOUT_S",
    "manager.control.raft": "_QUERY_TIMEOUT_S",
    "manager.control.image_digests": "_PLATFORMS_S _WORKERS_S",
    "manager.dispatcher.attachments": "_RECALL_S",
    "manager.dispatcher.node_queries": "NODE_QUERY_TIMEOUT_S",
    "manager.dispatcher.service": "_HELLO_S",
    "manager.raft.membership": "_CHANGE_S CONNECT_S",
    "manager.raft.node": "_ENGINE_TIMEOUT_S",
    "manager.raft.transport.link": "CONNECT_S",
    "manager.raft.transport.listener": "HANDSHAKE_S",
    "manager.server.forward": "LEADER_WAIT_S",
    "manager.server.interceptor": "_FIRST_MESSAGE_S",
    "manager.server.locked_listener": "_HELLO_S",
    "worker.common.agent": "_STOP_MARGIN_S",
    "worker.attach.source": "_CALL_S",
    "worker.network.dns.forwarder": "TIMEOUT_S",
    "worker.network.dns.server": "_IDLE_S",
    "worker.network.gossip.syncs": "SYNC_TIMEOUT_S",
    "worker.network.kvstore.stores.connection": "CALL_S",
    "worker.network.policy.archive": "_CLOSE_S",
    "worker.swarm_mode.node": "JOIN_TIMEOUT_S",
    "worker.orchestrator.docker.data_root": "_TIMEOUT_S",
    "worker.orchestrator.attachments": "_CALL_S",
    "worker.orchestrator.docker.containers": "_LOG_TIMEOUT_S _TIMEOUT_S EXECUTION_TIMEOUT_S",
    "worker.orchestrator.docker.logs": "_IDLE_S",
    "worker.orchestrator.docker.volumes": "_SILENT_S _TIMEOUT_S",
    "worker.orchestrator.executors": "_TIMEOUT_S",
    "worker.orchestrator.images.loading": "_TIMEOUT_S",
    "worker.orchestrator.process.exec_process": "EXECUTION_TIMEOUT_S",
    "worker.orchestrator.process.private_watch": "EXECUTION_TIMEOUT_S",
    "worker.orchestrator.process.shims": "_TIMEOUT_S KILL_MARGIN_S",
    "worker.orchestrator.supervisor": "_STUCK_START_S",
    "worker.plugins.client": "_ANSWER_S",
    "worker.plugins.docker_networks": "_GATEWAY_TIMEOUT_S _NAME_TIMEOUT_S",
    "worker.session.exec_sessions": "NODE_QUERY_TIMEOUT_S",
    "worker.session.hops": "_TIMEOUT_S",
    "worker.session.node_queries": "NODE_QUERY_TIMEOUT_S",
    "worker.session.promotion": "_CALL_TIMEOUT_S _INFO_TIMEOUT_S",
    "worker.session.reconnection": "_TIMEOUT_S",
    "worker.session.stream": "_LEAVE_TIMEOUT_S ANSWER_TIMEOUT_S",
    "worker.shutdown_socket": "SILENCE_S",
}
"""The constants of each module that limit a wait for a peer, a thread or a process."""
_GRPC_TIMEOUTS: Final = dict.fromkeys(
    (
        "grpc.http2.ping_timeout_ms",
        "grpc.keepalive_timeout_ms",
        "grpc.min_reconnect_backoff_ms",  # the connect timeout
        "grpc.server_handshake_timeout_ms",
    ),
    int(1000 * NEVER_S),
)
_GRPC_FACTORIES: Final = (
    (grpc, "insecure_channel"),
    (grpc, "secure_channel"),
    (grpc.aio, "insecure_channel"),
    (grpc.aio, "secure_channel"),
    (grpc.aio, "server"),
)


def _with_long_timeouts(make: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function that makes a gRPC channel or server, and override the timeouts in its options."""
    parameters = signature(make)

    def wrapper(*positional: object, **named: object) -> object:
        given = parameters.bind(*positional, **named).arguments
        options = dict(given.get("options") or ()) | _GRPC_TIMEOUTS
        return make(**given | {"options": tuple(options.items())})

    return wrapper


@pytest.fixture(scope="module", autouse=True)
def long_timeouts() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        # Import all first: a module that is imported later would copy a patched constant for good.
        modules = {import_module(f"swarmnet.{module}"): names for module, names in _TIMEOUTS.items()}
        for module, names in modules.items():
            for name in names.split():
                patch.setattr(module, name, NEVER_S)
        patch.setattr("swarmnet.cli.docker_api.engine._PING", ClientTimeout(total=NEVER_S))
        for module, name in _GRPC_FACTORIES:
            patch.setattr(module, name, _with_long_timeouts(getattr(module, name)))
        yield


@pytest.fixture(scope="module", autouse=True)
def debian_remedies() -> Iterator[None]:
    """Make remedies name Debian 12's packages on every system."""
    release = {"ID": "debian", "VERSION_CODENAME": "bookworm"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("platform.freedesktop_os_release", release.copy)
        yield


@pytest.fixture(scope="module", autouse=True)
def no_docker_swarm() -> Iterator[None]:
    """Keep tests from asking this machine's engine whether it is in a swarm."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swarmnet.host.system.docker_swarm.ENGINE", Path("/nonexistent"))
        yield


@pytest.fixture(scope="module", autouse=True)
def processor_without_amx() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swarmnet.cli.lab.uml_registers._PROCESSORS", Path(os.devnull))
        yield


@pytest.fixture(autouse=True)
def idle_host(request: pytest.FixtureRequest) -> Iterator[None]:
    """Make every disk half empty, and hide conntrack and iptables. Tests that need root use the real ones."""
    statvfs = os.statvfs

    def half_empty(path: Path) -> os.statvfs_result:
        real, total, free = statvfs(path), 1 << 24, 1 << 23  # of blocks, and of inodes
        return os.statvfs_result((4096, 4096, *(total, free, free) * 2, real.f_flag, real.f_namemax))

    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("root"):
            patch.setattr(os, "statvfs", half_empty)
            patch.setattr(conntrack_settings, "_SETTINGS", Path("/nonexistent/netfilter"))
            patch.setattr(xtables.Family, "used_tables", lambda _: [])
        yield


@pytest.fixture
def keep_grpc_timeout(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Return a function that leaves one gRPC option as the product sets it, for a test of that timeout."""
    return lambda option: monkeypatch.delitem(_GRPC_TIMEOUTS, option)
