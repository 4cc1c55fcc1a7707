"""Managers of two releases during an upgrade: how the older one handles what the newer one writes."""

from pathlib import Path

import pytest
from tests.unit.raft_cluster import Lines, cluster

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import LaterRelease
from swarmnet.core.schema import new_state

UNKNOWN = b"\x9a\x3e\x03new"
"""An encoded field with number 995 and three bytes of data."""


def network(raw: bytes = b"") -> types.Network:
    return types.Network.FromString(types.Network(meta=types.Meta(id="n")).SerializeToString() + raw)


def test_unknown_fields_are_preserved() -> None:
    state, later = new_state(), new_state()
    state.apply(1, store.Command(changes=[store.Change(network=network(UNKNOWN))]).SerializeToString())
    later.restore(state.freeze()())
    assert [each.SerializeToString().endswith(UNKNOWN) for each in later.all(types.Network)] == [True]


@pytest.mark.parametrize(
    "command",
    [
        store.Command(changes=[store.Change(network=network()), store.Change.FromString(UNKNOWN)]),
        store.Command(
            preconditions=[store.Precondition(kind="novelty")], changes=[store.Change(network=network())]
        ),
    ],
)
def test_command_with_an_unknown_kind_is_not_applied(command: store.Command) -> None:
    state = new_state()
    with pytest.raises(LaterRelease, match="later release") as refused:
        state.apply(1, command.SerializeToString())
    assert "Upgrade this manager" in refused.value.hint
    assert list(state.all(types.Network)) == []


async def test_raft_stops_at_a_command_from_a_later_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Continuing would silently make this manager's state differ from the others'."""

    def apply(_: Lines, index: int, command: bytes) -> object:
        raise LaterRelease

    async with cluster(tmp_path, 1) as managers:
        node = managers.managers[0].node
        monkeypatch.setattr(Lines, "apply", apply)
        with pytest.raises(Exception, match="later release"):
            await node.propose(b"novelty")
        with pytest.raises(LaterRelease):
            await node.failed
