"""The nodes that a key rotation continued without. The CLI reads this without loading the state machine."""

from collections.abc import Iterable

from swarmnet.api.v1 import types_pb2 as types


def skipped(epochs: Iterable[types.Epoch]) -> dict[str, str]:
    """Return the nodes that the rotations to these epochs continued without, each with the latest reason."""
    return {node: each.reason for epoch in epochs for each in epoch.skipped for node in each.nodes}
