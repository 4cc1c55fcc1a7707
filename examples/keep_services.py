"""Keep a swarm's services equal to a file: keep_services.py CREDENTIALS FILE MANAGER...

FILE is a JSON list of ServiceSpec messages. Only services that this program has created are changed.
"""

import asyncio
import json
import logging
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from google.protobuf.json_format import Error as InvalidSpec
from google.protobuf.json_format import ParseDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.client import Client, Identity
from swarmnet.core.errors import SwarmnetError

OWNER = "example.keep-services"
log = logging.getLogger("keep_services")


def read_specs(file: Path) -> dict[str, types.ServiceSpec]:
    listed = json.loads(file.read_bytes())
    specs = [ParseDict(each, types.ServiceSpec()) for each in listed]
    if not isinstance(listed, list) or not all(each.name for each in specs):
        raise ValueError("it must be a list of specs, each with a name")
    for spec in specs:
        spec.labels[OWNER] = ""
    return {spec.name: spec for spec in specs}


async def reconcile(
    swarm: Client, wanted: dict[str, types.ServiceSpec], seen: Iterable[types.Service]
) -> None:
    own = {each.spec.name: each for each in seen if OWNER in each.spec.labels}
    for name in sorted(own.keys() | wanted.keys()):
        service, spec = own.get(name), wanted.get(name)
        # With the ID and the version, a call fails if the view was out of date. The next pass corrects that.
        try:
            if service is None:
                await swarm.CreateService(control.CreateServiceRequest(spec=spec))
            elif spec is None:
                await swarm.RemoveService(
                    control.GetRequest(ref=service.meta.id, version=service.meta.version)
                )
            elif service.sent_spec != spec or service.spec.replicas != spec.replicas:
                await swarm.UpdateService(
                    control.UpdateServiceRequest(ref=service.meta.id, version=service.meta.version, spec=spec)
                )
        except SwarmnetError as error:
            log.warning("cannot change %s: %s", name, error.message)


async def follow(swarm: Client, views: asyncio.Queue[list[types.Service]]) -> None:
    while True:
        try:
            async for now in swarm.follow(control.OBJECT_KIND_SERVICE):
                while not views.empty():
                    views.get_nowait()
                views.put_nowait(list(now.services.values()))
        except SwarmnetError as error:
            log.warning("cannot watch: %s", error.message)
            await asyncio.sleep(1)


async def main(credentials: Path, file: Path, managers: list[str]) -> None:
    views: asyncio.Queue[list[types.Service]] = asyncio.Queue()
    async with Client(managers, Identity.in_folder(credentials)) as swarm, asyncio.TaskGroup() as group:
        group.create_task(follow(swarm, views))
        seen = await views.get()
        while True:
            try:
                await reconcile(swarm, read_specs(file), seen)
                seen = await asyncio.wait_for(views.get(), timeout=1)
            except TimeoutError:
                pass  # read the file again
            except (OSError, ValueError, TypeError, InvalidSpec) as error:
                log.warning("cannot read %s: %s", file, error)
                await asyncio.sleep(1)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:]))
