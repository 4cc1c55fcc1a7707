"""Invariants of the swarm as a whole: its members, objects, root and version."""

from collections.abc import Iterator
from typing import Final

from tests.explore.driver import releases, roots, volumes
from tests.explore.invariants.evidence import Evidence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_ROTATION_S: Final = 75
"""A failed renewal is retried at least every minute."""
_RISE_S: Final = 10


def roots_are_replaced(evidence: Evidence) -> Iterator[str]:
    if evidence.round.model.changes.rotating_root:
        yield from evidence.lasting(lambda: roots.remnants(evidence.swarm), _ROTATION_S)


def version_follows_the_oldest_node(evidence: Evidence) -> Iterator[str]:
    yield from evidence.lasting(lambda: releases.wrong_version(evidence.swarm), _RISE_S)


def new_default_is_announced(evidence: Evidence) -> Iterator[str]:
    """When the cluster version rises, one event names the services that have become stateful."""
    round_ = evidence.round
    if not round_.models[0].outdated or round_.model.outdated:
        return
    services = next(each for each in round_.models if not each.outdated).services
    wanted = {name for name, each in services.items() if each.stateful and not each.stateful_option}
    unaffected = {name for name, each in services.items() if not each.is_single_writer}

    def wrong() -> list[str]:
        events = [str(each) for each in _events(evidence) if each.action == "stateful-by-default"]
        named = {name for name in services if any(volumes.names(each, name) for each in events)}
        is_right = wanted <= named and not named & unaffected and len(events) <= 1
        return [f"{sorted(wanted)} have become stateful, but the events are {events}"] * (not is_right)

    evidence.counts["new defaults announced"] += len(wanted)
    yield from evidence.lasting(wrong, _RISE_S)


def _events(evidence: Evidence) -> list[types.Event]:
    events, more = [], True
    while more:
        page = evidence.swarm.api.ListEvents(
            control.EventsRequest(after=events[-1].meta.id if events else "")
        )
        events, more = [*events, *page.events], page.more
    return events


def restores_return_to_the_backup(evidence: Evidence) -> Iterator[str]:
    """The swarm has exactly the model's objects, and no network has lost its encryption."""
    model, swarm = evidence.round.model, evidence.swarm
    if not model.changes.restores:
        return
    wanted = model.networks | ({"ingress": model.ingress} if model.ingress else {})
    networks = swarm.api.ListNetworks(control.ListRequest()).networks
    found = {each.name: each.encrypted or each.HasField("encrypting") for each in networks}
    if found != {name: each.encrypted for name, each in wanted.items()}:
        yield f"the networks and their encryption are {found}"
    for kind, names in (("service", model.workloads), ("secret", model.files), ("config", model.files)):
        if (listed := set(swarm.command(kind, "ls", "--format={{.Name}}").split()) - {"ingress"}) != {*names}:
            yield f"`{kind} ls` has {sorted(listed)} instead of {sorted(names)}"
