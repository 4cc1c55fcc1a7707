"""What a deploy tells the managers about its stack file."""

from typing import Any

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.stack_files import stack_file, volume_groups
from swarmnet.core.limits import MAX_OMITTED_SERVICES


def service(name: str, *mounts: str, **fields: Any) -> types.ServiceSpec:
    """Return a single replica with mounts in the form SOURCE[:ro]."""
    spec = types.ServiceSpec(**{"name": name, "replicas": 1} | fields)
    for each in mounts:
        kind = types.MOUNT_TYPE_BIND if each.startswith("/") else types.MOUNT_TYPE_VOLUME
        spec.mounts.add(type=kind, source=each.removesuffix(":ro"), read_only=each.endswith(":ro"))
    return spec


@pytest.mark.parametrize(
    ("specs", "groups"),
    [
        ([service("a", "x"), service("b", "y")], set()),
        ([service("a", "x"), service("b", "x:ro", replicas=0), service("c", "y")], {"ab"}),
        ([service("a", "x"), service("b", "y"), service("c", "x:ro", "y:ro"), service("d", "x")], {"abcd"}),
        ([service("a", "x"), service("b", "y"), service("c", "x"), service("d", "y")], {"ac", "bd"}),
        ([service("a", "x"), service("b", "x", "y", replicas=2), service("c", "y")], set()),
        ([service("a", "x"), service("b", "x", mode=types.SERVICE_MODE_GLOBAL)], set()),
        ([service("a", "/srv"), service("b", "/srv")], set()),
        ([service("a", "{{.Service.Name}}"), service("b", "{{.Service.Name}}")], set()),
    ],
)
def test_single_replicas_are_grouped_by_common_volumes(
    specs: list[types.ServiceSpec], groups: set[str]
) -> None:
    found = {name: "".join(sorted(e.name for e in group)) for name, group in volume_groups(specs).items()}
    assert found == {name: group for group in groups for name in group}


@pytest.mark.parametrize(
    ("mount", "is_sent"), [("x", True), ("x:ro", True), ("/srv", True), ("/srv:ro", False), ("", False)]
)
def test_only_a_service_with_data_gets_a_stack_file(mount: str, is_sent: bool) -> None:
    assert (stack_file(service("a", mount), omitted={}, listed={}) is not None) == is_sent


def test_services_with_a_common_mount_are_kept_when_there_are_too_many() -> None:
    others = {f"id{n}": {f"v{n}"} for n in range(MAX_OMITTED_SERVICES)} | {"old": {"x"}, "bare": set()}
    file = stack_file(service("a", "x"), omitted=others, listed=others)
    assert file is not None
    for ids in (file.omitted, file.listed):
        assert (len(ids), "old" in ids, "bare" in ids) == (MAX_OMITTED_SERVICES, True, False)
