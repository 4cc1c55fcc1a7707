"""The label in which a service that has stopped for a migration keeps what it needs to run again.

    no label ── stop ─► stopped ── start ─► starting ── finish ─► no label

Each arrow is one update of the service, in either swarm, so a switch can be killed between any two.
"""

import json
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from google.protobuf.json_format import MessageToDict, ParseDict

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.modes import REPLICATED

LABEL: Final = "migrate.swarmnet.stopped"
_NOWHERE: Final = "node.id==stopped-for-migration"
"""The constraint that stops a global service, which cannot be scaled."""


@dataclass(frozen=True)
class Record:
    turn: int = 0
    """0 after an import, and then higher in the swarm that ran the service last."""
    replicas: int = 0
    homes: list[tuple[int, str]] = field(default_factory=list)
    """The slots that have data, each with the host on which it last ran."""
    origin: str = ""
    """The fingerprint that Docker's service had when swarmnet's was made from it."""
    ports: list[dict[str, Any]] = field(default_factory=list)
    """In swarmnet, whose routing mesh holds a port even without tasks. Docker's releases it."""
    constraints: list[str] = field(default_factory=list)
    """The constraints that the migration has added."""
    may_start: bool = False
    """True if Docker's tasks are known to have ended, so that swarmnet's can start."""


def record_of(spec: types.ServiceSpec) -> Record | None:
    if LABEL not in spec.labels:
        return None
    try:
        record = Record(**json.loads(spec.labels[LABEL]))
        return replace(record, homes=[(slot, host) for slot, host in record.homes])
    except TypeError, ValueError:
        raise FailedPrecondition(
            f"the label {LABEL} of service {spec.name} is damaged",
            hint="Remove the label, and give the service its replicas, constraints and ports again.",
        ) from None


def is_stopped(spec: types.ServiceSpec) -> bool:
    return LABEL in spec.labels and not _has_tasks(spec)


def _has_tasks(spec: types.ServiceSpec) -> bool:
    return spec.replicas > 0 if spec.mode in REPLICATED else _NOWHERE not in spec.constraints


def check_start(before: types.ServiceSpec, after: types.ServiceSpec) -> None:
    """Raise FailedPrecondition if anything but a switch starts a service that Docker may be running."""
    if not is_stopped(before) or not _has_tasks(after):
        return
    if not any(record and record.may_start for record in map(record_of, (before, after))):
        raise FailedPrecondition(
            f"service {before.name} is stopped for a migration, and Docker may be running it",
            hint=f"Start it with `swarmnet migrate switch --service {shlex.quote(before.name)}`, or switch "
            "its stack. If Docker no longer runs it, first run "
            f"`swarmnet service update --label-rm {LABEL} {shlex.quote(before.name)}`.",
        )


def as_started(spec: types.ServiceSpec) -> types.ServiceSpec:
    """Return a stopped spec as a switch would start it, for the managers to check."""
    record = record_of(spec) or Record()
    return starting_spec(spec, record, record.replicas, ())


def own_spec(spec: types.ServiceSpec) -> types.ServiceSpec:
    """Return a copy of a spec without the migration's changes."""
    own = types.ServiceSpec()
    own.CopyFrom(spec)
    if record := record_of(spec):
        del own.labels[LABEL]
        own.replicas = record.replicas
        own.constraints[:] = [each for each in spec.constraints if each not in record.constraints]
        own.endpoint.ports.extend(ParseDict(each, types.PublishedPort()) for each in record.ports)
    return own


def stopped_spec(spec: types.ServiceSpec, record: Record) -> types.ServiceSpec:
    stopped = own_spec(spec)
    ports = [MessageToDict(each) for each in stopped.endpoint.ports]
    stopped.replicas = 0
    del stopped.endpoint.ports[:]
    return _labelled(stopped, replace(record, ports=ports), [] if spec.mode in REPLICATED else [_NOWHERE])


def starting_spec(
    spec: types.ServiceSpec, record: Record, replicas: int, constraints: Sequence[str]
) -> types.ServiceSpec:
    starting = own_spec(spec)
    starting.replicas = replicas
    return _labelled(starting, replace(record, ports=[], may_start=True), constraints)


def _labelled(spec: types.ServiceSpec, record: Record, constraints: Sequence[str]) -> types.ServiceSpec:
    added = [each for each in constraints if each not in spec.constraints]
    spec.constraints.extend(added)
    spec.labels[LABEL] = json.dumps(asdict(replace(record, constraints=added)), separators=(",", ":"))
    return spec
