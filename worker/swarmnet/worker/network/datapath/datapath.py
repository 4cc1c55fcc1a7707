"""A worker's data path: it programs the kernel to match the desired state and reports the result.

One thread (`Datapath._writer`) talks to the kernel, enters namespaces and caches their state. The kernel is
read at the first `apply`, after any failure and on `reconcile`; otherwise a change costs only its difference.
Nothing is undone when the worker exits, and the next worker adopts what it finds.

Repair is the same pass on a fresh reading: the plan recreates the objects whose content differs, and their
settings are then restored in place (settings.py). `reconcile` reports what any pass has repaired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

import structlog

from swarmnet.api.v1.flows_pb2 import NodeFlows
from swarmnet.core.errors import FailedPrecondition, NotSupportedHere, ResourceExhausted
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    network_name,
    sandbox_name,
    without_refused,
    without_stale_peers,
)
from swarmnet.core.network.datapath.egress import EGRESS, EgressPool, is_open
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.datapath.layout import Layout, LayoutCache, fit_mtu
from swarmnet.core.network.datapath.plan import BuildSandbox, PutPolicy, RemoveSandbox, Step, plan
from swarmnet.core.network.datapath.repairs import Repairs, leave_alone
from swarmnet.core.network.datapath.xfrm import guards
from swarmnet.core.network.firewall.guard import ACCEPT_IPSEC, GUARD
from swarmnet.core.network.firewall.model import version_of
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.network.datapath import settings, stop_record
from swarmnet.worker.network.datapath.kernel import Kernel, release_gil
from swarmnet.worker.network.datapath.report import Report, all_failed, report
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.firewall_state import firewall_state
from swarmnet.worker.network.firewall.quota_drops import Counts, QuotaCounters
from swarmnet.worker.network.ipsec.encapsulation import Encapsulation
from swarmnet.worker.network.ipsec.expiry import Expiries
from swarmnet.worker.network.ipsec.ipsec import Ipsec
from swarmnet.worker.network.ipsec.ledger import Ledger
from swarmnet.worker.network.ipsec.offload import Offload
from swarmnet.worker.network.ipsec.probes import PeerProbes, exchange, peer_probes
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels, counters, network_tunnels
from swarmnet.worker.network.nat.balancers import Balancers
from swarmnet.worker.network.nat.docker_egress import DockerEgress
from swarmnet.worker.network.nat.egress import stop_forwarding
from swarmnet.worker.network.nat.egress_gateway import EgressGateway, read_host
from swarmnet.worker.network.nat.host_ports import HostPorts
from swarmnet.worker.network.netlink import rtnetlink
from swarmnet.worker.network.netlink.conntrack import (
    extend_half_closed_timeout,
    half_closed_setting,
    restore_half_closed_timeout,
)
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay import classifiers
from swarmnet.worker.network.overlay.links import Links
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.overlay.neighbours import limit_settings, raise_neighbour_limits
from swarmnet.worker.network.policy.archive import EGRESS_SCOPE, FlowArchive
from swarmnet.worker.network.policy.egress import EgressEnforcer, can_enforce_egress
from swarmnet.worker.network.policy.enforcer import Enforcer, can_enforce

log = structlog.get_logger()

P = ParamSpec("P")
T = TypeVar("T")
_RETRIES: Final = "swarmnet-worker checks again every few seconds."
_ATTEMPTS: Final = 2
"""A step can fail because the cached state is outdated. The second attempt rereads the kernel."""
_SETTLE_S: Final = 1.5
"""The time after which the kernel has sent its last notification about a new link."""


@dataclass(frozen=True, slots=True)
class Capability:
    """This host's support for encrypted networks. If `esp` is false, `reason` says why and what to do."""

    esp: bool
    reason: str = ""


class Datapath:
    """The kernel state of a worker's networks. After `start`, concurrent calls are applied one at a time.

    `run_dir` holds the namespaces and the ledger of used keys. Without `egress_subnets`, free
    ones are chosen. The callback `on_soft_limit` runs when an SA reaches its soft limit, `on_flush` when
    another program flushes SAs or policies, and `on_applied` after each `apply`.
    """

    def __init__(
        self, run_dir: Path, state_dir: Path, egress_subnets: Sequence[str] = (), *, offload: bool = True
    ) -> None:
        self._offload = Offload(wanted=offload)
        self._namespaces = Namespaces(run_dir / "netns")
        self._repairs = Repairs()
        self._flow_archive = FlowArchive(state_dir / "flows")
        self._enforcer = Enforcer(
            self._namespaces,
            self._flow_archive,
            partial(self._repairs.add, what="network policy reinstalled"),
        )
        self._egress_rules = EgressEnforcer(
            self._namespaces,
            run_dir / "egress",
            partial(self._repairs.add, what="egress policy reinstalled"),
            partial(self._flow_archive.add, EGRESS_SCOPE),
        )
        self._docker_egress = DockerEgress(self._namespaces)
        self._balancers = Balancers(self._namespaces)
        self._quota_counters = QuotaCounters(self._namespaces)
        self._open_ledger = partial(Ledger, run_dir, state_dir)
        self._encapsulation = Encapsulation(run_dir / "esp-in-udp", offload=offload)
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="datapath")
        self._capability = Capability(esp=False, reason="the data path is not started")
        self._started = False
        self._guard: firewall.Firewall | None = None
        self._accept_ipsec: firewall.Firewall | None = None
        self._firewall_seen = ""
        self._non_forwarding, self._half_closed = run_dir / "quiet-links", run_dir / "half-closed"
        self._gateway = EgressGateway(
            egress_subnets, lambda: self._run(read_host, self._sockets[0], self._non_forwarding)
        )
        self._ports = HostPorts(run_dir / "ports.json", self._run)
        self._sockets: list[Netlink] = []
        self._expiries: Expiries | None = None
        self.on_soft_limit: Callable[[], None] = lambda: None
        self.on_flush: Callable[[], None] = lambda: None
        self.on_applied: Callable[[Desired], None] = lambda _: None
        self._actual: Layout | None = None
        self._is_fresh = False
        """True from a reading of the kernel until it is compared with `_programmed`."""
        self._programmed: Layout | None = None
        self._failures: dict[str, str] = {}
        """The networks and sandboxes that did not reach `_programmed`, the layout of the last pass."""
        self._stop_record = run_dir / "stopped.json"
        self._follows_stop = self._is_prepared = False
        self._last_mtu: dict[str, int] = {}
        self._desired: Desired | None = None
        self._layouts = LayoutCache(release_gil)
        self._egress_of: dict[str, tuple[Interface, ...]] = {}
        self._egress_addresses: dict[str, tuple[str, ...]] = {}
        self._readers: set[asyncio.Task[None]] = set()

    async def start(self) -> Capability:
        """Open the netlink sockets, test ESP support and install the firewall guard, without disturbing
        traffic.

        A later call retries what failed. Raise Internal if an earlier release's ledger is damaged, and
        OSError without the privilege for netlink.
        """
        if not self._started:
            await self._run(self._open)
            self._started = True
        if not self._capability.esp:
            before = self._capability
            refusal = await self._run(self._probe)
            await self._run(self._compare_with_stop_record)
            refusal = refusal or await self._install_guard() or self._listen()
            self._capability = Capability(esp=not refusal, reason=refusal and f"{refusal} {_RETRIES}")
            if self._capability != before:
                log.info("data path started", esp=self._capability.esp, reason=refusal)
        return self._capability

    async def prepare(self) -> None:
        """Set up the egress rules, netlink encoders and port filter, so the first sandbox need not wait."""
        await self._gateway.open(beside=self._guard)
        await self._run(extend_half_closed_timeout, self._half_closed)
        self._is_prepared = True
        await self._run(rtnetlink.warm_up)
        await self._run(classifiers.warm_up)

    async def apply(self, desired: Desired) -> Report:
        """Program the kernel to match `desired`. Failures are listed in the report and do not stop the
        rest."""
        desired = replace(desired, sandboxes=tuple(map(self._without_foreign_parts, desired.sandboxes)))
        await self._gateway.update(desired, beside=self._guard)
        planned: list[Step] = []
        report = await self._run(self._apply, desired, planned)
        if built := [step.sandbox for step in planned if isinstance(step, BuildSandbox)]:
            self._readers.add(reader := asyncio.create_task(self._read_ahead(built)))
            reader.add_done_callback(self._readers.discard)
        await self._ports.update(desired, report.egress, self._gateway)
        self.on_applied(desired)
        return replace(report, unpublished=self._ports.unpublished, shadowed=self._gateway.shadowed)

    async def _read_ahead(self, sandboxes: Sequence[str]) -> None:
        """Wait, then cache new sandboxes' links, addresses and routes to shorten the next `reconcile`."""
        await asyncio.sleep(_SETTLE_S)
        for name in sandboxes:
            with suppress(OSError):  # it was removed, or `reconcile` will report the error
                await self._run(self._links.read_ahead, name)

    def _without_foreign_parts(self, sandbox: DesiredSandbox) -> DesiredSandbox:
        """Return the sandbox without the egress or DNS that a previous release left to its runtime."""
        adoption = self._namespaces.adoption(sandbox_name(sandbox.id))
        if adoption.is_alone and adoption.uses_resolver:
            return sandbox
        return replace(
            sandbox, egress=sandbox.egress and adoption.is_alone, uses_resolver=adoption.uses_resolver
        )

    async def underlay_mtu(self, address: str) -> int | None:
        """Return the MTU of the interface that has `address`, or None if there is none."""
        return await self._run(self._links.underlay_mtu, address)

    async def reconcile(self) -> Report:
        """Reread the kernel and repair any drift since the last `apply`. Before any, repair only the
        host's firewall and sysctls.

        The report also mentions conflicts over published ports.
        """
        repaired = await self._repair_firewall()
        report = await self._run(self._reconcile)
        if self._desired is not None:
            await self._gateway.follow_source_routing()
        notices = ", ".join(filter(None, (repaired, report.repairs.get("", ""))))
        repairs = report.repairs | ({"": notices} if notices else {})
        conflicts = ", ".join(self._ports.poll())
        return replace(report, repairs=repairs, conflicts=conflicts, unpublished=self._ports.unpublished)

    async def counters(self) -> dict[str, int]:
        """Return the kernel's counters of encrypted, decrypted and rejected packets, by name."""
        return await self._run(lambda: counters(self._ipsec.sas()))

    async def tunnels(self) -> tuple[NetworkTunnels, ...]:
        """Return the SA statistics of each encrypted network; empty before the first `apply`."""
        return await self._run(self._tunnels)

    async def can_enforce_policy(self) -> bool:
        """Report whether this host can enforce network policy. Only the first call tests it."""
        return await self._run(can_enforce)

    async def can_enforce_egress(self) -> bool:
        """Report whether this host can enforce egress rules. Only the first call tests it."""
        return await self._run(can_enforce_egress)

    def admit_resolved(self, sandbox_id: str, pairs: Iterable[tuple[str, str]]) -> Future[None] | None:
        """Apply a sandbox's egress rules to the (name, address) pairs of a DNS answer, from any thread.

        Return what the answer must wait for, if anything.
        """
        new = self._egress_rules.unknown(name := sandbox_name(sandbox_id), pairs)
        return self._writer.submit(self._egress_rules.admit, name, new) if new else None

    async def flows(self, network_id: str, egress_of: Sequence[str] = ()) -> NodeFlows:
        """Return this node's flows on a network, and the egress flows of the named services."""
        return await self._run(self._flows, network_id, egress_of)

    async def quota_drops(self) -> Counts | None:
        """Return the kernel's counts of packets that quotas dropped, or None before the first `apply`."""
        return await self._run(self._quota_drops)

    async def policy_counters(self) -> dict[str, dict[str, int]]:
        """Return the packet counts by verdict of each network that has a policy, by network ID."""
        return await self._run(self._enforcer.counters)

    async def probe(self, network_id: str) -> list[PeerProbes]:
        """Send probes to each peer on a network and capture the underlay for a few seconds.

        Raise FailedPrecondition unless it is an encrypted network on this node.
        """
        desired, network = self._encrypted(network_id)
        interface = await self._run(self._links.underlay_link_name, desired.address)
        before = await self._run(self._ipsec.sas)
        seen = await asyncio.to_thread(exchange, network, desired.address, interface)
        after = await self._run(self._ipsec.sas)
        return peer_probes(desired, network, seen, before, after)

    @property
    def firewall(self) -> str:
        """The name of the firewall back end whose rules block unencrypted VXLAN, or "" if none does."""
        return self._guard.name if self._guard is not None else ""

    @property
    def offload(self) -> str:
        """The state of ESP offload as in LocalInfo; empty without ESP, or before the first `apply`."""
        return self._offload.state

    def _encrypted(self, network_id: str) -> tuple[Desired, DesiredNetwork]:
        for network in self._desired.networks if self._desired is not None else ():
            if network.id == network_id and network.encrypted:
                assert self._desired is not None
                return self._desired, network
        raise FailedPrecondition(
            f"{network_id} is not an encrypted network on this node",
            hint="The network may have just been removed. Try again.",
        )

    @property
    def ledger_number(self) -> int:
        """The number of the last saved change to the record of used ESP keys, for detecting its rollback."""
        return self._ledger.number if self._started else 0

    async def handle_rollback(self, number: int) -> bool:
        """Recover from a restored VM snapshot: delete all SAs, so that no ESP sequence number is reused.

        The record of used keys counts its changes on from `number`. Return False if this rollback was already
        handled.
        """
        return await self._run(self._handle_rollback, number)

    async def remove_all(self, *, comes_back: bool = False) -> None:
        """Remove all of swarmnet's kernel state, including keys. Raise FailedPrecondition if any remains.

        `comes_back` keeps the record of used ESP keys, for a node that may rejoin with the same ID and keys.
        """
        failures = await self._run(self._remove_all)
        if not comes_back:
            await self._run(self._flow_archive.clear)
        if not comes_back:
            await self._run(self._ledger.erase)
        await self._ports.remove(self._gateway)
        await self._run(lambda: stop_forwarding(self._sockets[0], self._non_forwarding))
        await self._run(restore_half_closed_timeout, self._half_closed)
        for rules in (self._guard, self._accept_ipsec, self._gateway):
            if rules is not None:
                await rules.remove()
        if failures:
            raise FailedPrecondition(
                "cannot remove parts of the data path: "
                + "; ".join(f"{k}: {v}" for k, v in failures.items()),
                hint="Remove them with `ip netns` and `ip xfrm`, or restart the host.",
            )

    async def close(self) -> None:
        """Close all sockets. The kernel state stays, so traffic continues."""
        if self._expiries is not None:
            self._expiries.close()
            self._expiries = None
        await cancel_and_wait(*self._readers)
        await self._ports.close()
        await self._run(self._close)
        self._writer.shutdown()

    def network_namespace(self, network_id: str) -> Path:
        return self._namespaces.path(network_name(network_id))

    def sandbox_namespace(self, sandbox_id: str) -> Path:
        """Return the path of a sandbox's network namespace, which exists after a successful `apply`."""
        return self._namespaces.path(sandbox_name(sandbox_id))

    async def remove_sandbox(self, sandbox_id: str) -> None:
        """Remove a sandbox that the previous worker left. After the first `apply`, omit it there instead."""
        with suppress(FileNotFoundError):
            await self._run(self._links.remove_sandbox, sandbox_name(sandbox_id))

    async def run_in_sandbox(self, sandbox_id: str, work: Callable[[], T]) -> T:
        """Run a short function in the namespace of a sandbox or endpoint. Raise OSError if it has none."""
        return await self._run(self._run_in_sandbox, sandbox_id, work)

    async def _run(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._writer.submit(work, *args, **kwargs))

    def _listen(self) -> str:
        try:
            self._expiries = Expiries(self._notify_soft_limit, self._notify_flush)
        except NotSupportedHere as error:
            return str(error)
        self._expiries.listen(asyncio.get_running_loop())
        return ""

    def _notify_soft_limit(self) -> None:
        self._ipsec.invalidate_usage()
        self.on_soft_limit()

    def _notify_flush(self) -> None:
        self._ipsec.invalidate_usage()
        self.on_flush()

    async def _install_guard(self) -> str:
        try:
            self._guard = self._guard or await firewall.install_guard()
        except NotSupportedHere as error:
            return str(error)
        with suppress(NotSupportedHere):  # without iptables, these rules are not needed
            self._accept_ipsec = await firewall.install_beside(self._guard, ACCEPT_IPSEC)
        await self._run(self._offload.load, is_guarded=self._guard.rules is GUARD)
        log.info("firewall guard installed", firewall=self._guard.name)
        return ""

    async def _repair_firewall(self) -> str:
        """Repair the firewall rules if any rule on the host has changed. Return a summary of repairs."""
        state = ""
        with suppress(OSError):  # fall back to listing the rules, which reports its own error
            state = await self._run(firewall_state)
        if state and state == self._firewall_seen:
            return ""
        gateway = self._gateway
        urgent = self._guard, gateway.firewall, gateway.isolation, self._ports.firewall, self._accept_ipsec
        repaired = await firewall.repair((*urgent, *gateway.quotas.values()))
        self._firewall_seen = ""
        with suppress(OSError):
            if not repaired and state == await self._run(firewall_state):  # moved rules are not reported
                self._firewall_seen = state
        return repaired

    # On the writer's thread

    def _open(self) -> None:
        raise_neighbour_limits()
        self._namespaces.clean()
        self._egress_rules.resume()
        underlay = Netlink(NETLINK_ROUTE)
        self._sockets.append(underlay)
        self._ledger = self._open_ledger()
        self._links = Links(self._namespaces, underlay)
        self._ipsec = Ipsec(None, self._ledger)
        self._kernel = Kernel(self._links, self._ipsec, self._balancers)

    def _probe(self) -> str:
        """Return the reason why this kernel cannot do ESP, or "" if it can."""
        try:
            self._ipsec.probe()
        except NotSupportedHere as error:
            return str(error)
        self._actual = None  # SAs and policies may not have been read yet
        return ""

    def _handle_rollback(self, number: int) -> bool:
        if number <= self._ledger.number:
            return False  # managers repeat the notice for the whole session
        self._actual = self._programmed = None
        return self._ipsec.handle_rollback(number)

    def _run_in_sandbox(self, id_: str, work: Callable[[], T]) -> T:
        if self._desired is not None and not self._namespaces.exists(sandbox_name(id_)):
            id_ = next(
                (each.id for each in self._desired.sandboxes for e in each.endpoints if e.id == id_), id_
            )
        with self._namespaces.entered(sandbox_name(id_)):
            return work()

    def _compare_with_stop_record(self) -> None:
        with suppress(OSError, ValueError):  # only the event depends on the record
            if self._stop_record.exists():
                for name in stop_record.take_changed(
                    self._stop_record, self._kernel.read(), self._namespaces
                ):
                    self._repairs.add(name, "state restored that changed while the worker was stopped")
                self._follows_stop = True

    def _close(self) -> None:
        if self._started and self._programmed is not None:
            with suppress(OSError):
                stop_record.save(self._stop_record, self._kernel.read(), self._namespaces)
        self._enforcer.close()
        self._egress_rules.collect()
        self._egress_rules.close()
        self._flow_archive.flush()
        self._balancers.close()
        self._namespaces.close()
        for each in self._sockets:
            each.close()
        self._sockets.clear()
        if self._started:
            self._ipsec.close()

    def _reconcile(self) -> Report:
        if (desired := self._desired) is None:
            self._restore_settings(repairs := Repairs())
            return Report(repairs=repairs.take(()))
        self._actual = None
        found = self._apply(desired, [], restoring=True)
        self._enforcer.collect_flows()
        self._egress_rules.collect()
        return replace(found, repairs=self._repairs.take(desired.networks, self._failures))

    def _restore_settings(self, repairs: Repairs) -> bool:
        """Restore the settings that differ, and report whether any did. A failure disconnects nothing."""
        changed = False
        for owner, read in self._settings() if self._started else ():
            restored, errors = settings.restore(read)
            changed |= bool(restored)
            for kind in restored:
                repairs.add(owner, f"{kind} restored")
            for error in errors:
                log.warning("data path step failed", where=owner, reason=error)
                repairs.add(owner, f"setting NOT restored ({error})")
        return changed

    def _settings(self) -> Iterator[tuple[str, Callable[[], Iterator[settings.Setting]]]]:
        """Yield the readers of the settings of all that is built, by the name of its network or sandbox."""
        yield "", limit_settings
        yield "", self._ports.settings
        if self._is_prepared:
            yield "", lambda: iter([half_closed_setting(self._half_closed)])
        if (wanted := self._programmed) is None or self._desired is None:
            return
        actual = self._cached_layout()
        built = {name: each for name, each in wanted.sandboxes.items() if actual.sandboxes.get(name) == each}
        wanted = replace(wanted, sandboxes=built)
        for name, links in wanted.networks.items():
            if actual.networks.get(name) == links:
                yield name, partial(self._links.network_settings, name, wanted)
        yield EGRESS, partial(self._links.egress_settings, wanted, self._desired.address)
        for name, interfaces in built.items():
            yield name, partial(self._links.sandbox_settings, name, interfaces)
            yield name, partial(self._balancers.settings, name)

    def _apply(self, desired: Desired, planned: list[Step], *, restoring: bool = False) -> Report:
        """Program the kernel, and add the first plan's steps to `planned`. They hold keys: drop them.

        Settings are compared in the first pass, and if `restoring`.
        """
        self._desired = desired = without_stale_peers(desired)
        if self._capability.esp:
            self._offload.update(version_of(desired.address))
            encrypted = (network_name(each.id) for each in desired.networks if each.encrypted)
            self._links.split_batches(encrypted, split=self._offload.splits_batches)  # before any new SA
        self._ledger.follow(each.epochs for each in desired.networks if each.encrypted)
        self._docker_egress.update(desired, self._sockets[0])
        self._follow_namespaces(desired)
        mtu = self._links.underlay_mtu(desired.address) if desired.networks or desired.sandboxes else 0
        offline: dict[str, str] = {}
        if mtu is None:
            reason = f"no interface has the data-path address {desired.address}"
            if not (mtu := self._last_mtu.get(desired.address)):
                self._restore_guards(desired)
                return all_failed(desired, reason)
            offline = {network_name(each.id): reason for each in desired.networks}
            offline |= {sandbox_name(each.id): reason for each in desired.sandboxes if each.endpoints}
        self._last_mtu = {desired.address: mtu}
        fitting, too_large = fit_mtu(desired, mtu, self._cached_layout().networks)
        allowed, refused = self._allowed(fitting, too_large)
        assigned = {name: each[0] for name, each in self._egress().items()}
        pool = EgressPool(
            self._gateway.subnets,
            assigned,
            gated=self._gateway.isolation is not None,
            vxlan_port=desired.vxlan_port,
        )
        held: dict[str, str] = {}
        try:
            wanted, allowed, no_address = self._layouts.fit_egress(allowed, mtu, pool)
        except (FailedPrecondition, ResourceExhausted) as error:  # running sandboxes do not fit the pool
            names = (sandbox_name(each.id) for each in allowed.sandboxes if each.egress)
            held = no_address = dict.fromkeys((EGRESS, *names), str(error))
            internal = tuple(replace(each, egress=False) for each in allowed.sandboxes)
            wanted = self._layouts.of(replace(allowed, sandboxes=internal), mtu)
        is_first = self._programmed is None
        unenforced = self._egress_rules.release(desired.sandboxes)
        failures = self._converge(wanted, allowed, planned, held)
        # Without a stop record, a first difference may be the work of a killed worker or a previous release.
        repairs = Repairs() if is_first and not self._follows_stop else self._repairs
        if (is_first or restoring) and self._restore_settings(repairs) and failures:
            failures = self._converge(wanted, allowed, [], held)  # a wrong setting can make steps fail
        built = self._cached_layout().sandboxes
        unenforced |= self._egress_rules.enforce(desired.sandboxes, built, verify=restoring)
        return self._report(desired, wanted, unenforced | refused | no_address | failures | offline)

    def _follow_namespaces(self, desired: Desired) -> None:
        """Note the foreign namespaces, and remove each sandbox whose container now has another one."""
        foreign = {sandbox_name(each.id): each.foreign for each in desired.sandboxes if each.foreign}
        for name, each in foreign.items():
            if each != self._namespaces.foreign.get(name) and self._namespaces.is_other_than(name, each.path):
                self._kernel.execute([RemoveSandbox(name, ())], self._cached_layout(), {})
        self._namespaces.foreign = foreign

    def _restore_guards(self, desired: Desired) -> None:
        """Restore only the policies that block the existing networks' plaintext. They need no layout."""
        actual = self._cached_layout()
        networks = [e for e in desired.networks if e.encrypted and network_name(e.id) in actual.networks]
        owners = {each.port: network_name(each.id) for each in networks}
        wanted = (policy for each in networks for policy in guards(desired, each))
        steps = [PutPolicy(each) for each in wanted if actual.policies.get(each.id) != each]
        self._repairs.add_steps(steps, steps, owners, self._kernel.execute(steps, actual, owners))

    def _allowed(self, desired: Desired, refused: dict[str, str]) -> tuple[Desired, dict[str, str]]:
        """Return `desired` without the networks and sandboxes that cannot be set up, and why, by name."""
        encrypted = () if self._capability.esp else [each for each in desired.networks if each.encrypted]
        refused = refused | {network_name(each.id): self._capability.reason for each in encrypted}
        usable = desired if self._capability.esp else replace(desired, networks=())
        refused |= self._encapsulation.update(usable, self._cached_layout().sas)
        networks = tuple(each for each in desired.networks if network_name(each.id) not in refused)
        names, with_egress = {network_name(each.id) for each in networks}, self._egress()
        ids = {each.id for each in networks}
        sandboxes = tuple(self._unplug(e, ids, with_egress) if e.foreign else e for e in desired.sandboxes)
        for sandbox in sandboxes:
            name = sandbox_name(sandbox.id)
            if sandbox.egress and (refusal := self._gateway.refusal_for(has_egress=name in with_egress)):
                refused[name] = refusal
            if missing := _first_missing(sandbox, names):
                refused[name] = refused.get(missing, f"{missing} is not set up on this node")
        return replace(desired, networks=networks, sandboxes=without_refused(sandboxes, refused)), refused

    def _unplug(
        self, sandbox: DesiredSandbox, network_ids: set[str], egress: Mapping[str, Sequence[str]]
    ) -> DesiredSandbox:
        """Unplug a foreign sandbox from lost networks. Their options are unknown, so it keeps its egress."""
        sandbox = sandbox.plugged_into(network_ids)
        if not sandbox.unplugged or not (addresses := egress.get(sandbox_name(sandbox.id))):
            return sandbox
        opened = sandbox.open_egress or is_open(addresses[0], self._gateway.subnets)
        return replace(sandbox, egress=True, open_egress=opened)

    def _converge(
        self, wanted: Layout, desired: Desired, planned: list[Step], held: Mapping[str, str]
    ) -> dict[str, str]:
        """Program all of `wanted` except what is `held` or cannot be read. Return the errors by name."""
        owners = {each.port: network_name(each.id) for each in desired.networks if each.encrypted}
        failures: dict[str, str] = {}
        for attempt in range(_ATTEMPTS):
            actual = self._cached_layout()
            release_gil()
            steps, omitted = leave_alone(plan(wanted, actual), wanted, {**held, **self._kernel.unreadable})
            previous = self._programmed if steps and self._is_fresh else None
            drift = plan(previous, actual) if previous is not None else []
            self._is_fresh, self._programmed = False, None
            if attempt == 0:
                planned.extend(steps)
            self._actual = None  # stays unknown if this is interrupted
            enforce = partial(self._enforcer.update, desired, wanted, actual)
            retried, failures = failures, self._kernel.execute(steps, actual, owners, enforce) | omitted
            if drift:  # a step that fails until the kernel is reread has met drift too
                self._repairs.add_steps(
                    drift, steps, owners, self._failures.keys() | (retried.keys() & failures)
                )
            self._programmed = wanted
            self._actual = actual if not failures else None
            if steps:
                log.info("data path programmed", steps=len(steps), failed=len(failures))
            if not failures:
                break
        self._failures = dict(failures)
        for name, reason in failures.items():
            log.warning("data path step failed", where=name, reason=reason)
        return failures

    def _egress(self) -> dict[str, tuple[str, ...]]:
        """Return the egress addresses of each sandbox by namespace name, IPv4 first."""
        sandboxes = self._cached_layout().sandboxes
        if sandboxes != self._egress_of:
            self._egress_addresses = {
                name: tuple(address.partition("/")[0] for address in interface.addresses)
                for name, interfaces in sandboxes.items()
                for interface in interfaces
                if interface.network == EGRESS
            }
        self._egress_of = dict(sandboxes)
        return self._egress_addresses

    def _cached_layout(self) -> Layout:
        if self._actual is None:
            self._actual, self._is_fresh = self._kernel.read(), True
        return self._actual

    def _report(self, desired: Desired, wanted: Layout, failures: dict[str, str]) -> Report:
        release_gil()
        current = {each.id: each.epochs.current.number for each in desired.networks if each.epochs.current}
        used_up, lost = self._ipsec.scopes_to_rekey(
            [sa for sa in wanted.sas.values() if current.get(sa.scope) == sa.epoch]
        )
        networks = report(desired, wanted, self._cached_layout(), failures, used_up | lost)
        names = {sandbox_name(sandbox.id): sandbox.id for sandbox in desired.sandboxes}
        bridge = self._cached_layout().egress
        return Report(
            networks,
            {id_: failures[name] for name, id_ in names.items() if name in failures},
            egress={names[name]: found for name, found in self._egress().items() if name in names},
            lost_keys=lost,
            gateway=bridge.addresses[0].partition("/")[0] if bridge and bridge.addresses else "",
        )

    def _flows(self, network_id: str, egress_of: Sequence[str]) -> NodeFlows:
        self._enforcer.refresh_flows(network_id)
        self._egress_rules.collect()
        return self._flow_archive.answer(network_id, egress_of)

    def _quota_drops(self) -> Counts | None:
        if self._programmed is None:
            return None
        built = self._programmed.sandboxes.items()
        return self._quota_counters.read({name: (each, name in self._failures) for name, each in built})

    def _tunnels(self) -> tuple[NetworkTunnels, ...]:
        if self._desired is None:
            return ()
        return network_tunnels(self._desired, self._cached_layout(), self._ipsec.sas())

    def _remove_all(self) -> dict[str, str]:
        self._desired = self._programmed = None
        self._is_prepared = False
        self._egress_rules.release(())
        self._docker_egress.update(None, self._sockets[0])
        self._enforcer.close()
        self._layouts = LayoutCache(release_gil)
        self._actual = None
        actual = self._kernel.read()
        failures = self._kernel.execute(plan(Layout(), actual), actual, {})
        self._encapsulation.close()
        return failures


def _first_missing(sandbox: DesiredSandbox, networks: set[str]) -> str:
    names = (network_name(each.network_id) for each in sandbox.endpoints)
    return next((name for name in names if name not in networks), "")
