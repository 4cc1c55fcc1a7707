"""Invariants of what the swarm reports: `status`, `node wait`, `policy check` and the daemons' logs."""

import re
from collections.abc import Iterator
from itertools import product
from typing import Final

from tests.explore.driver.failure import Stuck
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.watcher import conditions
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import admits, may_enter, may_leave
from tests.explore.model.excuses import NEWS_S
from tests.explore.model.routes import ToPort, all_routes
from tests.explore.model.sickness import LOSS_CLEARED_S, TABLE_CLEARED_S, had_sick_disk, has_cause
from tests.explore.model.state import (
    ATTACHED,
    OUTSIDE_ADDRESS,
    PROTOCOLS,
    ROTATING_NAME,
    ROTATING_POOL,
    TARGET_PORTS,
    Kind,
    Model,
    Placement,
    host_address,
)

_RECOVERY_S: Final = 75
_QUESTIONS: Final = 12
_DENIED: Final = 2
_DISK_EVENTS: Final = re.compile("the manager's disk takes no writes|no disk space ")


def await_green(swarm: Swarm) -> None:
    """Wait until `status` finds no problem, and all nodes have applied the changes."""
    was_lossy = any(each.kind is Kind.IMPAIRED and 0 < each.loss < 1 for each in swarm.model.changes.faults)
    recovery_s = TABLE_CLEARED_S if swarm.model.changes.full_table else _RECOVERY_S
    limit = f"{swarm.limit_s(LOSS_CLEARED_S + NEWS_S if was_lossy else recovery_s):.0f}s"
    # Within a round, `status` rightly reports a manager that the plan has stopped.
    status = [] if swarm.model.stopped_managers() else [f"status --wait --wait-duration={limit}"]
    for command in (*status, f"node wait --timeout={limit}"):
        if (result := swarm.attempt(*command.split())).status:
            raise Stuck("status_turns_green", f"swarmnet {command}: {result.out}{result.err}")


def conditions_have_causes(evidence: Evidence) -> Iterator[str]:
    """A sick host's condition appears only after its fault, and is gone when `status` is green."""
    reports, disks = evidence.watcher.reports, evidence.round.model.setup.disks
    while reports:
        report, seen_at = reports.pop(0)
        evidence.counts["conditions judged"] += 1
        if not has_cause(evidence.round, report, seen_at):
            yield f"without a fault, {report}"
    yield from (f"after the faults, {each}" for each in conditions(evidence.swarm.api, disks=disks))


def policy_check_is_true(evidence: Evidence) -> Iterator[str]:
    """`policy check` gives the model's verdict, which the packets have confirmed."""
    round_ = evidence.round
    questions = sorted(set(_questions(round_.model, round_.after)))
    for source, destination, allowed in evidence.sample(
        questions, int(_QUESTIONS / round_.model.setup.slowness)
    ):
        result = evidence.swarm.attempt("policy", "check", source, destination)
        evidence.counts["policy checks"] += 1
        if result.status != (0 if allowed else _DENIED):
            yield f"policy check {source} {destination} exits with {result.status}: {result.out}{result.err}"


def _questions(model: Model, placement: Placement) -> Iterator[tuple[str, str, bool]]:
    for source, port, protocol in product(placement.endpoints, TARGET_PORTS, PROTOCOLS):
        if source.owner != ATTACHED:
            allowed = may_leave(
                model, source, OUTSIDE_ADDRESS, port, protocol
            )  # the command resolves no name
            yield source.owner, f"{OUTSIDE_ADDRESS}:{port}/{protocol}", allowed.passes
            allowed = may_leave(model, source, ROTATING_POOL.partition("/")[0], port, protocol, ROTATING_NAME)
            yield source.owner, f"{ROTATING_NAME}:{port}/{protocol}", allowed.passes
        for server in placement.endpoints:
            for network in source.addresses.keys() & server.addresses.keys() if server is not source else ():
                allowed = admits(model, source.owner, server.owner, network, port, protocol)
                yield source.owner, f"{server.owner}:{port}/{protocol}@{network}", allowed
    # The command judges rules. It cannot know that no host has a router's address, or that the router does
    # no hairpinning.
    router = model.setup.behind_router and host_address(model.setup.behind_router)
    for (name, service), client in product(model.services.items(), placement.hosts[:2]):
        for key, port in service.ports.items():
            if port.host_ip == router:
                continue
            allowed = any(may_enter(model, name, port, client, each) for each in model.setup.workers)
            yield client.addresses[""][0], f"{name}:{key.number}/{key.protocol}", allowed
    at_nodes: dict[tuple[str, str], bool] = {}
    for route in all_routes(model, placement):
        if isinstance(route, ToPort) and {route.source.owner, route.publisher} <= set(model.services):
            question = route.source.owner, f"{route.address}:{route.port}/{route.protocol}"
            is_bound = route.options.host_ip in ("any", route.address)
            if is_bound and route.address != router and placement.of(route.publisher):
                is_served = bool(route.servers) or not route.options.host_mode
                at_nodes[question] = at_nodes.get(question) or (is_served and route.verdict(model).passes)
    yield from ((*question, allowed) for question, allowed in at_nodes.items())


def logs_have_no_errors(evidence: Evidence) -> Iterator[str]:
    """No daemon logs an error, other than a manager's report of a fault that its disk has."""
    for log in sorted(evidence.swarm.lab.logs.glob("[mw][0-9]*.log")):
        with log.open("rb") as file:
            file.seek(evidence.log_offsets[log.name])
            text = file.read().decode(errors="replace")
            evidence.log_offsets[log.name] = file.tell()
        for line in re.findall(r".*(?:level=error|level=critical|Traceback).*", text):
            if not (_DISK_EVENTS.search(line) and had_sick_disk(evidence.round, log.name[:2])):
                yield f"{log.name}: {line[:600]}"
