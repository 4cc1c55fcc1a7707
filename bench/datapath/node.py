"""Time for one node to join, rotate and reconcile a large network, with the real agent, gossip and data path.

    unshare --net python -m bench.datapath.node PEERS ENDPOINTS     one JSON line: {case: [values]}

The peers have ENDPOINTS tasks in total. The node learns of the peers by gossip, and of their tasks by a sync.
The managers are simulated, and task processes are not started. As in a worker, the process wipes freed memory
and uses a short thread switch interval. CPU time includes child processes.
"""

import asyncio
import json
import logging
import math
import os
import resource
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import structlog
from bench.gossip.fleet import NETWORK, Managers
from bench.gossip.pieces import FakePeer, LoopLag, current, join, new_node, table
from tests.support.permissive import NoProbes, ignore, skip

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import make_id
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.epochs import Role
from swarmnet.host.runtime.switch_interval import set_switch_interval
from swarmnet.worker.common.agent import Agent
from swarmnet.worker.network import reconciler
from swarmnet.worker.network.datapath.datapath import Datapath
from swarmnet.worker.network.ipsec import ipsec
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Message, Netlink, NetlinkError
from swarmnet.worker.network.reconciler import NetworkReconciler
from swarmnet.worker.network.report import Report
from swarmnet.worker.orchestrator.local_restarts.history_files import HistoryFiles
from swarmnet.worker.orchestrator.local_restarts.restarter import Restarter
from swarmnet.worker.orchestrator.predecessors import Claim
from swarmnet.worker.orchestrator.reconciler import TaskReconciler
from swarmnet.worker.orchestrator.task_spec import TaskSpec
from swarmnet.worker.system.memory import enable_memory_wiping, make_full_collections_rare

ROTATIONS: Final = 3
PASSES: Final = 10
"""The number of consecutive reconciliations that are averaged."""
_UNDERLAY: Final = "10.133.0.1"
_TASK: Final = make_id(bytes([7] * 16))
_TASK_IP: Final = "10.0.255.1"
_TIMEOUT_S: Final = 60.0
_PAUSE_S: Final = 0.5
_ROLES: Final = {
    Role.NEXT: types.EPOCH_ROLE_NEXT,
    Role.CURRENT: types.EPOCH_ROLE_CURRENT,
    Role.PREVIOUS: types.EPOCH_ROLE_PREVIOUS,
}
Live = tuple[tuple[int, Role], ...]


class TimedDatapath(Datapath):
    """A data path that records its busy time and the last desired state that it applied."""

    busy_s = 0.0
    done: Desired | None = None

    async def apply(self, desired: Desired) -> Report:
        began = time.perf_counter()
        report = await super().apply(desired)
        self.busy_s += time.perf_counter() - began
        self.done = desired
        return report


class TimedNetlink(Netlink):
    """A netlink socket that records the time spent in batches, including encoding and decoding."""

    busy_s = 0.0

    def batch(self, messages: Sequence[Message]) -> list[NetlinkError | None]:
        began = time.perf_counter()
        try:
            return super().batch(messages)
        finally:
            TimedNetlink.busy_s += time.perf_counter() - began


class FakeExecutor:
    """A fake executor whose tasks are running as soon as they are started."""

    knows_all_claims = True

    def __init__(self) -> None:
        self._known: dict[str, dispatcher.TaskStatus] = {}

    def statuses(self) -> Mapping[str, dispatcher.TaskStatus]:
        return self._known

    def claims(self) -> Mapping[str, Claim]:
        return {}

    def unhealthy(self) -> set[str]:
        return set()

    def is_alive(self, task_id: str) -> bool:
        return task_id in self._known

    def prepare(self, requests: object) -> None:
        pass

    def preparation_statuses(self) -> dict[str, dispatcher.TaskStatus]:
        return {}

    def start(self, spec: TaskSpec) -> None:
        running = types.TASK_STATE_RUNNING
        self._known[spec.task_id] = dispatcher.TaskStatus(task_id=spec.task_id, state=running)

    def stop(self, task_id: str) -> None:
        self._known.pop(task_id)

    forget = stop


class Node:
    """The node under test, with the state that it last reported."""

    def __init__(self, folder: Path, managers: Managers, peers: Sequence[Rumor], endpoints: int) -> None:
        self._managers, self._peers, self._endpoints = managers, peers, endpoints
        self.datapath = TimedDatapath(folder / "run", folder / "state", (), offload=False)
        self.gossip = new_node(managers, lambda _: self.agent.wake())
        network = NetworkReconciler(
            _UNDERLAY,
            self.datapath,
            self.gossip,
            endpoints_file=folder / "endpoints.json",
            pair_key=managers.pair_key(self._id),
            retired_file=folder / "retired-epochs.json",
            switched_file=folder / "switched-networks.json",
            pair_keys_dir=folder / "pair-keys",
            notify=lambda _: None,
            on_key_dropped=lambda: None,
            encap=False,
            serve_dns=skip,
            check_fit=ignore,
            prober=NoProbes(),
            report_tunnels=ignore,
        )
        self.agent = Agent(
            network,
            TaskReconciler(
                FakeExecutor(),
                lambda: None,
                Restarter(
                    HistoryFiles(None),
                    lambda _: asyncio.sleep(0, ""),
                    lambda: None,
                    ping=skip,
                    state_since=lambda _: math.inf,
                    adopted_run=lambda _: None,
                ),
            ),
            self._reported,
            external=None,
        )
        self._report_arrived = asyncio.Condition()
        self._notifiers: set[asyncio.Task[None]] = set()
        self.running: frozenset[str] = frozenset()
        self.network = dispatcher.ScopeReport()

    def _reported(self, statuses: Mapping[str, dispatcher.TaskStatus], keys: dispatcher.KeyReport) -> None:
        self.running = frozenset(i for i, each in statuses.items() if each.state == types.TASK_STATE_RUNNING)
        of_network = (each for each in keys.scopes if each.scope == NETWORK)
        self.network = next(of_network, dispatcher.ScopeReport())
        notifier = asyncio.get_running_loop().create_task(self._notify())
        self._notifiers.add(notifier)
        notifier.add_done_callback(self._notifiers.discard)

    async def _notify(self) -> None:
        async with self._report_arrived:
            self._report_arrived.notify_all()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(_TIMEOUT_S), self._report_arrived:
            await self._report_arrived.wait_for(condition)

    def assign(self, live: Live) -> None:
        """Assign the node one task on the network, and the given key epochs."""
        self.agent.assign(
            dispatcher.Assignment(
                node_id=self._id,
                node_index=1,
                voucher=self._managers.voucher(self._id),
                endpoint_public_key=self._managers.public,
                tasks=[_task()],
                networks=[self._network()],
                keys=[self._keys(GOSSIP_SCOPE, ((1, Role.CURRENT),)), self._keys(NETWORK, live)],
            )
        )

    @property
    def _id(self) -> str:
        return self.gossip.members()[0].node_id

    def _network(self) -> dispatcher.AssignedNetwork:
        network = types.Network(meta=types.Meta(id=NETWORK), index=1, vni=4097, port=20001, encrypted=True)
        network.subnets.add(cidr="10.0.0.0/16")
        made = dispatcher.AssignedNetwork(network=network)
        for index, peer in enumerate(self._peers):
            address = f"10.133.{1 + index // 250}.{1 + index % 250}"
            public = self._managers.pair_key(peer.node_id).public
            made.peers.add(
                node_id=peer.node_id, node_index=index + 2, data_path_address=address, pair_key=public
            )
        return made

    def _keys(self, scope: str, live: Live) -> dispatcher.ScopeKeys:
        made = self._managers.epochs(scope, *live).live
        return dispatcher.ScopeKeys(
            scope=scope,
            epochs=[
                dispatcher.EpochKey(
                    number=epoch.number,
                    role=_ROLES[epoch.role],
                    secret=epoch.secret.secret.reveal(),
                    derivation=epoch.secret.derivation.value,
                )
                for epoch in made
            ],
        )

    def ready(self) -> bool:
        """Report whether the task is running and all SAs and remote endpoints are installed."""
        networks = self.datapath.done.networks if self.datapath.done is not None else ()
        installed = bool(self.network.installed) and not self.network.error
        complete = [len(each.endpoints) for each in networks] == [self._endpoints]
        return _TASK in self.running and installed and complete


def _task() -> dispatcher.AssignedTask:
    attachment = types.Attachment(network_id=NETWORK, address=f"{_TASK_IP}/16", mac=mac_of(_TASK_IP))
    spec = types.ServiceSpec(image="host", command=["true"])
    running = types.TASK_STATE_RUNNING
    made = types.Task(meta=types.Meta(id=_TASK), desired_state=running, spec=spec, attachments=[attachment])
    return dispatcher.AssignedTask(task=made, service_name="web")


def make_underlay() -> None:
    """Create a link with this node's address. Packets to the peers are dropped there."""
    netlink = Netlink(NETLINK_ROUTE)
    netlink.execute(rt.new_bridge("underlay", 1500))
    links = rt.list_links(netlink)
    address = rt.new_address(links["underlay"].index, f"{_UNDERLAY}/16")
    netlink.execute(address, rt.set_up(links["lo"].index))
    netlink.close()


def cpu_s() -> float:
    """Return the CPU time of this process and its children."""
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(each.ru_utime + each.ru_stime for each in used)


async def join_network(node: Node) -> float:
    """Return the seconds from the assignment until the node is ready."""
    await asyncio.sleep(_PAUSE_S)
    began = time.perf_counter()
    node.assign(((1, Role.CURRENT),))
    await node.until(node.ready)
    return time.perf_counter() - began


async def rotate(node: Node, old: int) -> tuple[float, float, float]:
    """Run the three steps of a key rotation, and return three times in ms.

    They are the data path's busy time, the part of it spent in netlink batches for SAs and policies, and the
    longest event loop delay.
    """
    new = old + 1
    steps: tuple[tuple[Live, int], ...] = (
        (((old, Role.CURRENT), (new, Role.NEXT)), old),
        (((old, Role.PREVIOUS), (new, Role.CURRENT)), new),
        (((new, Role.CURRENT),), new),
    )
    await asyncio.sleep(_PAUSE_S)
    loop_lag, before, kernel_before = LoopLag(), node.datapath.busy_s, TimedNetlink.busy_s
    for live, sending in steps:
        node.assign(live)
        wanted = [number for number, _ in live]
        await node.until(
            lambda wanted=wanted, sending=sending: (  # type: ignore[misc]
                list(node.network.installed) == wanted and node.network.sending == sending
            )
        )
    busy_s, kernel_s = node.datapath.busy_s - before, TimedNetlink.busy_s - kernel_before
    return 1000 * busy_s, 1000 * kernel_s, 1000 * loop_lag.stop()


async def reconcile(node: Node) -> float:
    """Return the CPU ms of an agent pass that lists all kernel state and finds nothing to change."""
    passes = 0

    def count(_: Desired) -> None:
        nonlocal passes
        passes += 1

    period, reconciler.REPAIR_PERIOD_S = reconciler.REPAIR_PERIOD_S, 0.0  # type: ignore[misc]
    node.datapath.on_applied = count
    node.agent.repair()
    await node.until(lambda: passes > 1)  # the first pass also lists the firewall rules
    began, first = cpu_s(), passes
    await node.until(lambda: passes >= first + PASSES)
    took = (cpu_s() - began) / (passes - first)
    reconciler.REPAIR_PERIOD_S = period  # type: ignore[misc]
    return 1000 * took


async def measure(folder: Path, peer_count: int, endpoints: int) -> dict[str, list[float]]:
    make_underlay()
    managers = Managers()
    others = [
        FakePeer(managers, f"127.1.{index // 250}.{index % 250 + 1}:7946") for index in range(peer_count)
    ]
    peers = [each.rumor for each in others]
    node = Node(folder, managers, peers, endpoints)
    capability = await node.datapath.start()
    if not capability.esp:
        sys.exit(f"this kernel cannot encrypt: {capability.reason}")
    await node.datapath.prepare(store=())  # as a worker does before its first task
    await node.gossip.start()
    node.gossip.set_epochs(current(managers, GOSSIP_SCOPE))
    server = await join(node.gossip, others, peers, table(managers, peers, endpoints))
    running = asyncio.create_task(node.agent.run())
    figures: dict[str, list[float]] = defaultdict(list)
    figures["joined_s"].append(await join_network(node))
    for epoch in range(1, 1 + ROTATIONS):
        busy_ms, kernel_ms, late_ms = await rotate(node, epoch)
        figures["rotated_ms"].append(busy_ms)
        figures["kernel_ms"].append(kernel_ms)
        figures["late_ms"].append(late_ms)
    figures["reconciled_ms"].append(await reconcile(node))
    running.cancel()
    server.close()
    await node.gossip.stop()
    await node.datapath.remove_all()
    await node.datapath.close()
    return figures


def prioritize_event_loop() -> None:
    """Give the event loop's thread real-time priority, so that it wakes on time.

    User-mode-linux accounts CPU time in 10 ms ticks and makes a runnable thread wait for up to three of them,
    even behind an idle one. A kernel with a finer clock has no such delay. The thread still waits for the GIL
    and for work in the kernel.
    """
    os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))


def main() -> None:
    prioritize_event_loop()
    # the data path opens its XFRM socket through this name
    ipsec.Netlink = TimedNetlink  # type: ignore[attr-defined]
    enable_memory_wiping()
    set_switch_interval()
    make_full_collections_rare()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    with tempfile.TemporaryDirectory(prefix="bench-node-") as folder:
        print(json.dumps(asyncio.run(measure(Path(folder), int(sys.argv[1]), int(sys.argv[2])))))


if __name__ == "__main__":
    main()
