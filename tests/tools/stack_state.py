"""A swarm to deploy stacks to, and snapshots of it that do not depend on IDs or creation order."""

import asyncio
import json
from functools import partial
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import METHODS, FakeSwarm
from tests.unit.local_raft import edit, set_version

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.store import Store

OBJECTS: Final = (types.Service, types.Network, types.Secret, types.Config)
_MANAGER_FIELDS: Final = ("meta", "index", "vni", "port", "updateStatus", "previousSpec", "runAt")
"""The fields that the managers set."""
_ALLOCATED_PREFIX: Final = "10.0."
"""The prefix of allocated subnets. They depend on creation order, which is random with the docker CLI."""


def stack_swarm() -> Store:
    """Return a swarm with the external objects that some files need, and a node with a Docker engine."""
    swarm = make_swarm()
    set_version(swarm.state, CURRENT)
    edit(swarm.state, types.Node, "node-w1", lambda node: node.capabilities.executors.append("docker"))
    api = make_api(swarm, FakeManagers({HERE: True, "node-m2": False}))

    async def fill() -> None:
        await api.CreateSecret(control.CreateSecretRequest(name="theirs", data=b"x"), NO_CONTEXT)
        await api.CreateConfig(control.CreateConfigRequest(name="their-site", data=b"x"), NO_CONTEXT)

    asyncio.run(fill())
    return swarm


def snapshot(swarm: Store) -> dict[str, Any]:
    """Return all objects except those of the routing mesh, with IDs replaced by names."""
    every = [each for kind in OBJECTS for each in swarm.state.all(kind)]
    names = {each.meta.id: _name(each) for each in every}
    documents: dict[str, Any] = {}
    for message in (each for each in every if names[each.meta.id] != "ingress"):
        document = {key: value for key, value in MessageToDict(message).items() if key not in _MANAGER_FIELDS}
        if isinstance(message, types.Service):
            document["spec"].pop("asGiven", None)
            document.pop("stackFile", None)  # the gateway infers it, from requests in random order
            document["given"] = _without_zero_values(json.loads(message.spec.as_given or b"{}"))
        if isinstance(message, types.Network) and message.subnets[0].cidr.startswith(_ALLOCATED_PREFIX):
            del document["subnets"]
        text = json.dumps(document, sort_keys=True)
        for id_, name in names.items():
            text = text.replace(id_, name)
        documents[f"{message.DESCRIPTOR.name} {_name(message)}"] = json.loads(text)
    return documents


def snapshot_lines(swarm: Store) -> list[str]:
    """Return the snapshot as lines, which give a readable diff."""
    return json.dumps(snapshot(swarm), indent=1, sort_keys=True).splitlines()


def _name(each: Any) -> str:
    return str(each.spec.name if isinstance(each, types.Service) else each.name)


def _without_zero_values(value: Any) -> Any:
    """Remove the zero values that the Go client sends for unset fields."""
    if isinstance(value, dict):
        fields = {name: _without_zero_values(each) for name, each in value.items()}
        return {name: each for name, each in fields.items() if each not in (None, "", False, [], {}, 0)}
    return [_without_zero_values(each) for each in value] if isinstance(value, list) else value


def connect(fake: FakeSwarm, swarm: Store) -> None:
    """Make a fake manager answer with the real API of a swarm."""
    api = make_api(swarm, FakeManagers({HERE: True, "node-m2": False}))

    def answer(name: str, request: Message) -> Message:
        set_caller(Caller("", CallerRole.CLIENT))
        response = asyncio.run(getattr(api, name)(request, NO_CONTEXT))
        if isinstance(response, Message):
            return response
        return getattr(control, f"{name}Response").FromString(response)  # a large list is encoded already

    fake.answers |= {each.name: [partial(answer, each.name)] for each in METHODS.values()}
