"""Tests of the ContainerCreate requests for tasks."""

from pathlib import Path
from typing import Any

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.text.timestamps import duration
from swarmnet.worker.orchestrator.docker import requests
from swarmnet.worker.orchestrator.task_spec import TaskSpec, task_spec

SYSCTLS = {"net.ipv4.ip_unprivileged_port_start": "0", "net.ipv4.ping_group_range": "0 2147483647"}


def host_config(hidden: Path, **service_options: Any) -> dict[str, Any]:
    config: dict[str, Any] = container(hidden, **service_options)["HostConfig"]
    return config


def container(hidden: Path, **service_options: Any) -> dict[str, Any]:
    return create_request(hidden, types.ServiceSpec(**service_options))


def create_request(hidden: Path, service: types.ServiceSpec) -> dict[str, Any]:
    spec = TaskSpec("t", "web.1", "web.1", "web", "web", (), (), 0, hidden, service)
    return requests.for_task(spec, {}, "holder", (), (hidden,))


def test_no_new_privileges_is_set_unless_service_adds_setuid(tmp_path: Path) -> None:
    assert host_config(tmp_path)["SecurityOpt"] == ["no-new-privileges"]
    assert host_config(tmp_path, cap_add=["SETUID"], no_new_privileges=True)["SecurityOpt"] == [
        "no-new-privileges"
    ]
    assert host_config(tmp_path, cap_add=["SETUID"])["SecurityOpt"] == []


@pytest.mark.parametrize(
    ("sent", "key", "default", "expected"),
    [
        ({"ReadOnly": True}, "ReadonlyRootfs", False, True),
        ({"CapabilityDrop": ["CAP_NET_RAW"]}, "CapDrop", [], ["CAP_NET_RAW"]),
        ({"CapabilityAdd": ["CAP_KILL"]}, "CapAdd", [], ["CAP_KILL"]),
        ({"Groups": ["audio"]}, "GroupAdd", [], ["audio"]),
        ({"Sysctls": {"kernel.shmmax": "1"}}, "Sysctls", SYSCTLS, SYSCTLS | {"kernel.shmmax": "1"}),
        (
            {"Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}]},
            "Ulimits",
            [],
            [{"Name": "nofile", "Soft": 1, "Hard": 2}],
        ),
    ],
)
def test_privilege_settings_from_a_docker_client_reach_the_engine(
    tmp_path: Path, sent: dict[str, Any], key: str, default: object, expected: object
) -> None:
    def setting(fields: dict[str, Any]) -> object:
        service = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "web", **fields}}}
        return create_request(tmp_path, service_request(service).spec)["HostConfig"][key]

    assert setting(sent) == expected
    assert setting({}) == default


def test_an_engine_counts_memory_and_swap_together(tmp_path: Path) -> None:
    limits = types.Resources(memory_bytes=100, swap_bytes=50, swappiness=0)
    config = host_config(tmp_path, limits=limits, oom_score_adj=5)
    assert (config["MemorySwap"], config["MemorySwappiness"], config["OomScoreAdj"]) == (150, 0, 5)
    limits.swap_bytes = -1
    assert host_config(tmp_path, limits=limits)["MemorySwap"] == -1
    assert "MemorySwap" not in host_config(tmp_path)
    driver = types.LogDriver(name="syslog", options={"tag": "x"})
    assert host_config(tmp_path, log_driver=driver)["LogConfig"] == {"Type": "syslog", "Config": {"tag": "x"}}


def test_service_can_override_only_health_check_times(tmp_path: Path) -> None:
    """The engine takes empty fields from the image."""
    health_check = container(tmp_path, health=types.HealthCheck(interval=duration(5)))["Healthcheck"]
    assert (health_check["Test"], health_check["Interval"], health_check["Timeout"]) == ([], 5 * 10**9, 0)
    assert container(tmp_path)["Healthcheck"] is None


def test_volume_and_bind_options_reach_the_engine(tmp_path: Path) -> None:
    wanted = types.Mount(
        source="data", target="/x", volume_driver="rexray", volume_labels={"a": "b"}, volume_nocopy=True
    )
    following = types.Mount(
        type=types.MOUNT_TYPE_BIND, source="/", target="/y", bind_propagation="rslave", read_only=True
    )
    made, bound = host_config(tmp_path, mounts=[wanted, following])["Mounts"][:2]
    assert made["VolumeOptions"] == {
        "NoCopy": True,
        "Labels": {"a": "b"},
        "DriverConfig": {"Name": "rexray"},
    }
    assert bound["BindOptions"] == {"Propagation": "rslave"}
    options = {"type": "none", "o": "bind", "device": str(tmp_path.parent)}
    with pytest.raises(FailedPrecondition, match="contains swarmnet's own directories"):
        host_config(tmp_path, mounts=[types.Mount(target="/x", volume_options=options)])


def test_shared_bind_containing_private_directories_is_refused(tmp_path: Path) -> None:
    mount = types.Mount(
        type=types.MOUNT_TYPE_BIND, source=str(tmp_path), target="/x", bind_propagation="rshared"
    )
    (tmp_path / "swarmnet").mkdir()
    with pytest.raises(FailedPrecondition, match="would hide them on the node"):
        host_config(tmp_path / "swarmnet", mounts=[mount])
    assert host_config(Path("/nowhere"), mounts=[mount])["Mounts"][0]["BindOptions"] == {
        "Propagation": "rshared"
    }


def test_private_directories_are_refused_as_source_and_covered_inside_binds(tmp_path: Path) -> None:
    hidden = tmp_path / "lib/swarmnet"
    (hidden / "manager").mkdir(parents=True)

    def bound(source: Path) -> list[dict[str, Any]]:
        mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(source), target="/all")
        mounts: list[dict[str, Any]] = host_config(hidden, mounts=[mount])["Mounts"]
        return mounts

    for source in (hidden, hidden / "manager"):
        with pytest.raises(FailedPrecondition, match="does not exist"):
            bound(source)
    (tmp_path / "link").symlink_to(tmp_path)
    for source in (tmp_path, tmp_path / "link"):
        assert [(each["Type"], each["Target"]) for each in bound(source)] == [
            ("bind", "/all"),
            ("tmpfs", "/all/lib/swarmnet"),
        ]


def test_container_has_dockers_labels_and_the_services_digest(tmp_path: Path) -> None:
    service = types.ServiceSpec(image="web:1", image_digest="sha256:00")
    spec = task_spec(
        types.Task(meta=types.Meta(id="t"), service_id="s", slot=1, spec=service), "web", tmp_path
    )
    request = requests.for_task(spec, {}, "holder", (), ())
    assert request["Image"] == "web:1@sha256:00"
    assert request["Labels"]["com.docker.swarm.task.name"] == "web.1.t"
    assert requests.for_holder(spec, {})["Labels"] == {}
