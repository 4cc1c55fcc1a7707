"""One episode, inside its lab: perform a plan, check the invariants after each round, and remove everything.

python -m tests.explore.episode FOLDER      reads FOLDER/plan.txt and writes FOLDER/result.json
"""

import json
import os
import random
import resource
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Final

from tests.explore import plan as plans
from tests.explore.actions.containers import ending
from tests.explore.actions.faults import recovery
from tests.explore.driver import connections, hosts, outside, releases, tables
from tests.explore.driver.docker import Docker
from tests.explore.driver.failure import Failure, Stuck
from tests.explore.driver.focus import Focus
from tests.explore.driver.load import Load
from tests.explore.driver.observer import Observer
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.traffic import Traffic
from tests.explore.driver.wire import Wire
from tests.explore.invariants import (
    addresses,
    balancing,
    bystanders,
    cluster,
    egress,
    files,
    flows,
    kernel,
    keys,
    naming,
    orchestration,
    packets,
    reports,
    sandboxes,
    slots,
    volumes,
)
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.history import Round, Step
from tests.explore.model.state import DOCKER_CONTAINERS, UNABLE_HOST, Model

from swarmnet.lab import Lab

INVARIANTS: Final = (
    addresses.fixed_addresses_stay_with_their_service,
    naming.ended_tasks_have_no_names,
    packets.names_resolve,
    naming.every_form_resolves,
    naming.reverse_lookups_lead_back,
    naming.lookups_leave_no_entries,
    packets.new_connections_follow_rules,
    packets.balancers_use_every_backend,
    balancing.balancers_are_even,
    kernel.interfaces_match_networks,
    kernel.addresses_are_bound_to_their_nodes,
    kernel.hosts_keep_their_timeouts,
    reports.policy_check_is_true,
    reports.conditions_have_causes,
    bystanders.bystanders_keep_running,
    bystanders.bystanders_keep_connecting,
    addresses.fixed_addresses_reach_the_current_task,
    bystanders.bystanders_keep_resolving,
    bystanders.lossy_links_lose_only_their_share,
    bystanders.lasting_losses_show_in_status,
    bystanders.ended_endpoints_stay_gone,
    balancing.only_serving_tasks_are_chosen,
    balancing.udp_flows_keep_their_task,
    packets.open_connections_follow_rules,
    egress.rotating_answers_are_allowed,
    egress.xdp_frames_stay_inside,
    packets.wire_is_encrypted,
    orchestration.nodes_stay_up,
    orchestration.tasks_do_not_fail,
    keys.departures_rotate_keys,
    orchestration.rotations_finish,
    keys.rotations_have_causes,
    keys.keys_follow_their_schedule,
    keys.old_keys_get_their_grace,
    keys.only_members_hold_keys,
    keys.returned_nodes_have_the_keys,
    keys.kernels_have_only_live_keys,
    flows.flows_are_kept,
    flows.flows_are_recorded,
    flows.pings_follow_rules,
    cluster.roots_are_replaced,
    cluster.version_follows_the_oldest_node,
    cluster.new_default_is_announced,
    cluster.restores_return_to_the_backup,
    slots.tasks_restart_only_without_a_leader,
    slots.restarts_reach_the_managers,
    slots.single_writers_keep_their_data,
    slots.single_writers_write_alone,
    slots.successors_wait,
    slots.commands_keep_the_quorum,
    slots.slots_find_their_data,
    slots.moves_are_reported,
    volumes.copies_keep_their_data,
    volumes.new_slots_find_their_copy,
    volumes.stateful_tasks_have_no_twins,
    volumes.stores_are_not_left_behind,
    volumes.empty_volumes_are_reported,
    volumes.copies_are_listed,
    slots.jobs_run_once,
    slots.reboots_fail_no_task,
    slots.adopted_tasks_keep_their_logs,
    files.tasks_have_their_files,
    sandboxes.tasks_are_confined,
    reports.logs_have_no_errors,
)
_SHOWN: Final = 8


class Episode:
    def __init__(self, lab: Lab, plan: plans.Plan) -> None:
        self.swarm = swarm = Swarm(lab, Model(plan.setup))
        if plan.setup.previous:
            releases.form_swarm(swarm)
        outside.start(lab, swarm.server, plan.setup.workers)
        if plan.setup.router:
            outside.forward_published_ports(lab, plan.setup.behind_router)
        if plan.setup.engine:
            swarm.docker = Docker(lab, swarm.server, live_restore=plan.setup.live_restore)
        swarm.command("swarm", "update", f"--dispatcher-heartbeat={plan.setup.heartbeat_s}s")
        if any("--store=shared" in each for each in plan.lines):
            swarm.stores.mount_everywhere()
        if plan.setup.soak:
            hosts.prepare(swarm)
        swarm.stores.link_everywhere()
        if plan.setup.unable:
            hosts.hide_cgroups(swarm, UNABLE_HOST)
        self.evidence = Evidence(swarm, Observer(swarm), Wire(), random.Random(str(plan)))
        if plan.setup.engine or plan.setup.unable:  # on a busy machine, the worker's restart marks it down
            self.evidence.read_events()
        if plan.setup.esp:
            self.evidence.wire.capture()
        self._load = Load(swarm)
        self.failures: list[Failure] = []
        self.performed: list[str] = []
        self._begin_round()

    @property
    def has_failed(self) -> bool:
        return bool(self.failures)

    def follow(self, lines: Iterable[str], is_over: Callable[[], bool] = lambda: False) -> None:
        """Perform lines up to the first failure, or to the first check after which the time is over."""
        try:
            for line in lines:
                self.performed.append(line)
                if line != plans.CHECK:
                    self._perform(line)
                    continue
                self._check()
                if self.has_failed or is_over():
                    break
            if not self.has_failed:
                self._remove_everything()
        except Stuck as stuck:
            self._record([Failure(*stuck.args)])

    def begin_again(self) -> None:
        """Return to the state of a new lab after `follow` has removed everything."""
        for host in self.swarm.model.drained:
            self._perform(f"node update {host} --availability=active")
        for host in self.swarm.model.moved:
            self._perform(f"readdress {host}")
        self.swarm.model = Model(self.swarm.model.setup)
        self.swarm.journal.clear()
        self.swarm.stores.clear()
        self.swarm.placement = self.swarm.settle()
        self._begin_round()

    def _perform(self, line: str) -> None:
        _say(line)
        action, words = plans.split(line)
        began, model = time.monotonic(), plans.after(self.swarm.model, line)
        if not model.serving_manager():  # a restore may erase the newest tasks, and with them their addresses
            self.evidence.observer.poll()
        self.evidence.counts.update(action.perform(self.swarm, *words))
        self._advance(model, began, line)
        self.evidence.counts["steps"] += action.verb != "wait"
        self.evidence.counts["faults"] += action.is_fault and action.weight > 0

    def _advance(self, model: Model, began: float, line: str = "") -> None:
        self.swarm.model = model
        self.evidence.steps.append(Step(began, time.monotonic(), model, line))

    def _begin_round(self) -> None:
        self.evidence.counts.update(self._load.renew())
        self._first_step = len(self.evidence.steps)
        self._alive = frozenset(each.task for each in self.swarm.journal.alive())
        self._advance(plans.after(self.swarm.model, plans.CHECK), time.monotonic())
        swarm, focus = self.swarm, Focus(self.swarm, self.evidence.phases)
        self.evidence.traffic = Traffic(swarm.model, swarm.placement, self.evidence.connections, focus.choose)

    def _check(self) -> None:
        swarm, evidence = self.swarm, self.evidence
        connections.release(swarm)
        tables.empty(swarm)
        for line in recovery(swarm.model):
            self._perform(line)
        _say(plans.CHECK)
        recovered = swarm.model.copy()
        recovered.faults.clear()
        self._advance(recovered, time.monotonic())
        confirmed = swarm.settle()
        _say("    settled")
        reports.await_green(swarm)
        _say("    green")
        before, swarm.placement = swarm.placement, swarm.settle()
        while swarm.placement.ids() != confirmed.ids():  # a worker that was away reports late
            reports.await_green(swarm)
            confirmed, swarm.placement = swarm.placement, swarm.settle()
        applied = time.monotonic()
        evidence.traffic.stop()
        _say("    " + " ".join(map(str, swarm.placement.endpoints)))
        lives = evidence.observer.take_lives(before, swarm.placement)
        inherited = evidence.round.aftermath().inherited if evidence.rounds else ()
        waits = [
            each
            for each in evidence.watcher.confirmations
            if each[0] > evidence.steps[self._first_step].began
        ]
        evidence.read_events()
        steps, down = evidence.steps[self._first_step :], frozenset(e.name for e in evidence.marked_down())
        evidence.rounds.append(
            Round(
                steps,
                before,
                swarm.placement,
                lives,
                self._alive,
                down,
                evidence.reported_moves(),
                applied,
                waits,
                inherited,
                evidence.observer.take_load(),
                evidence.observer.take_starved(),
            )
        )
        self._release_namespaces()
        for invariant in INVARIANTS:
            self._verify(invariant)
        evidence.counts.update({"rounds": 1, "probes": evidence.traffic.prober.sent})
        self._begin_round()

    def _release_namespaces(self) -> None:
        """Close the sockets in ended Docker containers.

        After its crash, an engine leaves their gateway interfaces to end with their namespaces, and reuses
        the addresses. A socket would keep such a duplicate alive.
        """
        evidence = self.evidence
        ended = {each.id for each in evidence.round.ended if each.name in DOCKER_CONTAINERS}
        for connection in (each for each in evidence.connections if each.route.source.id in ended):
            evidence.traffic.finish()
            connection.sock.close()

    def _remove_everything(self) -> None:
        self.evidence.traffic.finish()
        for each in self.evidence.connections:
            each.sock.close()
        self.evidence.connections = []
        model, lines = self.swarm.model, []
        for host, daemon in sorted(model.outdated, key=lambda each: each[::-1]):  # managers first
            lines += f"upgrade {host} {daemon}", f"start {host} {daemon}", "settle"
        lines += map(ending, model.containers)
        lines += [f"service rm {each}" for each in model.services]
        lines += [f"job rm {each}" for each in model.jobs]
        lines += [f"files rm {each}" for each in model.files]
        for line in (*lines, *(f"network rm {each}" for each in model.networks)):
            self._perform(line)
        self.swarm.settle()
        self.evidence.counts.update(self._load.stop())
        for volume in self.swarm.command("volume", "ls", "--format=--node={{.Node}} {{.Name}}").splitlines():
            self.swarm.command("volume", "rm", *volume.split())
        if model.ingress:
            self.swarm.attempt("service", "rm", "ingress")  # it exists only if a port was ever published
            self.swarm.command("network", "rm", "ingress")
        self._verify(kernel.nothing_is_left)
        self._verify(reports.logs_have_no_errors)

    def _verify(self, invariant: Callable[[Evidence], Iterable[str]]) -> None:
        began = time.monotonic()
        self._record([Failure(invariant.__name__, each) for each in invariant(self.evidence)])
        if (took_s := time.monotonic() - began) > 1:
            _say(f"    {invariant.__name__} took {took_s:.1f} s")

    def _record(self, failures: list[Failure]) -> None:
        for each in failures[:_SHOWN]:
            _say(f"FAIL {each.invariant}: {each.text}")
            self.failures.append(each)
        if len(failures) > _SHOWN:
            _say(f"    and {len(failures) - _SHOWN} more")

    def result(self) -> dict[str, object]:
        totals = {"probes": self.evidence.prober.sent, "ESP packets": self.evidence.wire.encrypted_packets}
        totals["packets in lanes"] = self.evidence.wire.lane_packets
        counts = self.evidence.counts + type(self.evidence.counts)(totals)
        return {"failures": list(map(asdict, self.failures)), "performed": self.performed, "counts": counts}


def _say(text: str) -> None:
    print(time.strftime("%T", time.gmtime()), text, file=sys.__stdout__, flush=True)


def main(folder: Path) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    plan = plans.Plan.parse((folder / "plan.txt").read_text())
    episode = Episode(Lab.load(), plan)
    episode.follow(plan.lines, (folder / "time-is-over").exists)
    if episode.has_failed:
        (folder / "excuses.txt").write_text("".join(bystanders.describe_excuses(episode.evidence)))
        save_state(episode.swarm, folder / "state.txt")
    if plan.setup.engine:
        episode.swarm.docker.engine.kill()
    (folder / "result.json").write_text(json.dumps(episode.result()))


def save_state(swarm: Swarm, file: Path) -> None:
    """Save what an operator would look at, because the lab ends with the episode."""
    with file.open("w") as out:
        print(swarm.model, *map(repr, swarm.placement.endpoints), sep="\n", file=out)
        for run in swarm.journal.runs():
            print(f"{run} started {time.monotonic() - run.started:.1f} s ago, beside", *run.beside, file=out)
        commands = ["status", "node ls", "ps", "volume ls", "key ls", "events --since=1h --until=0s"]
        for name in swarm.model.workloads:
            commands += f"service ps --no-trunc {name}", f"service logs --tail=5 {name}"
        for command in commands if swarm.model.serving_manager() else ():
            result = swarm.attempt(*command.split())
            print(f"$ swarmnet {command}\n{result.out}{result.err}", file=out)
        for host in swarm.model.setup.workers:
            if swarm.lab.is_on(host):
                print(f"$ kernel of {host}\n{kernel.dump(swarm, host)}", file=out)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    sys.stdout.flush()
    os._exit(0)  # the lab ends the servers and threads
