"""The in-use check that protects networks, secrets and configs from removal.

A service uses the objects in its spec and, until an update finishes, those in its rollback target.
"""

import shlex
from collections.abc import Callable, Iterable
from typing import Literal

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InUse
from swarmnet.core.orchestrator.references import services_using
from swarmnet.core.orchestrator.slots.updates import specs_held
from swarmnet.core.store.state import Transaction


def check_unused(
    transaction: Transaction,
    obj: types.Config | types.Secret | types.Network,
    what: Literal["config", "secret", "network"],
    ids: Callable[[types.ServiceSpec], Iterable[str]],
) -> None:
    """Raise InUse if a service refers to the object. `ids` returns the IDs of that kind in a spec.

    A concurrently created service has read the object, so one of the two Raft commands is rejected.
    """
    services = services_using(transaction, what, obj.meta.id)
    if users := [service.spec.name for service in services if obj.meta.id in ids(service.spec)]:
        command = f"update --{what}-rm {obj.name}" if what != "network" else "rm"
        raise InUse(
            f"{what} {obj.name} is in use by service {', '.join(sorted(users))}",
            hint=f"{'Remove' if command == 'rm' else 'Detach it from'} the service first: "
            f"`swarmnet service {command} {shlex.join(sorted(users) if command == 'rm' else [min(users)])}`.",
        )
    for service in services:
        if any(obj.meta.id in ids(spec) for spec in specs_held(service)):
            name = service.spec.name
            raise InUse(
                f"{what} {obj.name} is in use by service {name} until its update finishes: a rollback would "
                "need it",
                hint=f"Run `swarmnet service ps {name}` to see the progress. If the update is paused, run "
                f"`swarmnet service update {name}` to resume it.",
            )


def file_ids(references: Iterable[types.FileReference]) -> set[str]:
    """Return the IDs of the referenced secrets or configs."""
    return {each.id for each in references}
