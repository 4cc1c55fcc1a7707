"""Creating a service warns of the options that its tasks' sandbox defeats."""

import pytest
from tests.unit.control_api import create_service
from tests.unit.manager.control.test_image_digests import Swarm

from swarmnet.api.v1 import types_pb2 as types


@pytest.mark.parametrize(
    ("source", "is_warned_of"),
    [
        *(("/dev", True), ("/dev/fuse", True), ("//dev/dri/", True), ("/dev/kmsg", True)),
        *(("/dev/urandom", False), ("/dev/shm/app", False), ("/dev/log", False), ("/devices", False)),
    ],
)
async def test_bind_mount_of_a_device_that_cannot_be_opened(source: str, is_warned_of: bool) -> None:
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=source, target="/run/device")]
    created = await create_service(mounts=mounts)(Swarm().api)
    assert ["cannot open a device" in each for each in created.warnings] == [True] * is_warned_of
