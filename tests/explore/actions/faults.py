"""Faults of daemons, links and kernels, and the actions that end them."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice
from tests.explore.model.history import UNDERLAY_MTU
from tests.explore.model.state import ENGINE_HOST, EngineState, Fault, Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

_GOSSIP_PORT: Final = 7946
_LINK_FAULTS: Final = (
    Kind.CUT,
    Kind.IMPAIRED,
    Kind.GOSSIP_IMPAIRED,
    Kind.NARROWED,
    Kind.BLOCKED,
    Kind.ESP_BLOCKED,
)
_ENDINGS: Final = {Kind.STOPPED: "start", Kind.RESTARTING: "start", Kind.PAUSED: "resume"}
_FLUSHES: Final = {
    "nftables": "nft flush ruleset",
    "iptables": "for table in filter nat mangle raw; do iptables-legacy -w -F -t $table; done",
    "ipsec-states": "ip xfrm state flush",
    "ipsec-policies": "ip xfrm policy flush",
    # A new firewall, which drops decrypted packets unless the worker admits them.
    "admission": "iptables -w -A INPUT -m policy --dir in --pol ipsec -j DROP",
}


def _draw_worker(dice: Dice, model: Model) -> str:
    """Pick a worker. One that is drained or faulty already is more likely, since states interact."""
    special = {*model.drained, *(each.host for each in model.faults)} & set(model.setup.workers)
    return dice.pick(special if special and dice.chance(0.4) else model.setup.workers)


def _add_daemon_fault(model: Model, fault: Fault) -> None:
    hosts = {"worker": model.setup.workers, "manager": model.setup.manager_hosts}
    require(fault.host in hosts.get(fault.daemon, ()))
    require(all((each.host, each.daemon) != (fault.host, fault.daemon) for each in model.faults))
    require(fault.kind is Kind.PAUSED or (fault.host, fault.daemon) not in model.setup.spared)
    model.faults.append(fault)


class _Fault(Action):
    is_fault, needs_manager = True, False


class _DaemonFault(_Fault):
    """`VERB HOST DAEMON` calls the lab's method of that name."""

    kind = Kind.STOPPED

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        if dice.chance(0.3):
            yield f"{self.verb} {dice.pick(model.setup.manager_hosts)} manager"
        else:
            yield f"{self.verb} {_draw_worker(dice, model)} worker"

    def expect(self, model: Model, host: str, daemon: str) -> None:
        _add_daemon_fault(model, Fault(self.kind, host, daemon))

    def perform(self, swarm: Swarm, host: str, daemon: str) -> None:
        getattr(swarm.lab, self.verb)(host, daemon=daemon)

    def undo(self, host: str, daemon: str) -> str:
        return f"{_ENDINGS[self.kind]} {host} {daemon}"


class Kill(_DaemonFault):
    verb, weight = "kill", 5


class Stop(_DaemonFault):
    verb, weight = "stop", 1.5


class Restart(_Fault):
    """`restart HOST stop|kill` ends a worker, and keeps its DNS sockets until `start`, as systemd does."""

    verb, weight, lasts_s = "restart", 3, (0, 0, 2, 22)

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {_draw_worker(dice, model)} {dice.pick(['stop', 'kill'])}"

    def expect(self, model: Model, host: str, how: str) -> None:
        require(how in ("stop", "kill"))
        changes = model.changes
        has_session = not (changes.faults or changes.rotating_root or host in changes.rejoined)
        _add_daemon_fault(
            model, Fault(Kind.RESTARTING, host, "worker", announced=how == "stop" and has_session)
        )

    def perform(self, swarm: Swarm, host: str, how: str) -> None:
        getattr(swarm.lab, how)(host, daemon="worker", keep_sockets=True)

    def undo(self, host: str, _how: str) -> str:
        return f"start {host} worker"


class Pause(_DaemonFault):
    verb, weight, kind = "pause", 1, Kind.PAUSED


class Start(_DaemonFault):
    verb = "start"

    def expect(self, model: Model, host: str, daemon: str) -> None:
        fault = next((each for each in model.faults if (each.host, each.daemon) == (host, daemon)), None)
        require(fault and _ENDINGS[fault.kind] == self.verb)
        model.faults.remove(fault)

    def perform(self, swarm: Swarm, host: str, daemon: str) -> None:
        if self.kind is Kind.PAUSED:
            swarm.lab.resume(host, daemon=daemon)
        else:
            has_engine = swarm.model.setup.engine and host == ENGINE_HOST
            swarm.lab.start(host, daemon=daemon, options=swarm.docker.worker_options if has_engine else ())


class Resume(Start):
    verb, kind = "resume", Kind.PAUSED


class _LinkFault(_Fault):
    lasts_s = (0, 2, 6, 13, 22, 32)  # often longer than the failure detectors wait

    def undo(self, *_words: str) -> str:
        return "heal"


class Partition(_LinkFault):
    """`partition HOST OTHER,... both|outbound|inbound` drops the packets in those directions."""

    verb, weight, feature = "partition", 6, "partitions"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        setup = model.setup
        host = dice.pick(setup.manager_hosts) if dice.chance(0.4) else _draw_worker(dice, model)
        other_role = setup.workers if host in setup.manager_hosts else setup.manager_hosts
        others = [e for e in dice.pick([setup.hosts, other_role, [dice.pick(setup.hosts)]]) if e != host]
        require(others)
        yield f"{self.verb} {host} {','.join(others)} {dice.pick(['both', 'both', 'outbound', 'inbound'])}"

    def expect(self, model: Model, host: str, others: str, _direction: str) -> None:
        model.faults.append(Fault(Kind.CUT, host, others=frozenset(others.split(","))))

    def perform(self, swarm: Swarm, host: str, others: str, direction: str) -> None:
        sides = [[host], others.split(",")][:: -1 if direction == "inbound" else 1]
        swarm.lab.partition(*sides, one_way=direction != "both")


class Impair(_LinkFault):
    """`impair HOST all|gossip LOSS DELAY_S` loses and delays a host's packets."""

    verb, weight, feature = "impair", 3, "loss"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        if dice.chance(0.6):
            loss, delay_s = dice.pick([0.2, 0.3, 0.5]), dice.pick([0, 0.3])
            yield f"{self.verb} {_draw_worker(dice, model)} gossip {loss} {delay_s}"
        else:
            yield f"{self.verb} {dice.pick(model.setup.hosts)} all {dice.pick([0, 0.1])} 0.05"

    def expect(self, model: Model, host: str, traffic: str, loss: str, delay_s: str) -> None:
        require(all(each.host != host or each.kind not in _LINK_FAULTS[1:] for each in model.faults))
        kind = Kind.IMPAIRED if traffic == "all" else Kind.GOSSIP_IMPAIRED
        model.faults.append(Fault(kind, host, loss=float(loss), delay_s=float(delay_s)))

    def perform(self, swarm: Swarm, host: str, traffic: str, loss: str, delay_s: str) -> None:
        ports = [] if traffic == "all" else [_GOSSIP_PORT]
        swarm.lab.impair(host, loss=float(loss), delay_s=float(delay_s), ports=ports)


class Narrow(_LinkFault):
    """`narrow HOST MTU` lowers the MTU of a worker's interface."""

    verb, weight, feature = "narrow", 2.5, "narrow links"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {_draw_worker(dice, model)} {dice.pick([1400, 1300, 1300, 700])}"

    def expect(self, model: Model, host: str, mtu: str) -> None:
        require(all(each.host != host or each.kind not in _LINK_FAULTS[1:] for each in model.faults))
        model.faults.append(Fault(Kind.NARROWED, host, mtu=int(mtu)))
        model.changes.narrowed = True

    def perform(self, swarm: Swarm, host: str, mtu: str) -> None:
        swarm.shell(host, f"ip link set eth0 mtu {mtu}")


class Heal(_Fault):
    verb = "heal"

    def expect(self, model: Model) -> None:
        require(any(each.kind in _LINK_FAULTS for each in model.faults))
        model.faults = [each for each in model.faults if each.kind not in _LINK_FAULTS]

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import paths

        swarm.lab.heal()
        for each in swarm.model.faults:
            if each.kind is Kind.NARROWED:
                swarm.shell(each.host, f"ip link set eth0 mtu {UNDERLAY_MTU}")
            elif each.kind in (Kind.BLOCKED, Kind.ESP_BLOCKED):
                paths.unblock()


class Flush(_Fault):
    """`flush HOST WHAT` deletes kernel state, which the worker must restore before the next check ends."""

    verb, weight, feature = "flush", 1.5, "flushes"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        kinds = ["iptables" if model.setup.emulated else "nftables"]
        kinds += ["ipsec-states", "ipsec-policies"] if model.setup.esp else []
        kinds += ["admission"] * (model.setup.esp and not (model.setup.emulated or model.setup.soak))
        yield f"{self.verb} {_draw_worker(dice, model)} {dice.pick(kinds)}"

    def expect(self, model: Model, host: str, _what: str) -> None:
        require(not (model.setup.engine and host == ENGINE_HOST))  # Docker does not restore its own rules
        model.faults.append(Fault(Kind.FLUSHED, host))

    def perform(self, swarm: Swarm, host: str, what: str) -> None:
        swarm.shell(host, _FLUSHES[what])


class Wait(_Fault):
    """`wait SECONDS` lets the faults last, and the changes overlap differently."""

    verb = "wait"

    def perform(self, _swarm: Swarm, seconds: str) -> None:
        time.sleep(float(seconds))


def recovery(model: Model) -> list[str]:
    """Return the lines that end all faults."""
    lines = ["heal"] if any(each.kind in _LINK_FAULTS for each in model.faults) else []
    lines += ["disk heal"] * bool(model.sick_disk)
    lines += ["engine start"] * (model.engine is EngineState.DOWN)
    lines += [f"boot {each.host}" for each in model.faults if each.kind is Kind.OFF]
    return lines + [f"{_ENDINGS[e.kind]} {e.host} {e.daemon}" for e in model.faults if e.daemon]
