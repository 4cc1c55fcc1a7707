"""Mistyped rules in stack files, flags and the Docker API, against a real manager API."""

import pytest
from tests.tools.stack_state import connect
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import make_host
from tests.unit.local_raft import set_version

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.docker.option_labels import labels_with_options
from swarmnet.core.network.rules.policy import attached_rules

FILE = """
services:
  api:
    image: host
    networks: [back]
    ports: ["8080:80", "443:8443"]
    deploy:
      labels:
        {label}
  web: {{image: host}}
networks:
  back:
    attachable: true
    driver_opts:
      {option}
"""


@pytest.fixture
def swarm():
    store = make_swarm()
    set_version(store.state, CURRENT)
    return store


@pytest.fixture
def host(swarm, tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        connect(host.manager(), swarm)
        yield host


def config_and_deploy(host, label="", option=""):
    path = host.run_dir / "stack.yml"
    path.write_text(FILE.format(label=label, option=option))
    config = host.swarmnet("stack", "config", "-c", str(path))
    return config, host.swarmnet("stack", "deploy", "-c", str(path), "shop")


@pytest.mark.parametrize(
    ("label", "option", "says"),
    [
        ("swarmnet.allow-to: 10.8.0.1/16:5432", "", "Write 10.8.0.0/16:5432"),
        ("swarmnet.allow-to: [postgres://me:Qz,Qz@db.example]", "", "Write db.example:5432."),
        ("swarmnet.allow-to:\n          - a.org: 443", "", "Write a.org:443."),
        ("- swarmnet.allow-to: a.org", "", "Write swarmnet.allow-to=VALUE"),
        ("swarmnet.egress-policy: deny", "", "mean enforce."),
        ("swarmnet.publish-from: 9090=10.0.0.0/8", "", "does not publish port '9090'"),
        ("swarmnet.publish-from: []", "", "invalid source 1"),
        ("swarmnet.allow-from: web:80@default", "", "is not on network shop_default"),
        ("", "allow-from: web:http", "Write web:80."),
        ("", "allow-from: http://me:Qz Qz@web", "Write web:80."),
        ("", "policy: Enforce", "mean enforce."),
    ],
)
def test_config_refuses_what_deploy_refuses(host, swarm, label, option, says):
    for result in config_and_deploy(host, label, option):
        assert (result.status, result.out) == (1, "")
        assert says in result.err.replace("STACK_", "shop_")
        assert "Qz" not in result.err
    assert not swarm.state.named(types.Service, "shop_api")


@pytest.mark.parametrize(
    ("label", "option", "says"),
    [
        ("swarmnet.allow-to: web:80", "", "does not reach service web"),
        ("swarmnet.allow-to: a.org:53 udp", "", "write a.org:53/udp."),
        ("{swarmnet.allow-to: a.org:80, b.org:80}", "", "label b.org:80 looks like a rule"),
        ("{swarmnet.allow-to: a.org, swarmnet.egress-policy: off}", "", "restrict nothing"),
        ("swarmnet.publish-from: 8080=10.0.0.0/8, 192.168.0.0/16", "", "8080=192.168.0.0/16."),
        ("swarmnet.allow-from: web:80,443", "policy: learn", "write web:443."),
        ("swarmnet.allow-from: wbe:80", "policy: learn", "shop_wbe, which does not exist"),
        ("", "allow-from: web:53 udp", "write web:53/udp."),
    ],
)
def test_config_warns_once_as_deploy_does(host, label, option, says):
    config, deploy = config_and_deploy(host, label, option)
    assert (config.status, deploy.status) == (0, 0)
    assert (config.err.count("Warning"), says in deploy.err) == (1, True)
    assert config.err.replace("STACK_", "shop_") == deploy.err


def test_rules_can_be_yaml_lists(host, swarm):
    labels = (
        "swarmnet.allow-to:\n          - a.org:443  # the API\n          - ['*.b.org', 10.0.0.0/8]",
        "swarmnet.allow-from: ['web:80@/shop_back', /monitor_*]",
        "swarmnet.publish-from: [8080=10.0.0.0/8, '8080=fd00::/8']",
    )
    config, deploy = config_and_deploy(host, "\n        ".join(labels), "allow-from: ['web:80', 'api:81']")
    (api,), (back,) = (
        swarm.state.named(types.Service, "shop_api"),
        swarm.state.named(types.Network, "shop_back"),
    )
    assert (config.status, deploy.status) == (0, 0)
    assert [text for name, text in labels_with_options(api.spec).items() if name.startswith("swarmnet.")] == [
        "web:80@back, /monitor_*",
        "a.org:443, *.b.org, 10.0.0.0/8",
        "8080=10.0.0.0/8, 8080=fd00::/8",
    ]
    assert [each.source for each in attached_rules(back)] == ["shop_web", "shop_api"]


@pytest.mark.parametrize(
    ("flag", "typed", "status", "says"),
    [
        ("--allow-to", "a.org:443,b.org:443", 1, "Write a.org:443 and b.org:443."),
        ("--allow-to", "a.org:53 udp", 1, "Write a.org:53/udp."),
        ("--allow-to", "mysql://me:Qz@db.example", 1, "Write db.example:3306."),
        ("--allow-to", "any", 0, "write 0.0.0.0/0 and"),
        ("--allow-to", "api:80", 0, "does not reach service api"),
        ("--allow-from", "web:80,443", 1, "Write web:80 and web:443."),
        (
            "--publish",
            "target=80,from=10.0.0.0/8,fd00::/8",
            1,
            "Write target=80,from=10.0.0.0/8,from=fd00::/8.",
        ),
        ("--publish", "8080:80,from=10.0.0.0/8", 1, "Write published=8080,target=80,from=10.0.0.0/8."),
        ("--publish", "target=80,from=10.0.0.4-10.0.0.7", 1, "Write 10.0.0.4/30."),
        ("--publish", "target=80,from=http://me:Qz,Qz@10.0.0.1", 1, "Write 10.0.0.1/32."),
    ],
)
def test_flags_of_create_and_update(host, flag, typed, status, says):
    assert host.swarmnet("service", "create", "-d", "--name", "api", "host", "true").status == 0
    created = host.swarmnet("service", "create", "-d", "--name", "new", flag, typed, "host", "true")
    updated = host.swarmnet("service", "update", "-d", f"{flag}-add", typed, "api")
    for result in (created, updated):
        assert (result.status, says in result.err, "Qz" in result.err) == (status, True, False), result.err


def test_network_commands_warn(host):
    created = host.swarmnet("network", "create", "--attachable", "-o", "allow-from=web:80,443", "back")
    updated = host.swarmnet("network", "update", "--allow-from-add", "any", "back")
    assert ("write web:443." in created.err, "write '*'." in updated.err) == (True, True)


async def test_docker_api_returns_the_warnings(swarm):
    template = {"ContainerSpec": {"Image": "host", "Command": ["true"]}}
    service = {"Name": "api", "Labels": {"swarmnet.allow-to": "0.0.0.0:443"}, "TaskTemplate": template}
    network = {"Name": "back", "Driver": "overlay", "Attachable": True, "Options": {"allow-from": "all"}}
    async with serving(swarm) as docker:
        (warning,) = (await docker.post("/services/create", service)).body["Warnings"]
        assert warning.endswith("write 0.0.0.0/0:443.")
        assert (await docker.post("/networks/create", network)).body["Warning"].endswith("write '*'.")
