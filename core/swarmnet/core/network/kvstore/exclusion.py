"""Swarm mode and a cluster store exclude each other on a host, in docker's words."""

from __future__ import annotations

from swarmnet.core.errors import FailedPrecondition


def incompatible(hint: str) -> FailedPrecondition:
    return FailedPrecondition(
        "--cluster-store and --cluster-advertise daemon configurations are incompatible with swarm mode",
        hint=hint,
    )


def store_in_use() -> FailedPrecondition:
    """The refusal for a host with a cluster store that is to join a swarm."""
    return incompatible(
        "The swarmnet-worker of this host keeps its networks in a cluster store. `swarmnet network migrate` "
        "takes them over; then start it without --cluster-store."
    )


def swarm_in_use() -> FailedPrecondition:
    """The refusal for a host of a swarm that is to use a cluster store."""
    return incompatible("This host is part of a swarm: `swarmnet swarm leave` first.")
