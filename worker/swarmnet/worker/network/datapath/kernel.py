"""Reading of the kernel's state into a `Layout`, and execution of plan steps, on the data path's thread."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, Final

from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.layout import VXLAN, Layout, NetworkLinks
from swarmnet.core.network.datapath.plan import (
    Balance,
    BindNetwork,
    BuildEgress,
    BuildNetwork,
    BuildSandbox,
    ChangeTunnels,
    DropForward,
    DropPolicy,
    DropSa,
    MoveSa,
    PutFilter,
    PutForward,
    PutPolicy,
    PutSa,
    RemoveEgress,
    RemoveNetwork,
    RemoveSandbox,
    ResizeNetwork,
    ResizeSandbox,
    Step,
)
from swarmnet.worker.network.ipsec.ipsec import Ipsec
from swarmnet.worker.network.nat.balancers import Balancers
from swarmnet.worker.network.outcome import Outcome
from swarmnet.worker.network.overlay.links import NETWORK_PREFIX, SANDBOX_PREFIX, Links, NetworkState

_FORWARDING: Final = (PutForward, DropForward)
_CONNECTING: Final = (PutForward, BuildSandbox)
_POLICIES: Final = (PutPolicy, DropPolicy)
_BROKEN = NetworkLinks(0, 0, "", 0)
"""The state of a network whose bridge or VXLAN device is incomplete. It equals no desired state."""


def release_gil() -> None:
    """Release the GIL briefly, so that the event loop need not wait a whole switch interval for it.

    See host/switch_interval.py. The wait is even longer on kernels with coarse timers.
    """
    time.sleep(0)


class Kernel:
    """The reader and writer of the data path's kernel objects."""

    def __init__(self, links: Links, ipsec: Ipsec, balancers: Balancers) -> None:
        self._links = links
        self._balancers = balancers
        self._ipsec = ipsec
        self.unreadable: dict[str, str] = {}
        """The error of each network or sandbox that the last `read` could not read, and lists as broken."""

    def read(self) -> Layout:
        """Return all of swarmnet's kernel objects, recognised by their names, ports, SPIs and reqids."""
        reading, unknown = Outcome(Layout(), {}), "cannot read its kernel state"
        seen = {name: NetworkState(None, {}, {}) for name in self._links.names(NETWORK_PREFIX)}
        for name in seen:
            with reading.recording_errors(name, unknown):
                seen[name] = self._links.read_network(name)
        gateway, everywhere = None, dict(seen)
        with reading.recording_errors(EGRESS, unknown):
            gateway, everywhere[EGRESS] = self._links.read_egress()
        sandboxes = reading.actual.sandboxes
        for name in self._links.names(SANDBOX_PREFIX):
            sandboxes[name] = ()
            with reading.recording_errors(name, unknown):
                sandboxes[name] = self._links.read_sandbox(name, everywhere)
        self.unreadable = reading.failures
        return Layout(
            sas={sa.id: sa for sa, _ in self._ipsec.sas()},
            policies={policy.id: policy for policy in self._ipsec.policies()},
            networks={name: each.links or _BROKEN for name, each in seen.items()},
            forwards={name: each.forwards for name, each in seen.items()},
            sandboxes=sandboxes,
            egress=gateway,
            balancers=self._balancers.read(sandboxes),
            filters={name: each.filters for name, each in seen.items() if each.filters},
        )

    def execute(
        self,
        steps: Sequence[Step],
        actual: Layout,
        owners: Mapping[int, str],
        enforce: Callable[[], Mapping[str, str]] = dict,
    ) -> dict[str, str]:
        """Execute the steps and update `actual`. Return the first error of each network or sandbox by name.

        `enforce` updates network policy from `actual` and returns errors by network. It runs before any
        address changes its owner, and again before a load balancer can use the new owners.
        """
        outcome = Outcome(actual, owners)
        connected = max((at for at, step in enumerate(steps, 1) if isinstance(step, _CONNECTING)), default=0)
        for part in (steps[:connected], steps[connected:]) if connected else (steps,):
            for name, reason in enforce().items():
                if name not in outcome.failures:
                    outcome.failed(name, reason)
            for _, group in groupby(part, key=_batch):
                release_gil()
                self._execute_batch(list(group), outcome)
        return outcome.summary()

    def _execute_batch(self, group: list[Any], outcome: Outcome) -> None:
        """Execute planned kernel changes of one type, such as adding SAs, and record results in `outcome`."""
        match group[0]:
            case PutPolicy():
                self._ipsec.put_policies([step.policy for step in group], outcome)
            case DropPolicy():
                self._ipsec.drop_policies([step.policy for step in group], outcome)
            case PutSa():
                self._ipsec.put_sas(group, outcome)
            case MoveSa():
                self._ipsec.move_sas([step.sa for step in group], outcome)
            case DropSa():
                self._ipsec.drop_sas([step.sa for step in group], outcome)
            case PutForward(network):
                self._put_forwards(network, group, outcome)
            case DropForward(network):
                self._drop_forwards(network, group, outcome)
            case Balance():
                for step in group:
                    self._balance(step, outcome)
            case _:
                for step in group:
                    self._execute_one(step, outcome)

    def _execute_one(self, step: Any, outcome: Outcome) -> None:
        match step:
            case BuildNetwork() | ResizeNetwork() | ChangeTunnels() | RemoveNetwork():
                self._network_step(step, outcome)
            case BindNetwork():
                self._bind_network(step, outcome)
            case PutFilter():
                self._put_filter(step, outcome)
            case BuildEgress() | RemoveEgress():
                self._egress_step(step, outcome)
            case _:
                self._sandbox_step(step, outcome)

    def _put_forwards(self, network: str, steps: list[PutForward], outcome: Outcome) -> None:
        if network in outcome.failures:
            return
        with outcome.recording_errors(network, "forwarding"):
            answers = self._links.put_forwards(network, [step.forward for step in steps])
            for step, answer in zip(steps, answers, strict=True):
                if answer is None:
                    outcome.actual.forwards[network][step.forward.ip] = step.forward
                else:
                    outcome.failed(network, f"forwarding to {step.forward.ip}: {answer.strerror}")

    def _drop_forwards(self, network: str, steps: list[DropForward], outcome: Outcome) -> None:
        with outcome.recording_errors(network, "forwarding"):
            answers = self._links.drop_forwards(network, [step.forward for step in steps])
            for step, answer in zip(steps, answers, strict=True):
                if answer is None:
                    outcome.actual.forwards[network].pop(step.forward.ip, None)
                else:
                    outcome.failed(network, f"forwarding to {step.forward.ip}: {answer.strerror}")

    def _put_filter(self, step: PutFilter, outcome: Outcome) -> None:
        owner = step.network if step.link == VXLAN else step.link
        if owner not in outcome.failures:
            with outcome.recording_errors(owner, "ingress filter"):
                self._links.put_filter(step.network, step.link, step.code)
                outcome.actual.filters.setdefault(step.network, {})[step.link] = step.code

    def _bind_network(self, step: BindNetwork, outcome: Outcome) -> None:
        networks = outcome.actual.networks
        with outcome.recording_errors(step.network, "network"):
            self._links.bind_network(step.network, bound=step.links.bound)
            networks[step.network] = replace(networks[step.network], bound=step.links.bound)

    def _network_step(
        self, step: BuildNetwork | ResizeNetwork | ChangeTunnels | RemoveNetwork, outcome: Outcome
    ) -> None:
        name, actual = step.network, outcome.actual
        with outcome.recording_errors(name, "network"):
            if isinstance(step, RemoveNetwork):
                self._links.remove_network(name)
                actual.networks.pop(name, None)
                actual.forwards.pop(name, None)
                actual.filters.pop(name, None)
            elif isinstance(step, ResizeNetwork):
                self._links.resize_network(name, step.links.mtu)
                actual.networks[name] = replace(actual.networks[name], mtu=step.links.mtu)
            elif name in outcome.failures:
                return
            elif isinstance(step, ChangeTunnels):
                self._links.change_tunnels(name, step.links)
                actual.networks[name] = replace(step.links, has_second_name=True)
            else:
                self._links.build_network(name, step.links)
                actual.networks[name] = replace(step.links, has_second_name=bool(step.links.plain_port))
                actual.forwards[name] = {}

    def _egress_step(self, step: BuildEgress | RemoveEgress, outcome: Outcome) -> None:
        with outcome.recording_errors(EGRESS, "egress"):
            if isinstance(step, BuildEgress):
                self._links.build_egress(step.gateway)
                outcome.actual.egress = step.gateway
            else:
                self._links.remove_egress()
                outcome.actual.egress = None

    def _sandbox_step(self, step: BuildSandbox | ResizeSandbox | RemoveSandbox, outcome: Outcome) -> None:
        name = step.sandbox
        if isinstance(step, RemoveSandbox):
            with outcome.recording_errors(name, "container"):
                self._balancers.forget(name)
                self._links.remove_sandbox(name)
                outcome.actual.sandboxes.pop(name, None)
                outcome.actual.balancers.pop(name, None)
                for filters in outcome.actual.filters.values():
                    filters.pop(name, None)
            return
        if any(each.name for each in step.interfaces):
            self._foreign_step(step, outcome)
            return
        down = [each.network for each in step.interfaces if each.network in outcome.failures]
        if down:
            outcome.failed(name, f"its network is not up: {outcome.failures[down[0]]}")
            return
        with outcome.recording_errors(name, "container"):
            if isinstance(step, ResizeSandbox):
                self._links.resize_sandbox(name, step.interfaces)
            else:
                self._balancers.forget(name)
                self._links.build_sandbox(name, step.interfaces)
            outcome.actual.sandboxes[name] = step.interfaces

    def _foreign_step(self, step: BuildSandbox | ResizeSandbox, outcome: Outcome) -> None:
        """Update a foreign sandbox. A network's failure concerns only the interface on that network."""
        name, failures = step.sandbox, outcome.failures
        with outcome.recording_errors(name, "container"):
            outcome.actual.sandboxes[name] = self._links.update_foreign(name, step.interfaces, failures)
        if EGRESS in failures and step.interfaces[-1].network == EGRESS:
            outcome.failed(name, failures[EGRESS])

    def _balance(self, step: Balance, outcome: Outcome) -> None:
        if step.sandbox not in outcome.failures:
            with outcome.recording_errors(step.sandbox, "virtual IPs"):
                self._balancers.put(step.sandbox, step.balancer)
                outcome.actual.balancers[step.sandbox] = step.balancer


def _batch(step: Step) -> tuple[type, object]:
    """Return the key by which adjacent steps are batched. Guard policies form their own batch."""
    if isinstance(step, _FORWARDING):
        return type(step), step.network
    if isinstance(step, _POLICIES):
        return type(step), step.policy.guard
    return type(step), None
