"""Workers learn which images the services and their rollbacks need."""

from tests.support.assignments import message_of
from tests.unit import local_raft as local
from tests.unit.control_api import make_swarm

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.assignment_deltas import Merger
from swarmnet.core.store.state import Event
from swarmnet.manager.dispatcher.assignment import Assignments


def service(name: str, digest: str, previous: str = "host") -> types.Service:
    spec = types.ServiceSpec(name=name, image="app:latest", image_digest=digest)
    return types.Service(meta=types.Meta(id=name), spec=spec, previous_spec=types.ServiceSpec(image=previous))


async def test_an_image_is_kept_until_no_spec_has_it() -> None:
    assignments, merger, sent = Assignments(make_swarm().state, []), Merger(), None
    first, second, updated = service("a", "1"), service("b", "1"), service("a", "2", "loaded")
    for old, new, tells_all, kept in [
        (None, first, True, ["app@1"]),
        (None, second, False, ["app@1"]),
        (first, updated, True, ["app@1", "app@2", "loaded"]),
        (second, None, True, ["app@2", "loaded"]),
        (updated, None, True, []),
    ]:
        assert (assignments.note([Event(kind=types.Service, old=old, new=new)]) is None) == tells_all
        known, sent = sent, assignments.of(local.node("w1", 1))
        merger.complete(received := message_of(sent, known).assignment)
        assert (received.has_kept_images, list(received.kept_images)) == (True, kept)
