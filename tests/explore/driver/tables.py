"""Conntrack tables that are nearly full, and checks of what `status` says about them."""

from contextlib import suppress
from typing import Final

from tests.explore.driver import conntrack, requests, waits
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.volumes import names
from tests.explore.model.sickness import TABLE_NAMED_S

_SHARE: Final = 0.83
"""Over the threshold, but with room for a round's traffic."""
_LARGEST_LIMIT: Final = 1 << 19
"""A larger table would take too long to fill."""


def fill(swarm: Swarm, name: str) -> int:
    """Fill the table of a host or of a service's task, and wait for `status`. Return 0 if it is too large."""
    tasks = requests.await_calm(swarm).of(name)
    if tasks:
        host, namespace, user = tasks[0].host, tasks[0].namespace, f"service {name}"
    else:
        host, namespace, user = name, swarm.lab.network_namespace(swarm.lab.host(name)), "other programs"
    if (limit := conntrack.limit(namespace)) > _LARGEST_LIMIT:
        return 0
    swarm.filler = namespace, conntrack.top_up(namespace, int(_SHARE * limit))

    def unnamed() -> list[str]:
        text = swarm.attempt("status").out
        is_named = any(names(each, "conntrack", host) and user in each for each in text.splitlines())
        return [] if is_named else [f"`status` does not name {host} and {user}: {text}"]

    waits.until_none(swarm, "full_tables_are_named", unnamed, TABLE_NAMED_S)
    return 1


def empty(swarm: Swarm) -> None:
    if swarm.filler:
        with suppress(OSError):  # the task has ended
            conntrack.remove(*swarm.filler)
    swarm.filler = None
