"""`network update --opt encrypted` succeeds only once the network is encrypted."""

import pytest
from tests.support.timeouts import NEVER_S

from swarmnet.api.v1 import types_pb2 as types


def network(phase, **awaited):
    encrypting = {"phase": f"ROTATION_PHASE_{phase}", "awaited": [awaited] if awaited else []}
    return types.Network(name="net", encrypting=encrypting)


@pytest.fixture
def manager(host, monkeypatch):
    for name in ("_POLL_S", "_QUIET_S"):
        monkeypatch.setattr(f"swarmnet.cli.commands.network.encrypting.{name}", 0)
    made = host.manager()
    made.answers["UpdateNetwork"] = [network("PREPARE")]
    return made


def encrypt(host, *more):
    return host.swarmnet("network", "update", "--opt", "encrypted", *more, "net")


def test_each_phase_is_shown_with_the_nodes_that_it_waits_for(host, manager):
    waiting = network("PREPARE", hostname="w1", reason="is slow")
    manager.answers["GetNetwork"] = [waiting, network("SWITCH"), types.Network(name="net", encrypted=True)]
    result = encrypt(host)
    steps = [each.split(": ")[1] for each in result.out.splitlines()[1:]]
    assert (result.status, steps) == (0, ["prepare", "waiting", "switch", "done"])
    assert "net: waiting: w1 is slow" in result.out


@pytest.mark.parametrize(
    ("found", "message"),
    [
        (
            network("STABLE", node_id="id3", hostname="w3", reason="is down", down=True),
            "swarmnet node rm id3",
        ),
        (types.Network(name="net"), "was cancelled"),
    ],
)
def test_it_fails_if_the_network_is_not_encrypted_in_the_end(host, manager, found, message):
    manager.answers["GetNetwork"] = [found]
    result = encrypt(host)
    assert (result.status, message in result.err) == (1, True)


def test_a_cause_that_does_not_last_is_not_shown(host, manager, monkeypatch):
    monkeypatch.setattr("swarmnet.cli.commands.network.encrypting._QUIET_S", NEVER_S)
    manager.answers["GetNetwork"] = [network("PREPARE", reason="is slow"), types.Network(encrypted=True)]
    assert "is slow" not in encrypt(host).out


def test_detach_does_not_wait(host, manager):
    assert (encrypt(host, "--detach").out, manager.requests["GetNetwork"]) == ("net\n", [])
    assert [each.encrypted for each in manager.requests["UpdateNetwork"]] == [True]


def test_nothing_is_sent_that_would_be_ignored(host, manager):
    result, message = encrypt(host, "-o", "lanes=2"), "cannot change the option lanes"
    assert (result.status, message in result.err, manager.requests["UpdateNetwork"]) == (1, True, [])
