"""A simulated worker: the real agent, data path, ledger and sealer on an in-memory kernel."""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from hashlib import sha256
from pathlib import Path
from typing import Any

from tests.sim.fake_kernel import FakeKernel
from tests.support.epoch_pair_keys import pair_keys_in
from tests.support.permissive import NoProbes, ignore, skip

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.core.network.gossip.seal import Sealer
from swarmnet.core.network.gossip.signatures import Verifier
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.common.agent import Agent
from swarmnet.worker.network.datapath.datapath import Capability, Datapath
from swarmnet.worker.network.datapath.kernel import Kernel
from swarmnet.worker.network.firewall.firewall import Firewall
from swarmnet.worker.network.ipsec.ipsec import Ipsec
from swarmnet.worker.network.ipsec.offload import Offload
from swarmnet.worker.network.keys.epoch_pair_keys import erase
from swarmnet.worker.network.nat.egress_gateway import EgressGateway
from swarmnet.worker.network.reconciler import NetworkReconciler
from swarmnet.worker.orchestrator.local_restarts.history_files import HistoryFiles
from swarmnet.worker.orchestrator.local_restarts.restarter import Restarter
from swarmnet.worker.orchestrator.predecessors import Claim
from swarmnet.worker.orchestrator.reconciler import TaskReconciler
from swarmnet.worker.orchestrator.task_spec import TaskSpec


class Killed(BaseException):
    """Simulates SIGKILL or a power loss. The worker's code does not catch it."""


class SimGateway(EgressGateway):
    """An egress gateway that is ready from the start."""

    def __init__(self) -> None:
        self.firewall, self.isolation, self.refusal = None, None, ""
        self.quotas = {}
        self.subnets = ("172.18.0.0/16", "fd73:6e65:1::/64")

    async def update(self, desired: Desired, beside: Firewall | None) -> None:
        """Do nothing: the subnets never conflict."""

    async def exempt(self, assigned: object, beside: Firewall | None) -> None:
        """Do nothing: there are no containers."""

    async def follow_bridge(self) -> None:
        """Do nothing: there is no bridge."""

    async def close(self) -> None:
        """Do nothing: the subnets are not recorded."""


class NoOffload(Offload):
    def update(self, version: int) -> None:
        """Do nothing: the self-test needs a real kernel."""


class SimDatapath(Datapath):
    """A data path that runs on the calling task instead of its own thread."""

    def __init__(self, kernel: FakeKernel, folder: Path) -> None:
        super().__init__(folder / "run", folder / "state", (), offload=False)
        self._thread.shutdown()
        writer = self._writer
        writer.ledger = writer._open_ledger()
        links: Any = kernel
        netlink: Any = kernel
        balancers: Any = kernel
        writer.links = links
        writer._sockets.append(netlink)
        writer.offload = NoOffload(lambda _: None, wanted=False)
        writer.ipsec = Ipsec(netlink, writer.ledger, installing=nullcontext)
        writer._kernel = Kernel(links, writer.ipsec, balancers)
        self._capability = Capability(esp=True)
        self._gateway = SimGateway()

    async def _run(self, work: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return work(*args, **kwargs)


class SimGossip:
    """A gossip stub that only tracks keys and sends nothing."""

    def __init__(self, node_id: str, boot: int, pair_key: PairKey) -> None:
        self.sealer = Sealer(node_id, boot, pair_key=pair_key, vouched=Verifier().vouched)

    def set_pair_keys(self, voucher: bytes, others: Mapping[str, bytes]) -> None:
        pass

    def set_endpoint_key(self, *public: bytes) -> None:
        pass

    def set_epochs(self, epochs: Epochs) -> None:
        self.sealer.set_epochs(epochs)

    def forget(self, scope: str) -> None:
        self.sealer.forget(scope)

    def set_peers(self, network_id: str, peers: frozenset[str]) -> None:
        pass

    def join(self, seeds: Sequence[tuple[str, str]]) -> None:
        pass

    def publish(self, network_id: str, endpoints: Sequence[tuple[Endpoint, bytes]]) -> None:
        pass

    def restart(self) -> None:
        pass

    def leave_network(self, network_id: str) -> None:
        pass

    def endpoints(self, network_id: str) -> tuple[Endpoint, ...]:
        return ()

    def resume(self, network_id: str, versions: Mapping[str, int]) -> None:
        pass

    def complete_owners(self, network_id: str) -> frozenset[str]:
        return frozenset()

    def unresponsive(self) -> frozenset[str]:
        return frozenset()

    def doubted(self) -> frozenset[str]:
        return frozenset()

    def versions(self, network_id: str) -> Mapping[str, int]:
        return {}

    def shown_versions(self, network_id: str) -> Mapping[str, int]:
        return {}

    def await_first_rows(self, network_id: str, excused: object) -> float:
        return 0.0

    def await_receipts(self, network_id: str, wanted: object, excused: object) -> dict:
        return {}

    def offer_receipts(self, applied: object, finish_changes: object) -> None:
        pass

    def members(self) -> tuple[Rumor, ...]:
        return ()

    def installed(self, scope: str) -> tuple[tuple[int, ...], int]:
        epochs = self.sealer.epochs(scope)
        if epochs is None:
            return (), 0
        return epochs.numbers(), epochs.current.number if epochs.current else 0


class SimTasks:
    """Tasks that run as soon as they are started, and outlive the worker."""

    knows_all_claims = True

    def __init__(self) -> None:
        self.known: dict[str, dispatcher.TaskStatus] = {}

    def statuses(self) -> Mapping[str, dispatcher.TaskStatus]:
        return dict(self.known)

    def claims(self) -> Mapping[str, Claim]:
        return {}

    def unhealthy(self) -> set[str]:
        return set()

    def is_alive(self, task_id: str) -> bool:
        return task_id in self.known

    def prepare(self, requests: object) -> None:
        pass

    def preparation_statuses(self) -> dict[str, dispatcher.TaskStatus]:
        return {}

    def start(self, spec: TaskSpec) -> None:
        self.known[spec.task_id] = dispatcher.TaskStatus(task_id=spec.task_id, state=types.TASK_STATE_RUNNING)

    def stop(self, task_id: str) -> None:
        self.known.pop(task_id, None)

    def forget(self, task_id: str) -> None:
        self.known.pop(task_id, None)


class SimWorker:
    """One simulated host. `report` is the process's latest key report, or None before the first."""

    def __init__(self, name: str, index: int, folder: Path) -> None:
        self.name, self.node_id, self.address = name, f"node-{name}", f"192.0.2.{index}"
        self.kernel = FakeKernel()
        self.tasks = SimTasks()
        self._folder = folder
        self._key_folder = folder / "run/epoch-pair-keys"
        self._boot = 0
        self.replace_pair_key()

    def epoch_pair_keys(self, network_id: str) -> dict[int, PairKey]:
        """Return the keys in the run directory by epoch; 0 is the spare."""
        return pair_keys_in(self._key_folder, network_id)

    def replace_pair_key(self) -> None:
        """Generate a new pair key and restart the process with it."""
        self.pair_key = PairKey(SecretBytes(sha256(f"{self.name} {self._boot}".encode()).digest()))
        self.start()

    def start(self) -> None:
        """Start a new process on the existing kernel state."""
        self._boot += 1
        self.report: dispatcher.KeyReport | None = None
        self.applied: dispatcher.Assignment | None = None
        self.gossip = SimGossip(self.node_id, self._boot, self.pair_key)
        network = NetworkReconciler(
            self.address,
            SimDatapath(self.kernel, self._folder),
            self.gossip,
            endpoints_file=self._folder / "endpoints.json",
            retired_file=self._folder / "retired-epochs.json",
            pair_key=self.pair_key,
            pair_keys_dir=self._key_folder,
            switched_file=self._folder / "switched-networks.json",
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
                self.tasks,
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
            self._on_report,
            external=None,
        )

    def reboot(self) -> None:
        self.kernel.wipe()
        erase(self._key_folder)
        (self._folder / "run/ledger.json").unlink()
        self.tasks.known.clear()
        self.replace_pair_key()

    async def take(self, assignment: dispatcher.Assignment) -> None:
        """Run one reconcile pass for the assignment. If the pass is killed, start a new process."""
        self.agent.assign(assignment)
        try:
            await self.agent.reconcile(asyncio.get_running_loop().time())
        except Killed:
            self.start()
            raise
        self.applied = assignment

    def _on_report(self, statuses: Mapping[str, dispatcher.TaskStatus], keys: dispatcher.KeyReport) -> None:
        self.report = keys
