"""What services refer to, and what therefore cannot be removed.

A service refers to what its spec names, and until its update is over also to what that may be rolled back to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InUse
from swarmnet.core.orchestrator.references import services_using
from swarmnet.core.store.state import Transaction
from swarmnet.manager.orchestrator.updates import specs_held


def check_unused(
    transaction: Transaction,
    obj: types.Config | types.Secret | types.Network,
    what: Literal["config", "secret", "network"],
    ids: Callable[[types.ServiceSpec], Iterable[str]],
) -> None:
    """InUse while a service refers to the object. A service that is created meanwhile has read the object:
    one of the two commands is rejected."""
    services = services_using(transaction, what, obj.meta.id)
    if users := [service.spec.name for service in services if obj.meta.id in ids(service.spec)]:
        way = f"update --{what}-rm {obj.name}" if what != "network" else "rm"
        raise InUse(
            f"{what} {obj.name} is in use by service {', '.join(sorted(users))}",
            hint=f"{'Remove' if way == 'rm' else 'Take it from'} the service first: "
            f"`swarmnet service {way} {min(users)}`.",
        )
    for service in services:
        if any(obj.meta.id in ids(spec) for spec in specs_held(service)):
            name = service.spec.name
            raise InUse(
                f"{what} {obj.name} is in use by service {name} until its update is over: a rollback would "
                "bring it back",
                hint=f"`swarmnet service ps {name}` shows how far that is. If it is paused, "
                f"`swarmnet service update {name}` goes on.",
            )


def files(references: Iterable[types.FileReference]) -> set[str]:
    """The ids of secrets or configs."""
    return {each.id for each in references}
