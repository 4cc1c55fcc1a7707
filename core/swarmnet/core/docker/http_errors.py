"""Mapping of swarmnet errors to the Docker engine's HTTP status codes and messages."""

import re
from typing import Final

from swarmnet.core import errors

NO_PAGE: Final = "page not found"
NOT_A_MANAGER: Final = (
    "This node is not a swarm manager. Use `docker swarm init` or `docker swarm join` to connect this node "
    "to swarm and try again."
)
_STATUS: Final = (
    (errors.NotAManager, 503),
    (errors.SwarmLocked, 503),
    (errors.SwarmScoped, 403),
    (errors.InvalidArgument, 400),
    (errors.NotFound, 404),
    (errors.AlreadyExists, 409),
    (errors.FailedPrecondition, 400),
    (errors.Unauthenticated, 401),
    (errors.PermissionDenied, 403),
    (errors.Unavailable, 503),
)
"""Any other error maps to 500. That includes a stale version: clients match `update out of sequence` and
retry.
"""
_STATUS_BY_CAUSE: Final[dict[str, int]] = {errors.Cause.IMMUTABLE_FIELD: 501, errors.Cause.NOT_LOCKED: 409}
"""The errors for which the Docker engine's status differs from that of their class."""
_BASIC_VERBS: Final = ("create", "inspect", "ls", "rm")
_SHARED_COMMANDS: Final = {
    "config": _BASIC_VERBS,
    "secret": _BASIC_VERBS,
    "network": _BASIC_VERBS,
    "node": ("demote", "inspect", "ls", "promote", "ps", "rm", "update"),
    "service": ("create", "inspect", "logs", "ls", "ps", "rm", "rollback", "scale", "update"),
    "swarm": ("ca", "init", "join", "join-token", "leave", "unlock", "unlock-key", "update"),
    "info": (None,),
}
"""The swarmnet commands that also exist in the docker CLI."""
_COMMAND: Final = re.compile(r"""(?<=[`"])swarmnet ([a-z]+)(?: ([a-z-]+))?([^`"]*)""")
_SWARMNET_ONLY: Final = re.compile(
    r"--(?:accept|allow-from|allow-to|egress-policy|endpoint-locality|manager|reconnect-limit|worker)\b"
    r"|--stateful\b|--with-worker\b|drain --force\b|\.Lock\b| ingress$"
)
"""Arguments that only swarmnet's commands accept: extra options, a column, and the ingress service."""


def status_of(error: errors.SwarmnetError) -> int:
    if (cause := error.details.get("cause", "")) in _STATUS_BY_CAUSE:
        return _STATUS_BY_CAUSE[cause]
    return next((status for kind, status in _STATUS if isinstance(error, kind)), 500)


def with_docker_commands(text: str) -> str:
    """Replace the `swarmnet` commands quoted in a message with their `docker` equivalents, if any."""
    return _COMMAND.sub(_docker_command, text)


def _docker_command(found: re.Match[str]) -> str:
    noun, verb, rest = found.groups()
    if verb not in _SHARED_COMMANDS.get(noun, ()) or _SWARMNET_ONLY.search(rest):
        return found[0]
    if (noun, verb) == ("network", "create"):  # docker's default driver creates a local bridge
        rest = f" --driver overlay{rest}"
    return " ".join(filter(None, ("docker", noun, verb))) + rest


def not_found(what: str, ref: str) -> errors.NotFound:
    """Build a NotFound error in Docker's wording, which clients distinguish from an unknown route."""
    return errors.NotFound(f"{what} {ref} not found").with_details(kind=what, ref=ref)
