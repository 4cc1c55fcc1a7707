"""Both spellings of a network's options, and encryption in `network ls`."""

import sys

import pytest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound


@pytest.mark.parametrize("given", ["--policy learn --mtu 1400", "-o policy=learn -o mtu=1400"])
def test_create_and_update_accept_both_spellings(host, given):
    manager = host.manager()
    manager.answers["CreateNetwork"] = manager.answers["UpdateNetwork"] = [NotFound("received")]
    for verb in ("create", "update"):
        assert "received" in host.swarmnet("network", verb, *given.split(), "net").err
    assert manager.requests["CreateNetwork"][0].options == {"policy": "learn", "mtu": "1400"}
    (update,) = manager.requests["UpdateNetwork"]
    assert (update.policy, update.mtu, update.HasField("encrypted")) == ("learn", 1400, False)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("create --policy off -o policy=enforce", "conflicting options"),
        ("create --mtu 1400 -o com.docker.network.driver.mtu=1300", "conflicting options"),
        ("update -o mtu=1400 -o com.docker.network.driver.mtu=1300", "conflicting options"),
        ("update -o mtu=big", "576 to 65000"),
        ("update -o policy", "Use one of"),
        ("update -o encripted", "unknown option"),
        ("create --encrypted", "Use --opt encrypted"),
    ],
)
def test_bad_options_change_nothing(host, line, says):
    manager = host.manager()
    result = host.swarmnet("network", *line.split(), "net")
    assert (result.status, says in result.err, manager.requests) == (1, True, {})


def test_help_lists_every_known_option(host):
    known = host.swarmnet("network", "update", "-o", "x", "net").err.split("Known options: ")[1]
    shown = "".join(host.swarmnet("network", "create", "--help").out.split())
    assert [each for each in known.strip(".\n").split(", ") if each not in shown] == []


def test_only_a_terminal_gets_the_encryption_column(host, monkeypatch):
    networks = [
        types.Network(name="a", encrypted=True),
        types.Network(name="b"),
        types.Network(name="c", encrypted=True, encrypting={}),
    ]
    host.manager().answers["ListNetworks"] = [control.ListNetworksResponse(networks=networks)]
    piped = host.swarmnet("network", "ls").out
    assert "ENCRYPTED" not in piped
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    column = [line.rpartition("  ")[2] for line in host.swarmnet("network", "ls").out.splitlines()]
    assert column == ["ENCRYPTED", "true", "false", "not yet"]
    assert host.swarmnet("network", "ls", "--format", "table").out == piped
