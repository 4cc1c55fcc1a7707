"""The errors, with docker's message, for combining swarm mode and a cluster store on one host."""

from swarmnet.core.errors import FailedPrecondition


def incompatible(hint: str) -> FailedPrecondition:
    return FailedPrecondition(
        "--cluster-store and --cluster-advertise daemon configurations are incompatible with swarm mode",
        hint=hint,
    )


def store_in_use() -> FailedPrecondition:
    """Return the error for a swarm operation on a host that uses a cluster store."""
    return incompatible(
        "The swarmnet-worker of this host keeps its networks in a cluster store. Move them with "
        "`swarmnet network migrate`, then restart it without --cluster-store."
    )


def swarm_in_use() -> FailedPrecondition:
    """Return the error for using a cluster store on a host that is in a swarm."""
    return incompatible("This host is part of a swarm: run `swarmnet swarm leave` first.")
