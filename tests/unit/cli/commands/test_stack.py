"""Tests of `swarmnet stack` against a real manager API, and of its compatibility with docker's client."""

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.tools.stack_state import connect
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import Host, Result, make_host
from tests.unit.local_raft import set_version

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.convergence import Convergence
from swarmnet.cli.commands.stack.files import load_stack
from swarmnet.cli.commands.stack.progress import wait_for_stack
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.network.rules.policy import attached_rules
from swarmnet.manager.store import Store

FILE = """
services:
  web:
    image: host
    command: sleep ${TIME:-10}
    networks: [back]
    secrets: [key]
    configs: [site]
  db: {image: host}
networks: {back: {driver_opts: {encrypted: "false"}}}
secrets: {key: {file: key}}
configs: {site: {file: key}}
"""


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def host(
    swarm: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    (tmp_path / "stack.yml").write_text(FILE)
    (tmp_path / "key").write_text("s3cret")
    for host in make_host(tmp_path, capsys, monkeypatch):
        connect(host.manager(), swarm)
        yield host


def deploy(host: Host, *more: str) -> Result:
    return host.swarmnet("stack", "deploy", "-c", str(host.run_dir / "stack.yml"), *more, "shop")


def test_stack_is_deployed_updated_pruned_and_removed(host: Host, swarm: Store) -> None:
    first, again = deploy(host), deploy(host)
    (web,) = swarm.state.named(types.Service, "shop_web")
    assert (first.status, first.err) == (0, "")
    assert first.out.splitlines() == [
        "Creating network shop_back",
        "Creating network shop_default",
        "Creating secret shop_key",
        "Creating config shop_site",
        "Creating service shop_web",
        "Creating service shop_db",
    ]
    assert [line.split(" (")[0] for line in again.out.splitlines()] == [
        "Updating service shop_web",
        "Updating service shop_db",
    ]
    assert (list(web.spec.command), web.spec_version) == (["sleep", "10"], 1)
    assert host.swarmnet("stack", "ls").out.split() == ["NAME", "SERVICES", "shop", "2"]
    assert host.swarmnet("stack", "services", "shop", "--format", "{{.Name}}").out == "shop_db\nshop_web\n"

    (host.run_dir / "stack.yml").write_text(FILE.replace("  db: {image: host}\n", "").replace("-10", "-20"))
    pruned = deploy(host, "--prune")
    (web,) = swarm.state.named(types.Service, "shop_web")
    assert pruned.out.splitlines()[0] == "Removing service shop_db"
    assert list(web.spec.command) == ["sleep", "20"]

    removed = host.swarmnet("stack", "rm", "shop", "nothere")
    assert removed.err.startswith("Error: Nothing found in stack: nothere\n")
    assert [each.name for each in swarm.state.all(types.Network)] == ["front", "plain"]
    assert list(swarm.state.all(types.Secret)) == []


def test_changed_secret_data_is_refused_before_services_are_updated(host: Host, swarm: Store) -> None:
    deploy(host)
    (host.run_dir / "key").write_text("another")
    (host.run_dir / "stack.yml").write_text(FILE.replace("-10", "-20"))
    refused = deploy(host)
    (web,) = swarm.state.named(types.Service, "shop_web")
    assert (refused.status, "only updates to Labels are allowed" in refused.err) == (1, True)
    assert "another" not in refused.err.splitlines()[0]
    assert list(web.spec.command) == ["sleep", "10"]


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (
            ("image: host\n", "image: host\n    credential_spec: {file: x}\n"),
            "TaskTemplate.ContainerSpec.Privileges.CredentialSpec",
        ),
        (
            (
                "image: host\n",
                "image: host\n    volumes: [{type: bind, source: /a, target: /b, bind: {propagation: x}}]\n",
            ),
            "invalid propagation 'x'",
        ),
        (
            ("networks: {back", "networks: {default: {driver_opts: {colour: red}}, back"),
            "unknown option colour",
        ),
        (("file: key", "file: nothere"), "nothere: No such file or directory"),
        (("key: {file: key}", "key: {external: true}"), 'secret "key" is declared as external'),
        (("services:", "services:\n  web: {}"), "duplicate key web"),
        (("services:", "services: ["), "is not valid YAML"),
    ],
)
def test_invalid_stack_file_changes_nothing(
    host: Host, swarm: Store, change: tuple[str, str], says: str
) -> None:
    before = swarm.state.index
    (host.run_dir / "stack.yml").write_text(FILE.replace(*change))
    refused = deploy(host)
    assert (refused.status, says in refused.err, refused.out) == (1, True, "")
    assert swarm.state.index == before


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        (
            "    configs:",
            "    deploy: {placement: {constraints: [a]}}\n    configs:",
            "update service shop_web",
        ),
        ("    configs:", "    deploy: {mode: global}\n    configs:", "mode change"),
        (
            "services:",
            "services:\n  a: &a {image: host, ports: ['80:80']}\n  b: *a",
            "in use by service 'shop_a'",
        ),
        ("secrets: {key: {file: key", "secrets: {key: {file: stack.yml", "only updates to Labels"),
        ("{back: {", "{back: {internal: true, ", "`internal`"),
        ("{back: {", "{back: {external: true, name: host, ", "local to each host"),
    ],
)
def test_invalid_update_prunes_nothing(host: Host, swarm: Store, old: str, new: str, says: str) -> None:
    deploy(host)
    before = swarm.state.index
    (host.run_dir / "stack.yml").write_text(FILE.replace("  db:", "  other:").replace(old, new))
    refused = deploy(host, "--prune")
    assert (refused.status, refused.out, swarm.state.index) == (1, "", before)
    assert says in refused.err


def test_pruned_service_frees_its_port(host: Host) -> None:
    for name in ("a", "b"):
        (host.run_dir / "stack.yml").write_text(f"services: {{{name}: {{image: host, ports: ['80:80']}}}}")
        assert deploy(host, "--prune").status == 0


def test_remaining_differences_cause_warnings(host: Host) -> None:
    deploy(host)
    (host.run_dir / "stack.yml").write_text(
        FILE.replace("  db:", "  other:").replace("{back: {", "{back: {attachable: true, ")
    )
    kept, network = deploy(host).err.splitlines()
    assert ("shop_db is not in the file" in kept, "`attachable`" in network) == (True, True)


def test_configs_may_exceed_one_message(host: Host, swarm: Store) -> None:
    (host.run_dir / "key").write_bytes(b"x" * 450_000)
    configs = "".join(f"c{number}: {{file: key}}, " for number in range(10))
    (host.run_dir / "stack.yml").write_text(FILE.replace("{site:", f"{{{configs}site:"))
    assert (deploy(host).err, deploy(host).err) == ("", "")
    assert {len(each.data) for each in swarm.state.all(types.Config)} == {450_000}


def test_stack_too_large_to_check_deploys_with_a_warning(host: Host, swarm: Store) -> None:
    services = ", ".join(f"s{number}: *a" for number in range(80))
    (host.run_dir / "stack.yml").write_text(
        f"x-a: &a {{image: host, environment: [A={'x' * 30_000}]}}\nservices: {{{services}}}"
    )
    result = deploy(host)
    assert (result.status, "too large to check first" in result.err) == (0, True)
    assert swarm.state.named(types.Service, "shop_s79")


def test_deploy_replaces_the_rules_of_attached_containers(host: Host, swarm: Store) -> None:
    set_version(swarm.state, CURRENT)
    for text, sources in (("web:80", ["shop_web"]), ("/proxy, @attached", ["proxy", "@attached"]), ("", [])):
        (host.run_dir / "stack.yml").write_text(
            "services: {web: {image: host, networks: [back]}}\n"
            f"networks: {{back: {{attachable: true, driver_opts: {{allow-from: '{text}'}}}}}}"
        )
        assert deploy(host).status == 0
        (network,) = swarm.state.named(types.Network, "shop_back")
        assert [rule.source for rule in attached_rules(network)] == sources


def test_policy_is_enforced_after_the_rules_and_lifted_before(host: Host, swarm: Store) -> None:
    set_version(swarm.state, CURRENT)
    deploy(host)
    rules = "    deploy: {labels: {swarmnet.allow-from: 'api:80 typo'}}\n  api: {image: host}\n  db:"
    path = host.run_dir / "stack.yml"
    path.write_text(FILE.replace("  db:", rules).replace("{encrypted", "{policy: enforce, encrypted"))
    enforced = deploy(host)
    assert enforced.out.endswith("Updating network shop_back (policy: enforce)\n")
    gained, missing, unconfirmed = enforced.err.splitlines()
    assert "node w2 may still apply an earlier policy: it is down" in unconfirmed
    assert "gains the allow-from rules" in gained
    assert "shop_typo, which does not exist" in missing
    path.write_text(FILE)
    assert "keeps its policy (enforce)" in deploy(host).err
    path.write_text(FILE.replace("{encrypted", "{policy: off, encrypted"))
    lifted = deploy(host)
    assert "shop_back stops enforcing" in lifted.err
    assert lifted.out.startswith("Updating network shop_back (policy: off)\n")


@pytest.mark.parametrize(
    ("events", "error"),
    [
        ("web- web- web- db+ web- web+", ""),
        ("db+ web- web- web-", "shop_web: a task failed 3 times: exit 1"),
        ("db+ web0 web0 web0", "shop_web: a task failed 3 times: the command ended with 0"),
    ],
)
def test_deploy_waits_for_the_services(
    host: Host, swarm: Store, monkeypatch: pytest.MonkeyPatch, events: str, error: str
) -> None:
    monkeypatch.setattr("swarmnet.cli.commands.stack.progress.STABLE_S", 0)
    deploy(host)
    for index, event in enumerate(events.split(), 1):
        (service,) = swarm.state.named(types.Service, f"shop_{event[:-1]}")
        task = types.Task(meta=types.Meta(id=f"t{index}", version=index), service_id=service.meta.id, slot=1)
        task.state = task.desired_state = types.TASK_STATE_RUNNING
        if event.endswith("-"):
            task.state, task.message = types.TASK_STATE_FAILED, "exit 1"
        elif event.endswith("0"):
            task.state = types.TASK_STATE_COMPLETE
        host.fakes[0].events.put(control.WatchEvent(index=index, task=task))
    result = deploy(host, "--detach=false")
    assert (result.status, error in result.err) == (bool(error), True)
    assert ("`swarmnet service logs shop_web`" in result.err) == bool(error)
    assert result.out.endswith("verify: Stack shop converged\n") != bool(error)


@pytest.mark.parametrize(("runs", "error"), [("1 1 1 recovered", ""), ("1 2 3 4", "failed 3 times: exit 1")])
def test_deploy_does_not_take_a_run_of_a_crash_loop_for_success(
    monkeypatch: pytest.MonkeyPatch, runs: str, error: str
) -> None:
    """Each read finds a running task, with the given number. Those before it have failed."""
    monkeypatch.setattr("swarmnet.cli.commands.stack.progress.STABLE_S", 0)
    reads = runs.split()

    def load(self: Convergence, manager: object) -> None:
        run = reads.pop(0)
        states = [
            *[types.TASK_STATE_FAILED] * (2 + int(run.replace("recovered", "1"))),
            types.TASK_STATE_RUNNING,
        ]
        tasks = [
            types.Task(meta={"id": f"t{i}"}, slot=1, state=state, desired_state=state, message="exit 1")
            for i, state in enumerate(states)
        ]
        health = control.ServiceHealth(crash_loop=run != "recovered")
        self.take(control.ServiceView(service={"spec": {"replicas": 1}}, health=health), tasks)

    monkeypatch.setattr(Convergence, "load", load)
    with pytest.raises(FailedPrecondition, match=error) if error else nullcontext():
        wait_for_stack(Mock(), "shop", {"web": Convergence("id")}, quiet=True)
    assert reads == []


@pytest.mark.parametrize(
    ("started_at_s", "sleeps_s"), [({"web": 10, "db": 20}, []), ({"web": 10, "db": 100}, [1])]
)
def test_deploy_waits_only_for_its_newest_task(
    monkeypatch: pytest.MonkeyPatch, started_at_s: dict[str, int], sleeps_s: list[float]
) -> None:
    def load(self: Convergence, manager: object) -> None:
        task = types.Task(slot=1, started_at={"seconds": started_at_s[self.service_id]})
        task.state = task.desired_state = types.TASK_STATE_RUNNING
        self.take(control.ServiceView(service={"spec": {"replicas": 1}}, read_at={"seconds": 100}), [task])

    slept_s = list[float]()
    monkeypatch.setattr(Convergence, "load", load)
    monkeypatch.setattr("swarmnet.cli.commands.progress.time", Mock(sleep=slept_s.append))
    wait_for_stack(Mock(), "shop", {name: Convergence(name) for name in started_at_s}, quiet=True)
    assert slept_s == sleeps_s


def test_stack_config_output_is_idempotent(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIME", "7$")
    path = host.run_dir / "stack.yml"
    printed = host.swarmnet("stack", "config", "-c", str(path))
    monkeypatch.delenv("TIME")
    path.write_text(printed.out)
    assert host.swarmnet("stack", "config", "-c", str(path)).out == printed.out
    assert "- sleep\n    - 7$$\n" in printed.out


async def test_docker_api_shows_the_deployed_stack(host: Host, swarm: Store) -> None:
    await asyncio.to_thread(deploy, host)
    async with serving(swarm) as docker:
        services = (
            await docker.get("/services", filters='{"label":["com.docker.stack.namespace=shop"]}')
        ).body
    assert [each["Spec"]["Name"] for each in services] == ["shop_web", "shop_db"]
    assert services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] == ["sleep", "10"]


def test_yaml_scalars_are_parsed_as_in_docker(tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    file.write_text(
        "services: {web: {image: x, environment: {A: on, B: 22:22, C: 2026-01-01, D: 0x10, E: ~}}}"
    )
    environment = load_stack([str(file)], {}).services["web"]["environment"]
    assert environment == {"A": "on", "B": "22:22", "C": "2026-01-01", "D": "16", "E": None}
    with pytest.raises(InvalidArgument, match="cannot read"):
        load_stack([str(tmp_path / "nothere.yml")], {})


def test_deploy_creates_writers_first_and_describes_its_file(host: Host, swarm: Store) -> None:
    file = host.run_dir / "stack.yml"
    file.write_text("services: {old: {image: host, volumes: ['x:/x']}}\nvolumes: {x: {}}")
    deploy(host)
    file.write_text("""
services:
  reader:
    image: host
    volumes: ["x:/x:ro", "y:/y:ro"]
    deploy: {placement: {constraints: [node.labels.a==1]}}
  several: {image: host, volumes: ["x:/x"], deploy: {replicas: 2}}
  plain: {image: host}
  writer: {image: host, volumes: ["x:/x"], deploy: {placement: {constraints: [node.labels.b==1]}}}
volumes: {x: {}, y: {}}
""")
    created = [line.rpartition("_")[2] for line in deploy(host).out.splitlines()]
    assert created == ["writer", "several", "plain", "reader"]
    services = {each.spec.name.removeprefix("shop_"): each for each in swarm.state.all(types.Service)}
    omitted = [services["old"].meta.id]
    in_group = types.StackFile(
        omitted=omitted,
        common_volumes=["shop_x", "shop_y"],
        common_constraints=["node.labels.a==1", "node.labels.b==1"],
    )
    assert (services["writer"].stack_file, services["reader"].stack_file) == (in_group, in_group)
    assert services["several"].stack_file == types.StackFile(omitted=omitted)
    assert not services["plain"].HasField("stack_file")
