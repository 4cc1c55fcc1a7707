"""Containers of Docker and of a CNI runtime on one host, with faults at any step, and what must hold."""

import asyncio
import random
from collections import Counter
from pathlib import Path

from tests.sim.leases.engine import Container, Engine
from tests.sim.leases.host import NETWORK, Host

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.network.leases import RETAIN_AT_START_S, START_S, Key
from swarmnet.worker.attach.attacher import Request
from swarmnet.worker.attach.mounts import Namespace

FIXED = "10.0.0.10"
_POD = Key("cni/apps", "pod", "eth0")
_FAULTS = ("worker", "worker", "engine", "managers", "drain", "reboot")


class World:
    def __init__(self, root: Path, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.host = host = Host(root, rng)
        self.engine = host.engine = Engine(host, (20, 28, 29)[seed % 3], live_restore=rng.random() < 0.5)
        self.violations: list[str] = []
        self.faults = Counter()
        self.fault_rate, self._recoveries = 0.0, set()
        self._pod_namespace = ""
        host.on_step, host.on_pass, self.engine.on_address = (
            self._step,
            self._check_names,
            self._check_address,
        )
        host.start_worker()

    def create(self, name: str, fixed: str = "") -> Container:
        container = Container(f"c{next(self.host.numbers):011}", name, fixed)
        self.engine.all[container.id] = container
        return container

    async def boot(self) -> None:
        await asyncio.wait([self.engine.spawn(self.engine.boot())])

    # Faults

    def _step(self) -> None:
        if self.fault_rate and self.rng.random() < self.fault_rate:
            self.fail(self.rng.choice(_FAULTS), self.rng.choice((0, 0.5, 3, 20, 60)))

    def fail(self, kind: str, seconds: float) -> None:
        host, engine = self.host, self.engine
        self.faults[kind] += 1
        if kind in ("engine", "reboot"):
            engine.crash()
            self._after(self.rng.choice((seconds, 1)), self._boot_engine)
        if kind in ("worker", "reboot"):
            host.reboot() if kind == "reboot" else host.worker.kill()
            self._after(seconds, host.start_worker)
        elif kind != "engine":
            field, value = ("is_up", False) if kind == "managers" else ("is_drained", True)
            setattr(host.managers, field, value)
            self._after(seconds, lambda: (setattr(host.managers, field, not value), host.wake()))

    def _boot_engine(self) -> None:
        if not self.engine.is_running:
            self.engine.is_running = True
            self.engine.spawn(self.engine.boot())

    def _after(self, seconds: float, work) -> None:
        asyncio.get_running_loop().call_later(seconds + 0.001, work)

    # An operator and a CNI runtime

    async def operate(self, count: int) -> None:
        engine, rng = self.engine, self.rng
        for _ in range(count):
            await asyncio.sleep(rng.choice((0, 0.1, 2, 10)))
            if not engine.serves:
                continue
            chosen = rng.sample(list(engine.all.values()), rng.randint(1, len(engine.all)))
            match rng.choice(("restart", "restart", "toggle", "recreate", "pod")):
                case "restart":
                    for each in chosen:
                        engine.spawn(engine.restart(each))
                case "toggle":
                    for each in chosen:
                        each.should_run = not each.should_run
                        engine.spawn(engine.start(each) if each.should_run else engine.stop(each))
                case "recreate":
                    await asyncio.wait([engine.spawn(engine.stop(old := chosen[0], remove=True))])
                    if old.id not in engine.all:
                        engine.spawn(engine.start(self.create(old.name, old.fixed)))
                case "pod":
                    await self.restart_pod()

    async def restart_pod(self, *, again: bool = True) -> bool:
        """Send DEL, which may be lost, and ADD for a new namespace. Report whether that succeeded."""
        host, worker = self.host, self.host.worker
        if self.rng.random() < 0.7 and not worker.is_dead:
            await self._plugin(worker.attacher.detach(_POD))
        host.namespaces.pop(self._pod_namespace, None)
        if not again or worker.is_dead:
            return False
        host.new_namespace(path := f"/run/netns/pod{next(host.numbers)}")
        self._pod_namespace = path
        return await self._plugin(
            worker.attacher.attach(Request(_POD, Namespace(path), NETWORK.name, "eth0", ["pod"]))
        )

    async def _plugin(self, call) -> bool:
        await asyncio.wait([job := self.host.worker.start(call)])
        if not job.cancelled() and job.exception() and not isinstance(job.exception(), SwarmnetError):
            raise job.exception()
        return not job.cancelled() and not job.exception()

    # Invariants

    def _check_address(self, container: Container) -> None:
        if container.address.startswith(f"{FIXED}/") != bool(container.fixed):
            self.violations.append(f"{container.name} got {container.address}")

    def _check_names(self) -> None:
        for container in self.engine.all.values():
            endpoint = self.host.plugged.get(self.host.namespaces.get(container.namespace))
            if endpoint and not set(endpoint.names) <= {container.name, container.id}:
                self.violations.append(f"{container.name} has the names {endpoint.names}")

    def mistakes(self, *, has_names: bool = True) -> list[str]:
        """Return the violations so far, and the containers that should run but do not work."""
        found = list(self.violations)
        for each in (each for each in self.engine.all.values() if each.should_run):
            endpoint = self.host.plugged.get(self.host.namespaces.get(each.namespace))
            if each.status != "running":
                found.append(f"{each.name} is down: {each.error}")
            elif endpoint is None or endpoint.addresses != (each.address,):
                found.append(f"{each.name} reports {each.address}, but has {endpoint and endpoint.addresses}")
            elif has_names and each.name not in endpoint.names:
                found.append(f"{each.name} has no name")
        return found

    async def leftovers(self) -> list[object]:
        """Remove all containers, and return what outlives the retention."""
        for each in list(self.engine.all.values()):
            await self.engine.stop(each, remove=True)
        await self.restart_pod(again=False)
        await asyncio.sleep(START_S + RETAIN_AT_START_S + 30)
        return [*self.host.managers.granted, *self.host.plugged, *self.host.folder.glob("*")]
