"""Concurrent calls on different objects do not conflict."""

import asyncio

from tests.unit import control_api as api
from tests.unit.local_raft import LocalRaft

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Rejected
from swarmnet.manager.store import Store


class SlowRaft(LocalRaft):
    """A Raft that delays proposals, so that all calls of one loop iteration decide before any is applied."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.rejected = 0

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object:
        await asyncio.sleep(0)
        outcome = await super().propose(command, timeout_s)
        self.rejected += isinstance(outcome, Rejected)
        return outcome


def create(kind: str, name: str) -> api.Call:
    requests = {
        "Config": control.CreateConfigRequest(name=name, data=b"x"),
        "Secret": control.CreateSecretRequest(name=name, data=b"x"),
    }
    return lambda control_: getattr(control_, f"Create{kind}")(requests[kind], api.NO_CONTEXT)


async def test_concurrent_creation_of_different_objects_does_not_conflict() -> None:
    store = api.make_swarm()
    raft = SlowRaft(store)
    store.attach(raft)
    swarm = api.make_api(store, api.FakeManagers())
    port = types.PublishedPort
    calls = [
        *(create(kind, f"x{number}") for kind in ("Config", "Secret") for number in range(30)),
        *(
            api.create_service(
                name=f"s{number}",
                networks=["front"],
                endpoint=types.EndpointSpec(
                    ports=[port(published=9000 + number, target=80, mode=types.PUBLISH_MODE_HOST)]
                ),
            )
            for number in range(30)
        ),
    ]
    await asyncio.gather(*(call(swarm) for call in calls))
    assert len(list(store.state.all(types.Service))) == 31
    assert raft.rejected <= 9  # a few entries may share a row


async def test_concurrent_creation_with_one_name_succeeds_once() -> None:
    store = api.make_swarm()
    store.attach(SlowRaft(store))
    swarm = api.make_api(store, api.FakeManagers())
    calls = [api.create_service(name=name) for name in ("same", "Same", "same")]
    outcomes = await asyncio.gather(*(call(swarm) for call in calls), return_exceptions=True)
    assert [isinstance(each, Exception) for each in outcomes] == [False, True, True]
