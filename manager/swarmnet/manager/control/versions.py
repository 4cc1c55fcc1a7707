"""A caller that changes an object names the version that it has read. If the object has changed since,
the call is refused, so that no change is overwritten."""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Conflict


def check_version(
    obj: types.Cluster | types.Config | types.Node | types.Secret | types.Service, expected: int, name: str
) -> None:
    """Raise Conflict unless the object has the version that the caller read, so that no change is lost.

    A version of 0 matches any. `name` describes the object in the error, as in "config web".
    """
    if expected not in (0, obj.meta.version):
        raise Conflict(
            f"update out of sequence: {name} is at version {obj.meta.version}, not {expected}",
            hint="The object was changed concurrently. Read it again, then retry the update.",
        )
