"""Tests of docker's alternative spellings of service options, and of updates to existing entries."""

import os
import shlex
from types import SimpleNamespace

import pytest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.command import create, update
from swarmnet.cli.commands.service.document import service_summary
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.attached import RUN_SPEC_FIELDS


class Manager:
    """A fake manager that stores one spec. A network's ID is `id-` followed by its name."""

    def __init__(self, spec: types.ServiceSpec) -> None:
        self.spec = spec

    def GetNetwork(self, request: control.GetRequest) -> types.Network:
        return types.Network(meta=types.Meta(id=f"id-{request.ref.removeprefix('id-')}"))

    def GetService(self, _: object) -> control.ServiceView:
        return control.ServiceView(service=types.Service(spec=self.spec))

    def CreateService(self, request: control.CreateServiceRequest) -> control.CreateServiceResponse:
        self.spec = request.spec
        return control.CreateServiceResponse()

    def UpdateService(self, request: control.UpdateServiceRequest) -> control.UpdateServiceResponse:
        self.spec = request.spec
        return control.UpdateServiceResponse()


def created(line: str) -> types.ServiceSpec:
    manager = Manager(types.ServiceSpec())
    argv = ["-d", "--name", "web", *shlex.split(line), "img"]
    create.main(argv, obj=SimpleNamespace(manager=manager), standalone_mode=False)
    return manager.spec


def updated(line: str, **was: object) -> types.ServiceSpec:
    manager = Manager(types.ServiceSpec(name="web", **was))  # type: ignore[arg-type]
    update.main(
        ["-d", *shlex.split(line), "web"],
        obj=SimpleNamespace(manager=manager, is_read_only=False),
        standalone_mode=False,
    )
    return manager.spec


@pytest.mark.parametrize(
    ("line", "same"),
    [
        ("-u=root -w=/x -e=A=1 -l=a=b", "--user root --workdir /x --env A=1 --label a=b"),
        ("-uroot -w/x -eA=1", "--user=root --workdir=/x --env=A=1"),
        ("-tdu=root", "--tty --detach --user root"),
        ("-dt=true -qt=1 -u x", "--tty --user x"),
        ("-td=false -u x", "--tty --user x"),
        ("-u x --stop-grace-period 0", "-u x --stop-grace-period 0s"),
        ("--limit-cpu 1/2 --limit-memory .5g", "--limit-cpu 0.5 --limit-memory 512M"),
        ("--secret '\"source=a\",target=b'", "--secret source=a,target=b"),
        ("-p '\"published=80\",target=80'", "-p 80:80"),
        ("--network '\"name=a\",alias=b'", "--network name=a,alias=b"),
        ("--endpoint-mode VIP", "--endpoint-mode vip"),
        ("-p 8080:80/TCP", "-p 8080:80"),
        ("-p :8080:80", "-p 8080:80"),
        ("-p PUBLISHED=8080,target=80,mode=HOST", "-p published=8080,target=80,mode=host"),
        (
            "--mount type=BIND,src=/a,dst=/b,bind-propagation=RSLAVE",
            "--mount type=bind,src=/a,dst=/b,bind-propagation=rslave",
        ),
        ("--mount type=bind,src=./a,dst=/b", f"--mount type=bind,src={os.getcwd()}/a,dst=/b"),
        ("--host db=192.0.2.7 --host 'six:[::1]'", "--host db:192.0.2.7 --host six:::1"),
        ("--network 'name=a, alias=b'", "--network name=a,alias=b"),
        ("--cap-add cap_net_raw --cap-drop kill", "--cap-add NET_RAW --cap-drop KILL"),
    ],
)
def test_equivalent_spellings_give_the_same_spec(line: str, same: str) -> None:
    assert created(line) == created(same) != created("")


@pytest.mark.parametrize("key", ["consistency=cached", "bind-nonrecursive", "image-subpath=x"])
def test_unsupported_mount_field_is_rejected_with_a_workaround(key: str) -> None:
    with pytest.raises(InvalidArgument, match=f"{key.partition('=')[0]} is not supported") as refused:
        created(f"--mount type=bind,src=/a,dst=/b,{key}")
    assert refused.value.hint


def aliases(spec: types.ServiceSpec) -> dict[str, list[str]]:
    """Return the aliases by network. The last entry for a network wins."""
    return {each.network: list(each.names) for each in spec.aliases}


def test_an_update_changes_aliases() -> None:
    was = {"networks": ["id-a", "id-b"], "aliases": [types.NetworkAliases(network="id-a", names=["old"])]}
    other = updated("--network-add name=a,alias=new,alias=newer", **was)
    assert (list(other.networks), aliases(other)) == (["id-a", "id-b"], {"id-a": ["new", "newer"]})
    again = updated("--network-rm a --network-add a", **was)
    assert (list(again.networks), aliases(again)) == (["id-b", "id-a"], {})


def test_adding_existing_entries_changes_nothing() -> None:
    """A changed order would restart the tasks."""
    was = {"env": ["A=1", "B=2"], "networks": ["id-a", "id-b"], "groups": ["adm", "audio"]}
    line = "--env-add A=1 --network-add a --group-add adm"
    assert updated(line, **was) == types.ServiceSpec(name="web", **was)  # type: ignore[arg-type]
    assert list(updated("--env-add A=3 --env-add C=4", **was).env) == ["A=3", "B=2", "C=4"]


def test_secret_can_be_mounted_at_two_targets() -> None:
    was = [types.FileReference(id="1", name="key", target="/run/secrets/key")]
    both = updated("--secret-add source=key,target=other", secrets=was).secrets
    assert [each.target for each in both] == ["/run/secrets/key", "other"]
    changed = updated("--secret-add source=key,mode=0400", secrets=was).secrets
    assert [each.mode for each in changed] == [0o400]


@pytest.mark.parametrize(
    ("line", "field", "was"),
    [
        ("--constraint-rm node.role==manager", "constraints", ["node.role == manager"]),
        ("--mount-rm /data/", "mounts", [types.Mount(source="data", target="/data")]),
    ],
)
def test_removal_matches_equivalent_spellings(line: str, field: str, was: list[object]) -> None:
    assert list(getattr(updated(line, **{field: was}), field)) == []


@pytest.mark.parametrize("name", ["db", "db:192.0.2.7", "db=192.0.2.7"])
def test_host_entry_is_removed_by_name_or_full_value(name: str) -> None:
    was = types.DnsConfig(hosts=["db:192.0.2.7", "db2:192.0.2.8"])
    assert list(updated(f"--host-rm {name}", dns=was).dns.hosts) == ["db2:192.0.2.8"]


def test_capabilities_are_the_same_in_any_spelling() -> None:
    spec = updated("--cap-add cap_kill --cap-drop net_raw", cap_add=["NET_RAW"], cap_drop=["KILL"])
    assert (list(spec.cap_add), list(spec.cap_drop)) == (["KILL"], ["NET_RAW"])


@pytest.mark.parametrize(
    ("dropped", "added"), [(["CHOWN"], []), (["ALL", "CHOWN"], ["CHOWN"]), ([], ["CHOWN"])]
)
def test_restoring_a_file_capability_does_not_give_it_to_every_user(
    dropped: list[str], added: list[str]
) -> None:
    spec = updated("--cap-add chown", cap_drop=dropped)
    assert (list(spec.cap_add), list(spec.cap_drop)) == (added, dropped[:-1])


def test_cap_add_all_cancels_cap_drop_all() -> None:
    """As in docker, this is the only way to restore the default capabilities."""
    assert updated("--cap-add ALL", cap_drop=["ALL"]) == types.ServiceSpec(name="web")


def test_health_option_reenables_a_disabled_check() -> None:
    """As in docker, omitted settings come from the image."""
    off = types.HealthCheck(test=["NONE"])
    assert updated("--health-retries 2", health=off).health == types.HealthCheck(retries=2)
    assert updated("--user root", health=off).health == off
    own = types.HealthCheck(test=["CMD-SHELL", "true"], retries=2)
    assert updated("--health-cmd ''", health=own).health == types.HealthCheck(retries=2)


def test_init_false_differs_from_unset() -> None:
    assert updated("--no-init").no_init
    assert not updated("--user root").no_init
    assert not updated("--init", no_init=True).no_init


@pytest.mark.parametrize("switch", ["--init", "--no-init", "--read-only", "--no-healthcheck"])
def test_managers_accept_the_switches_of_run(switch: str) -> None:
    plain = created("").ListFields()
    (changed,) = (each[0].name for each in created(switch).ListFields() if each not in plain)
    assert changed in RUN_SPEC_FIELDS


@pytest.mark.parametrize(("switch", "shown"), [("", None), ("--init", "true"), ("--no-init", "false")])
def test_summary_shows_init_and_hosts(switch: str, shown: str | None) -> None:
    service = types.Service(spec=created(f"{switch} --host h:host-gateway"))
    lines = dict(service_summary(control.ServiceView(service=service), {}))
    assert (lines.get("Init"), lines["Hosts"]) == (shown, ["h:host-gateway"])
