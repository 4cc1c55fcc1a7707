"""Invariants of the swarm as a whole: its members, objects, root and version."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tests.explore.driver import releases, roots
from tests.explore.invariants.evidence import Evidence

from swarmnet.api.v1 import control_pb2 as control

_ROTATION_S: Final = 75
"""A failed renewal is retried at least every minute."""
_RISE_S: Final = 10


def roots_are_replaced(evidence: Evidence) -> Iterator[str]:
    if evidence.round.model.changes.rotating_root:
        yield from evidence.lasting(lambda: roots.remnants(evidence.swarm), _ROTATION_S)


def version_follows_the_oldest_node(evidence: Evidence) -> Iterator[str]:
    yield from evidence.lasting(lambda: releases.wrong_version(evidence.swarm), _RISE_S)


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
