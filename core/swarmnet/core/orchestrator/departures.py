"""The wording of a worker's announced departure."""

from typing import Final

from swarmnet.api.v1 import types_pb2 as types

_WORDS: Final = {types.DEPARTURE_RESTART: "restarting", types.DEPARTURE_SHUTDOWN: "shutting down"}


def departure_word(node: types.Node) -> str:
    """Return what a worker that is not down yet has announced, or an empty string."""
    return "" if node.state == types.NODE_STATE_DOWN else _WORDS.get(node.capabilities.departure, "")
