"""Nodes that cannot run their tasks for a while. These actions judge the swarm during the absence."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.model.state import EngineState, Fault, Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class AwaitSilence(Action):
    """`silent HOST,...` follows the faults that silence these workers, and waits until the managers react."""

    verb, weight, is_fault = "silent", 6, True

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        setup = model.setup
        if setup.managers == 1 and dice.chance(0.3):
            hosts = setup.remote_workers
            cut = f"partition m1 {','.join(hosts)} both"
            yield from dice.pick([[cut], [f"power-off {each}" for each in hosts]])
        else:
            needed = [e[0] for e in map(model.eligible, model.workloads.values()) if len(e) == 1]
            hosts = [host := dice.pick(setup.remote_workers + needed * 2)]
            cut = f"partition {host} {','.join(setup.manager_hosts)} both"
            yield dice.pick([cut, cut, f"pause {host} worker", f"kill {host} worker", f"power-off {host}"])
        yield f"{self.verb} {','.join(hosts)}"
        if setup.esp and len(hosts) == 1 and dice.chance(0.3):
            yield from ("key rotate --detach", "wait 3", f"{self.verb} {hosts[0]}")
        yield from (f"job finish {each}" for each in model.running_jobs() if dice.chance(0.7))

    def expect(self, model: Model, hosts: str) -> None:
        silent, causes = set(hosts.split(",")), [_silenced(model, each) for each in model.faults]
        require(all(causes) and set().union(*causes) == silent <= set(model.setup.remote_workers))
        require(model.changes.faults == set(model.faults))  # an earlier fault may have moved tasks
        require(all(each.kind is not Kind.RESTARTING for each in model.faults))  # the managers may wait
        require(all(model.changes.shutdowns.values()) and not (model.changes.shutdowns and model.faults[1:]))
        if len(silent) > 1:
            require(model.setup.isolates_manager(silent) and not any(each.daemon for each in model.faults))

    def perform(self, swarm: Swarm, hosts: str) -> dict[str, int]:
        from tests.explore.driver import absences, down_holders

        absences.await_silence(swarm, silent := set(hosts.split(",")))
        model, tasks = swarm.model, (each for each in swarm.placement.endpoints if each.host in silent)
        kept = sum(
            service.is_single_writer and not service.stateful and model.surely_answers(each.host)
            for each in tasks
            if (service := model.services.get(each.owner))
        )
        return {"silences judged": 1, "writers kept by running hosts": kept} | down_holders.check_reports(
            swarm
        )


def _silenced(model: Model, fault: Fault) -> set[str]:
    """Return the hosts that the fault keeps from all managers."""
    if fault.kind is Kind.OFF or fault.daemon == "worker":
        return {fault.host}
    managers = model.setup.manager_hosts
    return {host for host in model.setup.workers if all(fault.separates(host, each) for each in managers)}


class Maintain(Action):
    """`node maintain HOST [--force]` drains a worker until its slots with data wait, and activates it."""

    verb, weight, feature = "node maintain", 2.5, "drains"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        require(any(each.has_data or each.stateful for each in model.services.values()))
        yield f"{self.verb} {dice.pick(model.setup.workers)}{' --force' * dice.chance(0.3)}"

    def expect(self, model: Model, host: str, force: str = "") -> None:
        require(not model.faults and model.engine is EngineState.UP and host not in model.drained)
        model.changes.drained.add(host)
        if force:
            model.changes.evicted.add(host)

    def perform(self, swarm: Swarm, host: str, force: str = "") -> None:
        from tests.explore.driver import absences

        absences.drain(swarm, host, force=bool(force))
        swarm.command("node", "update", host, "--availability=active")


class Exclude(Action):
    """`service exclude NAME HOST` bars a pinned service from a host until its slots there wait."""

    verb, weight, feature = "service exclude", 1.5, "stateful"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(name for name, each in model.services.items() if each.is_pinned)
        yield f"{self.verb} {name} {dice.pick(model.setup.workers)}"

    def expect(self, model: Model, name: str, host: str) -> None:
        require(not model.faults and model.engine is EngineState.UP and name in model.services)
        require(model.services[name].is_pinned and not model.services[name].constraint)
        model.previous.pop(name, None)
        model.changes.edited.add(name)
        model.changes.replaced.add(name)
        model.changes.barred.add((name, host))

    def perform(self, swarm: Swarm, name: str, host: str) -> None:
        from tests.explore.driver import absences

        absences.exclude(swarm, name, host)
        swarm.command("service", "update", "-d", name, f"--constraint-rm=node.hostname!={host}")
