"""The data path of a worker: makes the kernel as wanted, says what it has, and survives its own process.

One thread writes (`Datapath._writer`): it alone talks to the kernel, enters namespaces and holds what is
known of both. The kernel is listed when the first wish comes, after every failure and on `reconcile`; between
those, a change costs only its difference. Nothing is undone when the worker ends: the next one lists the
kernel and goes on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

import structlog

from swarmnet.core.errors import FailedPrecondition, NotSupportedHere, ResourceExhausted
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    needs_encap,
    network_name,
    sandbox_name,
    without_stale_peers,
)
from swarmnet.core.network.datapath.egress import EGRESS, EgressPool
from swarmnet.core.network.datapath.layout import Layout, LayoutCache, fit_mtu
from swarmnet.core.network.datapath.plan import Step, plan
from swarmnet.core.network.datapath.repairs import repairs
from swarmnet.core.network.datapath.xfrm import Sa
from swarmnet.core.network.firewall.guard import ACCEPT_IPSEC
from swarmnet.worker.network.datapath.kernel import Kernel, release_gil
from swarmnet.worker.network.datapath.report import Report, all_failed, report
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.firewall_state import firewall_state
from swarmnet.worker.network.ipsec.encapsulation import Encapsulation
from swarmnet.worker.network.ipsec.expiry import Expiries
from swarmnet.worker.network.ipsec.ipsec import Ipsec
from swarmnet.worker.network.ipsec.ledger import Ledger
from swarmnet.worker.network.ipsec.probes import PeerProbes, exchange, peer_probes
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels, counters, network_tunnels
from swarmnet.worker.network.nat.balancers import Balancers
from swarmnet.worker.network.nat.egress import stop_forwarding
from swarmnet.worker.network.nat.egress_gateway import EgressGateway, read_host
from swarmnet.worker.network.nat.host_ports import HostPorts
from swarmnet.worker.network.netlink.conntrack import extend_half_closed_timeout, restore_half_closed_timeout
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.links import Links
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.overlay.neighbours import raise_neighbour_limits

log = structlog.get_logger()

P = ParamSpec("P")
T = TypeVar("T")
_RETRIES: Final = "swarmnet-worker checks again every few seconds."
_ATTEMPTS: Final = 2
"""A step may fail because the kernel is not as remembered; the second plan is made of a fresh listing."""


@dataclass(frozen=True, slots=True)
class Capability:
    """Whether this host can run encrypted networks; `reason` says why not and what to do about it."""

    esp: bool
    reason: str = ""


class Datapath:
    """Not started, it refuses; started, its methods may be called concurrently and take effect one by one.

    `run_dir` holds the namespaces, `state_dir` the ledger of used keys; `egress_subnets` are for tasks' way
    out, free ones by default.
    `on_soft_limit` is called when an SA has come to its soft limit: then it is time for a
    report; `on_flush` when somebody took away SAs or policies; `on_applied` after each wish, with it.
    """

    def __init__(self, run_dir: Path, state_dir: Path, egress_subnets: Sequence[str] = ()) -> None:
        self._namespaces = Namespaces(run_dir / "netns")
        self._ledger_path = state_dir / "datapath" / "ledger.json"
        self._encapsulation = Encapsulation(run_dir / "esp-in-udp")
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="datapath")
        self._capability = Capability(esp=False, reason="the data path is not started")
        self._started = False
        self._guard: firewall.Firewall | None = None
        self._accept_ipsec: firewall.Firewall | None = None
        self._firewall_seen = ""
        self._quiet, self._half_closed = run_dir / "quiet-links", run_dir / "half-closed"
        self._gateway = EgressGateway(
            egress_subnets, lambda: self._run(read_host, self._sockets[0], self._quiet)
        )
        self._ports = HostPorts(run_dir / "ports.json", self._run)
        self._sockets: list[Netlink] = []
        self._expiries: Expiries | None = None
        self.on_soft_limit: Callable[[], None] = lambda: None
        self.on_flush: Callable[[], None] = lambda: None
        self.on_applied: Callable[[Desired], None] = lambda _: None
        self._actual: Layout | None = None
        self._desired: Desired | None = None
        self._layouts = LayoutCache(release_gil)

    async def start(self) -> Capability:
        """Open the kernel, put the second guard in, try an SA. Touches nothing else that works.

        Started already, it tries again what this host could not. Internal if the ledger is damaged; OSError
        without the privilege to speak netlink.
        """
        if not self._started:
            await self._run(self._open)
            self._started = True
        if not self._capability.esp:
            before = self._capability
            refusal = await self._run(self._probe) or await self._install_guard() or self._listen()
            self._capability = Capability(esp=not refusal, reason=refusal and f"{refusal} {_RETRIES}")
            if self._capability != before:
                log.info("data path started", esp=self._capability.esp, reason=refusal)
        return self._capability

    async def prepare_egress(self) -> None:
        """What the first task with a way out would wait for: that runs commands."""
        await self._gateway.open(beside=self._guard)
        await self._run(extend_half_closed_timeout, self._half_closed)

    async def apply(self, desired: Desired) -> Report:
        """Make the kernel so; whatever of it fails is in the report, and the rest is done all the same."""
        desired = replace(desired, sandboxes=tuple(map(self._modest, desired.sandboxes)))
        await self._gateway.update(desired, beside=self._guard)
        report = await self._run(self._apply, desired, [])
        await self._ports.update(desired, report.egress, self._gateway)
        self.on_applied(desired)
        return replace(report, unpublished=self._ports.unpublished, shadowed=self._gateway.shadowed)

    def _modest(self, sandbox: DesiredSandbox) -> DesiredSandbox:
        """The task without what others do for it: where they have interfaces the way out is theirs, and so is
        the resolver if there is one."""
        adoption = self._namespaces.adoption(sandbox_name(sandbox.id))
        if adoption.is_alone and adoption.uses_resolver:
            return sandbox
        return replace(
            sandbox, egress=sandbox.egress and adoption.is_alone, uses_resolver=adoption.uses_resolver
        )

    async def underlay_mtu(self, address: str) -> int | None:
        """The MTU of the interface that has the address; None if none has it."""
        return await self._run(self._links.underlay_mtu, address)

    async def reconcile(self) -> Report:
        """Mend what differs from the last wish, before the first only the firewall; tell of taken ports."""
        mended = await self._mend_firewall()
        report = await self._run(self._reconcile)
        news = ", ".join(filter(None, (mended, report.repairs.get("", ""), *self._ports.look())))
        repairs = report.repairs | ({"": news} if news else {})
        return replace(report, repairs=repairs, unpublished=self._ports.unpublished)

    async def counters(self) -> dict[str, int]:
        """The kernel's own counts of what it encrypted, decrypted and refused, by name."""
        return await self._run(lambda: counters(self._ipsec.sas()))

    async def tunnels(self) -> tuple[NetworkTunnels, ...]:
        """What the SAs of each encrypted network did; nothing before the first wish."""
        return await self._run(self._tunnels)

    async def probe(self, network_id: str) -> list[PeerProbes]:
        """Send probes to each peer on the network and watch the underlay, for some seconds.

        FailedPrecondition unless it is an encrypted network of this node.
        """
        desired, network = self._encrypted(network_id)
        interface = await self._run(self._links.underlay_link_name, desired.address)
        before = await self._run(self._ipsec.sas)
        seen = await asyncio.to_thread(exchange, network, desired.address, interface)
        after = await self._run(self._ipsec.sas)
        return peer_probes(desired, network, seen, before, after)

    @property
    def firewall(self) -> str:
        """The one that has the second guard; empty if none has."""
        return self._guard.name if self._guard is not None else ""

    def _encrypted(self, network_id: str) -> tuple[Desired, DesiredNetwork]:
        for network in self._desired.networks if self._desired is not None else ():
            if network.id == network_id and network.encrypted:
                assert self._desired is not None
                return self._desired, network
        raise FailedPrecondition(
            f"{network_id} is not an encrypted network on this node", hint="It may have just gone: try again."
        )

    @property
    def ledger_number(self) -> int:
        """How many changes the ledger of used keys has had, on disk."""
        return self._ledger.number if self._started else 0

    async def handle_rollback(self, number: int) -> bool:
        """This host was put back to an earlier moment: its SAs go, and new ones send no number that may have
        been sent. False if that is done; `number` is what the ledger goes on from."""
        return await self._run(self._doubt, number)

    async def remove_all(self, *, comes_back: bool = False) -> None:
        """Take away everything of ours, keys too; the ledger unless this node may be a worker again, with the
        same id and so the same keys. FailedPrecondition names what would not go."""
        failures = await self._run(self._remove_all)
        if not comes_back:
            await self._run(self._ledger.erase)
        await self._ports.remove(self._gateway)
        await self._run(lambda: stop_forwarding(self._sockets[0], self._quiet))
        await self._run(restore_half_closed_timeout, self._half_closed)
        for rules in (self._guard, self._accept_ipsec, self._gateway):
            if rules is not None:
                await rules.remove()
        if failures:
            raise FailedPrecondition(
                "parts of the data path would not go: " + "; ".join(f"{k}: {v}" for k, v in failures.items()),
                hint="Remove them with `ip netns` and `ip xfrm`, or restart the host.",
            )

    async def close(self) -> None:
        """Let go of the kernel and leave all as it is: traffic goes on."""
        if self._expiries is not None:
            self._expiries.close()
            self._expiries = None
        await self._ports.close()
        await self._run(self._close)
        self._writer.shutdown()

    def sandbox_namespace(self, sandbox_id: str) -> Path:
        """The file of a task's network namespace; there once `apply` reported no error for the task."""
        return self._namespaces.path(sandbox_name(sandbox_id))

    async def adopt_namespace(self, sandbox_id: str, pid: int) -> None:
        """The task is to have the network namespace of a process that is there already, and one interface
        more if it has some. FailedPrecondition if it is the host's, NotFound if there is no such process."""
        await self._run(self._namespaces.adopt_namespace, sandbox_name(sandbox_id), pid)

    def is_adopted(self, sandbox_id: str, pid: int) -> bool:
        """Whether an earlier process of ours did so, and it is still there."""
        return self._namespaces.resume_adoption(sandbox_name(sandbox_id), pid)

    async def run_in_sandbox(self, sandbox_id: str, work: Callable[[], T]) -> T:
        """Do something short in a task's network namespace, e.g. open a socket. OSError if it has none."""
        return await self._run(self._inside, sandbox_name(sandbox_id), work)

    async def _run(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._writer.submit(work, *args, **kwargs))

    def _listen(self) -> str:
        try:
            self._expiries = Expiries(self._tell_worn, self._tell_flushed)
        except NotSupportedHere as error:
            return str(error)
        self._expiries.listen(asyncio.get_running_loop())
        return ""

    def _tell_worn(self) -> None:
        self._ipsec.invalidate_usage()
        self.on_soft_limit()

    def _tell_flushed(self) -> None:
        self._ipsec.invalidate_usage()
        self.on_flush()

    async def _install_guard(self) -> str:
        try:
            self._guard = self._guard or await firewall.install_guard()
        except NotSupportedHere as error:
            return str(error)
        with suppress(NotSupportedHere):  # nobody drops anything by iptables where there is none
            self._accept_ipsec = await firewall.install_beside(self._guard, ACCEPT_IPSEC)
        log.info("second guard in place", firewall=self._guard.name)
        return ""

    async def _mend_firewall(self) -> str:
        """What was done about our rules, if anything. While nobody touches any, they are not listed."""
        state = ""
        with suppress(OSError):  # then the firewall itself is asked, and may say why
            state = await self._run(firewall_state)
        if state and state == self._firewall_seen:
            return ""
        gateway = self._gateway
        urgent = self._guard, gateway.firewall, gateway.isolation, self._ports.firewall, self._accept_ipsec
        repaired = await firewall.repair((*urgent, *gateway.quotas.values()))
        self._firewall_seen = "" if repaired else state
        return repaired

    # On the writer's thread

    def _open(self) -> None:
        raise_neighbour_limits()
        self._namespaces.clean()
        underlay = Netlink(NETLINK_ROUTE)
        self._sockets.append(underlay)
        self._ledger = Ledger(self._ledger_path)
        self._links = Links(self._namespaces, underlay)
        self._ipsec = Ipsec(None, self._ledger)
        self._kernel = Kernel(self._links, self._ipsec, Balancers(self._namespaces))

    def _probe(self) -> str:
        """Why there can be no encryption, or nothing."""
        try:
            self._ipsec.probe()
        except NotSupportedHere as error:
            return str(error)
        self._actual = None  # IPsec's part may not have been seen yet
        return ""

    def _doubt(self, number: int) -> bool:
        if number <= self._ledger.number:
            return False  # the managers say it as long as the session lasts
        self._actual = None
        return self._ipsec.handle_rollback(number)

    def _inside(self, name: str, work: Callable[[], T]) -> T:
        with self._namespaces.entered(name):
            return work()

    def _close(self) -> None:
        self._namespaces.close()
        for each in self._sockets:
            each.close()
        self._sockets.clear()
        if self._started:
            self._ipsec.close()

    def _reconcile(self) -> Report:
        raise_neighbour_limits()  # `sysctl --system` may have set them back
        if (desired := self._desired) is None:
            return Report()
        was_settled, self._actual = self._actual is not None, None
        planned: list[Step] = []
        found = self._apply(desired, planned)
        return replace(found, repairs=repairs(planned, desired.networks)) if was_settled else found

    def _apply(self, desired: Desired, planned: list[Step]) -> Report:
        """`planned` gets the steps of the first plan. They have keys in them: nobody may keep them."""
        self._desired = desired = without_stale_peers(desired)
        mtu = self._links.underlay_mtu(desired.address) if desired.networks or desired.sandboxes else 0
        if mtu is None:
            return all_failed(desired, f"no interface has the data-path address {desired.address}")
        fitting, too_large = fit_mtu(desired, mtu, self._known().networks)
        allowed, refused = self._allowed(fitting, too_large)
        assigned = {name: each[0] for name, each in self._egress().items()}
        pool = EgressPool(self._gateway.subnets, assigned, gated=self._gateway.isolation is not None)
        try:
            wanted, allowed, crowded = self._layouts.fit_egress(allowed, mtu, pool)
        except (FailedPrecondition, ResourceExhausted) as error:
            return all_failed(desired, str(error))
        self._ledger.forget({each.id: frozenset(each.epochs.numbers()) for each in allowed.networks})
        failures = refused | crowded | self._converge(wanted, allowed, planned)
        return self._report(desired, wanted, failures)

    def _allowed(self, desired: Desired, refused: dict[str, str]) -> tuple[Desired, dict[str, str]]:
        """The wish without what cannot be had, and why: networks, ways out, and tasks that need them."""
        encrypted = () if self._capability.esp else [each for each in desired.networks if each.encrypted]
        refused = refused | {network_name(each.id): self._capability.reason for each in encrypted}
        refused |= self._without_encapsulation(desired)
        networks = tuple(each for each in desired.networks if network_name(each.id) not in refused)
        names, let_out = {network_name(each.id) for each in networks}, self._egress()
        for sandbox in desired.sandboxes:
            name = sandbox_name(sandbox.id)
            if sandbox.egress and (refusal := self._gateway.refuses(is_out=name in let_out)):
                refused[name] = refusal
            if missing := _first_missing(sandbox, names):
                refused[name] = refused.get(missing, f"{missing} is not on this node")
        sandboxes = tuple(each for each in desired.sandboxes if sandbox_name(each.id) not in refused)
        return replace(desired, networks=networks, sandboxes=sandboxes), refused

    def _without_encapsulation(self, desired: Desired) -> dict[str, str]:
        """The networks that need ESP in UDP, and why there is none; else nothing, and the port is open."""
        needing = [each for each in desired.networks if each.encrypted and needs_encap(desired, each)]
        try:
            if needing and self._capability.esp:
                self._encapsulation.open(desired.address)
            else:
                self._encapsulation.close()
        except OSError as error:
            return {network_name(each.id): f"no ESP in UDP: {error}" for each in needing}
        return {}

    def _converge(self, wanted: Layout, desired: Desired, planned: list[Step]) -> dict[str, str]:
        owners = {each.port: network_name(each.id) for each in desired.networks if each.encrypted}
        failures: dict[str, str] = {}
        for attempt in range(_ATTEMPTS):
            actual = self._known()
            release_gil()
            steps = plan(wanted, actual)
            if attempt == 0:
                planned.extend(steps)
            self._actual = None  # unknown, should this break off
            failures = self._kernel.execute(steps, actual, owners)
            self._actual = actual if not failures else None
            if steps:
                log.info("data path programmed", steps=len(steps), failed=len(failures))
            if not failures:
                break
        for name, reason in failures.items():
            log.warning("data path step failed", where=name, reason=reason)
        return failures

    def _egress(self) -> dict[str, tuple[str, ...]]:
        """The addresses that tasks have at the way out, IPv4 first, by namespace."""
        return {
            name: tuple(address.partition("/")[0] for address in interface.addresses)
            for name, interfaces in self._known().sandboxes.items()
            for interface in interfaces
            if interface.network == EGRESS
        }

    def _known(self) -> Layout:
        if self._actual is None:
            self._actual = self._kernel.read()
        return self._actual

    def _report(self, desired: Desired, wanted: Layout, failures: dict[str, str]) -> Report:
        release_gil()
        networks = report(desired, wanted, self._known(), failures, self._exhausted(desired, wanted))
        names = {sandbox_name(sandbox.id): sandbox.id for sandbox in desired.sandboxes}
        return Report(
            networks,
            {id_: failures[name] for name, id_ in names.items() if name in failures},
            egress={names[name]: found for name, found in self._egress().items() if name in names},
        )

    def _exhausted(self, desired: Desired, wanted: Layout) -> frozenset[str]:
        """Networks whose current key is nearly used up, or whose ends do not go on where they stopped."""
        used_up = self._ipsec.used_up()
        current = {each.id: each.epochs.current.number for each in desired.networks if each.epochs.current}

        def on_soft_limit(sa: Sa) -> bool:
            return (sa.outbound and sa.id in used_up) or self._ledger.lost(sa)

        in_use = (sa for sa in wanted.sas.values() if current.get(sa.scope) == sa.epoch)
        return frozenset(sa.scope for sa in in_use if on_soft_limit(sa))

    def _tunnels(self) -> tuple[NetworkTunnels, ...]:
        if self._desired is None:
            return ()
        return network_tunnels(self._desired, self._known(), self._ipsec.sas())

    def _remove_all(self) -> dict[str, str]:
        self._desired = None
        self._layouts = LayoutCache(release_gil)
        self._actual = None
        actual = self._kernel.read()
        failures = self._kernel.execute(plan(Layout(), actual), actual, {})
        self._encapsulation.close()
        return failures


def _first_missing(sandbox: DesiredSandbox, networks: set[str]) -> str:
    names = (network_name(each.network_id) for each in sandbox.endpoints)
    return next((name for name in names if name not in networks), "")
