"""Objects named `shop` with a known value in their secret fields, to search responses for."""

from dataclasses import dataclass

from tests.support.waiting import poll
from tests.unit.core.store.test_secrecy import MARK

from swarmnet.core.store.secrecy import SECRET_KINDS, secrets_in

_LAST = "last-canary"


@dataclass
class Canaries:
    secrets: set[bytes]
    """MARK, the join tokens and the swarm's keys."""
    requests: dict[str, dict]
    """The fields of the requests that need more than the name `shop`."""

    def is_last(self, response):
        """Report whether a stream has reached the last of the objects."""
        return _LAST.encode() in response


async def plant_canaries(wired):
    spec = {
        "name": "shop",
        "image": "host",
        "replicas": 1,
        "command": [MARK],
        "entrypoint": [MARK],
        "env": [f"PASSWORD={MARK}"],
        "health": {"test": ["CMD", MARK]},
    }
    first = wired.store.state.index
    client = await wired.client()
    await wired.as_root("Control.CreateNetwork", name="shop", options={"encrypted": ""})
    await wired.as_root("Control.CreateConfig", name="shop", data=MARK.encode())
    await wired.as_root("Control.CreateSecret", name="shop", data=MARK.encode())
    await wired.as_root("Control.CreateService", spec=spec)
    await wired.as_root("Control.UpdateService", ref="shop", spec=spec | {"labels": {"new": "label"}})

    async def tasks():
        return (await wired.as_root("Control.ListTasks")).tasks

    task, tokens = (await poll(tasks))[0], await wired.leader.tokens()
    await wired.leader.create_network(_LAST)
    keys = {key for kind in SECRET_KINDS for each in wired.store.state.all(kind) for key in secrets_in(each)}
    requests = {
        "GetTask": {"ref": task.meta.id},
        "GetNode": {"ref": wired.leader.daemon.info().node_id},
        "ConfirmPolicy": {"services": ["shop"]},
        "ConfirmApplied": {"services": ["shop"]},
        "GetClient": {"ref": client.node_id},
        "CheckClient": {"certificate_pem": client.certificate_pem},
        "Watch": {"after": first},
        "Events": {"since": {"seconds": 1}},
    }
    return Canaries(keys | {each.encode() for each in (MARK, tokens.worker, tokens.manager)}, requests)
