"""Validation of mounts: the managers reject unsupported and unsafe options."""

import pytest
from tests.unit.control_api import FakeManagers, create_service, make_api, make_swarm

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument

NFS = {"type": "nfs", "device": ":/data", "o": "addr=192.0.2.1,soft"}
BIND, TMPFS = types.MOUNT_TYPE_BIND, types.MOUNT_TYPE_TMPFS


@pytest.mark.parametrize(
    "fields",
    [
        {"volume_options": NFS, "volume_driver": "local", "volume_nocopy": True},
        {"volume_options": {"type": "none", "o": "bind", "device": "/srv"}},
        {"type": BIND, "source": "/", "bind_propagation": "rslave"},
    ],
)
async def test_valid_mount_is_accepted(fields: dict[str, object]) -> None:
    mount = types.Mount(target="/x", **fields)  # type: ignore[arg-type]
    await create_service(mounts=[mount])(make_api(make_swarm(), FakeManagers()))


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"volume_options": {"type": "ext4", "device": "/dev/sda1"}}, "cannot be of type 'ext4'"),
        ({"volume_options": {"type": "nfs"}}, "options but no device"),
        ({"volume_options": {**NFS, "colour": "red"}}, "has no option 'colour'"),
        ({"volume_options": {"o": "bind", "device": "/a/../b"}}, "invalid bind device"),
        ({"volume_options": {"type": "tmpfs", "o": "ro,bind", "device": "/a"}}, "'tmpfs' cannot have o=bind"),
        ({"volume_options": {**NFS, "o": "rbind"}}, "'nfs' cannot have o=rbind"),
        ({"volume_driver": "rexray"}, "no volume driver 'rexray' for process tasks"),
        ({"type": BIND, "source": "/a", "volume_nocopy": True}, "volume options require a volume mount"),
        ({"type": BIND, "source": "/a", "volume_subpath": "a"}, "volume options require a volume mount"),
        ({"volume_subpath": "a"}, "has a subpath but no name"),
        *(({"source": "v", "volume_subpath": e}, "invalid subpath") for e in ("/a", "..", "a/../../v")),
        ({"type": TMPFS, "bind_propagation": "rslave"}, "requires a bind mount"),
        ({"type": BIND, "source": "/a", "bind_propagation": "sideways"}, "invalid propagation 'sideways'"),
    ],
)
async def test_invalid_mount_is_rejected(fields: dict[str, object], why: str) -> None:
    mount = types.Mount(target="/x", **fields)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match=why):
        await create_service(mounts=[mount])(make_api(make_swarm(), FakeManagers()))
