"""The time limit and error that the attacher shares with its clients, which must start quickly."""

from typing import Final

from swarmnet.core.errors import InvalidArgument

ATTACH_TIMEOUT_S: Final = 60.0


class BadNamespace(InvalidArgument):
    """The container's namespace or interface name cannot be used."""

    reason = "BAD_NAMESPACE"
