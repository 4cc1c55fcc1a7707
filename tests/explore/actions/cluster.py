"""Administration of the whole swarm: roles, the root certificate, backups and the rolling upgrade."""

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import ACTIONS, Action, Dice, require_calm
from tests.explore.actions.containers import ending
from tests.explore.actions.nodes import SetAvailability
from tests.explore.model.state import Backup, Fault, Inapplicable, Kind, Model, Service, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

_EDITS: Final = (
    *("network create", "network update", "network encrypt", "key rotate"),
    *("service create", "service update", "service rm", "files give", "task crash"),
)
_ANY_TIME: Final = (*_EDITS, "wait", "settle", "raft transfer-leader")
"""The verbs whose results the model also knows in an upgrade, a promotion, or before a restore."""
_WHILE_LOCKED: Final = ("swarm lock", "task crash", "task fail", "kill", "stop", "restart", "start", "wait")
_LOCKED: Final = Fault(Kind.STOPPED, "m1", "manager")


def constrain(before: Model, verb: str, model: Model) -> None:
    """Raise Inapplicable if an action, which led to `model`, does not fit an operation that is under way."""
    if before.outdated:  # docs/upgrade.md, "While older nodes remain"
        require(verb in (*_ANY_TIME, "upgrade", "start", "root rotate"))
    if model.is_locked:
        require(verb in _WHILE_LOCKED and _LOCKED in model.faults)
    if before.promoted:  # faults would have to know the new quorum
        require(verb in (*_ANY_TIME, "node demote", "root rotate"))
    require(not (model.changes.rotating_root and model.changes.rejoined))  # the tokens change at any time
    if verb not in (*_ANY_TIME, "swarm backup", "managers away"):  # docs/recovery.md wants a new backup
        model.backup = None
    elif model.backup and verb != "swarm backup":
        names = before.services.keys() | model.services.keys()
        model.backup.stale |= {e for e in names if before.services.get(e) != model.services.get(e)}
        model.backup.stale |= set(model.changes.lost_tasks - before.changes.lost_tasks)


def _draw_edits(dice: Dice, model: Model, count: int) -> Iterator[str]:
    actions = [ACTIONS[each] for each in _EDITS if model.setup.esp or each != "network encrypt"]
    for action in dice.choices(actions, [each.weight for each in actions], k=count):
        with suppress(Inapplicable):
            yield from list(action.draw(dice, model))


class Settle(Action):
    """`settle` waits for the tasks, a green `status` and `node wait`, as before an operator's next step."""

    verb = "settle"

    def expect(self, model: Model) -> None:
        require_calm(model)

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import releases, requests

        requests.await_calm(swarm)
        if swarm.model.setup.previous:  # the rules for single writers begin with the cluster version
            releases.await_versions(swarm)


class Promote(Action):
    """`node promote HOST` makes a worker a manager. Its tasks first move or stop as in a drain."""

    verb, weight, feature = "node promote", 10, "roles"  # most states refuse it

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host = dice.pick(model.setup.remote_workers)
        yield from (ending(name) for name, each in model.containers.items() if each.host == host)
        yield from ("settle", f"{self.verb} {host}")
        yield from [f"raft transfer-leader {host}"] * dice.chance(0.5)
        yield from ["root rotate --detach"] * dice.chance(0.2)
        yield from (*_draw_edits(dice, model, dice.randint(0, 1)), f"{Demote.verb} {host}")

    def expect(self, model: Model, host: str) -> None:
        require_calm(model)
        setup = model.setup
        require(host in setup.remote_workers and host != setup.behind_router and not setup.soak)
        require(all(each.host != host for each in model.containers.values()))
        require(not model.drained and all(e.volume for e in model.services.values() if e.stateful))
        # The host may have more of a service's slots than may be down, and would then stay a worker.
        require(not any(e.stateful and 0 < e.parallelism < e.replicas for e in model.services.values()))
        model.drained[host] = True  # it gives up its networks
        model.changes.drained.add(host)
        model.changes.evicted.add(host)
        model.promoted = host

    def perform(self, swarm: Swarm, host: str) -> dict[str, int]:
        from tests.explore.driver import roles

        return roles.promote(swarm, host) | {"promotions": 1}


class Demote(Action):
    """`node demote HOST` makes the promoted node a worker again, even if it leads."""

    verb = "node demote"

    def expect(self, model: Model, host: str) -> None:
        require(model.promoted == host)
        SetAvailability().expect(model, host, "--availability=active")
        model.promoted = ""

    def perform(self, swarm: Swarm, host: str) -> None:
        from tests.explore.driver import roles

        roles.demote(swarm, host)


class RotateRoot(Action):
    """`root rotate [--detach]` replaces the root certificate. It excuses nothing, and outlasts any fault."""

    verb, weight, feature = "root rotate", 1.2, "roots"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield self.verb + " --detach" * bool(model.faults or dice.chance(0.7))

    def expect(self, model: Model, detach: str = "") -> None:
        require(not model.setup.soak and (detach or not model.faults))
        model.changes.rotating_root = bool(detach)

    def perform(self, swarm: Swarm, *detach: str) -> dict[str, int]:
        from tests.explore.driver import roots

        roots.rotate(swarm, *detach)
        return {"root rotations": 1}


class Lock(Action):
    """`swarm lock` turns on autolock, and restarts the only manager, which waits for `swarm unlock`."""

    verb, weight, is_fault = "swarm lock", 1, True

    def draw(self, _dice: Dice, _model: Model) -> Iterator[str]:
        yield from (self.verb, Unlock.verb)

    def expect(self, model: Model) -> None:
        require(model.setup.managers == 1 and not model.setup.soak and not model.changes.faults)
        model.faults.append(_LOCKED)
        model.is_locked = True

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import locks

        locks.lock(swarm, "m1")


class Unlock(Action):
    """`swarm unlock` unlocks the manager. An unlock, an init and a join fail first, and autolock ends."""

    verb, is_fault, needs_manager = "swarm unlock", True, False

    def expect(self, model: Model) -> None:
        require(model.is_locked and model.faults == [_LOCKED])
        model.faults, model.is_locked = [], False

    def perform(self, swarm: Swarm) -> dict[str, int]:
        from tests.explore.driver import locks

        locks.unlock(swarm, "m1")
        return {"failed unlocks": 1}


class BackUp(Action):
    verb = "swarm backup"

    def expect(self, model: Model) -> None:
        require_calm(model)
        require(not model.changes.rotating_root and not model.setup.soak)
        model.backup = None
        model.backup = Backup(model.copy())

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import backups

        backups.back_up(swarm)


class Restore(Action):
    """`swarm restore HOST [--keep-workers]` follows `managers away`, and replaces all managers' disks.

    The host restores the backup and accepts the workers. The other managers join it.
    """

    verb, weight, feature, needs_manager = "swarm restore", 3.5, "restores", False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield from (BackUp.verb, *_draw_edits(dice, model, dice.randint(1, 3)), "settle", "managers away")
        keeps = model.drained or dice.chance(0.5)
        yield f"{self.verb} {dice.pick(model.setup.manager_hosts)}{' --keep-workers' * bool(keeps)}"
        yield "settle"

    def expect(self, model: Model, host: str, keep_workers: str = "") -> None:
        require(model.backup and host in model.stopped_managers() and (keep_workers or not model.drained))
        saved, stale = model.backup.model, model.backup.stale
        for name in stale & saved.services.keys():
            self._find_data(model, name, saved.services[name])
            require(saved.services[name].restart_limit is None)  # the backup cannot know why its tasks ended
        self._keep_encryption(model, saved)
        model.networks, model.ingress, model.files = saved.networks, saved.ingress, saved.files
        model.services, model.previous, model.faults = saved.services, saved.previous, []
        model.changes.edited |= stale
        model.changes.replaced |= stale
        model.changes.rotated.add("")
        model.changes.restores += 1

    def _find_data(self, model: Model, name: str, saved: Service) -> None:
        """Leave a running slot on its copy. A stopped stateful one may need `volume choose`."""
        if not (saved.volume or saved.stateful or saved.is_pinned):
            return
        require((now := model.services.get(name)) and now.serial == saved.serial)
        require(saved.has_data and saved.replicas == 1 and now.replicas in (0, 1) and not saved.constraint)
        if saved.store:  # it starts wherever it fits, once it has stopped
            require(now.stateful == saved.stateful)
            return
        if not now.replicas:
            require(saved.stateful)
            model.undecided.add(name)

    def _keep_encryption(self, model: Model, saved: Model) -> None:
        """Leave the networks encrypted. Only a worker that has had the key can tell the restored manager."""
        steady = [e for name, e in model.services.items() if name not in model.backup.stale]
        for name, network in saved.networks.items():
            if model.networks[name].encrypted and not network.encrypted:
                require(any(name in each.networks and model.task_count(each) for each in steady))
                network.encrypted = True
        if saved.ingress and model.ingress.encrypted and not saved.ingress.encrypted:
            require(any(not port.host_mode for each in steady for port in each.ports.values()))
            saved.ingress.encrypted = True

    def perform(self, swarm: Swarm, host: str, *keep_workers: str) -> dict[str, int]:
        from tests.explore.driver import backups

        backups.restore(swarm, host, *keep_workers)
        return {"restores": 1}


class Upgrade(Action):
    """`upgrade HOST DAEMON` stops a daemon of the previous release, so that `start` runs the current one."""

    verb = "upgrade"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        daemon = " ".join(dice.pick(self._next(model)))
        yield from ("settle", f"{self.verb} {daemon}", f"start {daemon}", "settle")
        yield from _draw_edits(dice, model, dice.randint(0, 2))

    def _next(self, model: Model) -> set[tuple[str, str]]:
        return {each for each in model.outdated if each[1] == "manager"} or model.outdated

    def expect(self, model: Model, host: str, daemon: str) -> None:
        require(not model.faults and (host, daemon) in self._next(model))
        model.upgraded.add((host, daemon))
        model.faults.append(Fault(Kind.RESTARTING if daemon == "worker" else Kind.STOPPED, host, daemon))

    def perform(self, swarm: Swarm, host: str, daemon: str) -> dict[str, int]:
        from tests.explore.driver import releases

        releases.await_versions(swarm)
        swarm.lab.stop(host, daemon=daemon, keep_sockets=daemon == "worker")
        return {"daemons upgraded": 1}
