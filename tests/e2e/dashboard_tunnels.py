"""Check the tunnels that the dashboard shows for an encrypted network during a key rotation."""

import asyncio

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1.control_pb2 import ListKeysRequest, RotateKeysRequest
from swarmnet.cli.commands.network.key import current_epoch
from swarmnet.cli.dashboard.reader import Reader
from swarmnet.cli.dashboard.view import View
from swarmnet.client.client import Client


async def check_tunnels_during_rotation(manager: str, network: str, nodes: int) -> None:
    """Rotate the network's key, and check that the dashboard shows `nodes` nodes at each epoch in turn."""
    views: asyncio.Queue[View] = asyncio.Queue()

    async def until(epoch: int) -> None:
        shown: list[object] = []
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while shown[-1:] != [[(nodes, epoch, "ok")]]:
                    meshes = [
                        each for each in (await views.get())["meshes"] if each["network"] == key.scope.meta.id
                    ]
                    shown.append([(len(each["nodes"]), each["epoch"], each["state"]) for each in meshes])
        except TimeoutError:
            pytest.fail(f"epoch {epoch} is not shown within {TIMEOUT_S:.0f} s: {shown}")

    async with Client([manager]) as client:
        (key,) = (each for each in (await client.ListKeys(ListKeysRequest())).keys if each.name == network)
        reader = Reader(client, views.put_nowait)
        reader.watched(True)
        reading = asyncio.create_task(reader.run())
        before = current_epoch(key.scope)
        await until(before)
        await client.RotateKeys(RotateKeysRequest(ref=network))
        await until(before + 1)
        reading.cancel()
        await asyncio.wait([reading])
