"""Commands warn of plaintext that they leave possible. They run against a real manager API."""

import pytest
from tests.tools.stack_state import connect
from tests.unit.control_api import make_swarm
from tests.unit.fake_swarm import make_host
from tests.unit.local_raft import edit

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.wording import NODE_LEFT

HAD_BOTH = {"last_networks": {"namespaces": ["sn-net-plain", "sn-net-front"]}}
STACK = "services: {db: {image: host, networks: [back]}}\nnetworks: {back: {driver_opts: {%s}}}"


@pytest.fixture
def swarm():
    return make_swarm()


@pytest.fixture
def host(swarm, tmp_path, capsys, monkeypatch):
    for made in make_host(tmp_path, capsys, monkeypatch):
        connect(made.manager(), swarm)
        yield made


@pytest.mark.parametrize(
    ("node", "encrypting", "warning"),
    [
        (HAD_BOTH, None, "on network plain, even after a later encryption. To stop its tasks"),
        (HAD_BOTH, {"phase": types.ROTATION_PHASE_PREPARE}, "on network plain, which will be reported as"),
        (HAD_BOTH, {"missed_node_ids": ["node-w2"]}, "on network plain, which will be reported as"),
        (HAD_BOTH, {"missed_node_ids": ["node-w1"]}, ""),
        ({"last_networks": {"namespaces": ["sn-net-front"]}}, None, ""),
        (HAD_BOTH | {"message": NODE_LEFT}, None, ""),
        ({"state": types.NODE_STATE_READY}, None, ""),
    ],
)
def test_removing_a_node_warns_if_it_may_send_plaintext(host, swarm, node, encrypting, warning):
    edit(swarm.state, types.Node, "node-w2", lambda e: e.MergeFrom(types.Node(**node)))
    edit(swarm.state, types.Network, "net-plain", lambda e: e.MergeFrom(types.Network(encrypting=encrypting)))
    result = host.swarmnet("node", "rm", "--force", "w2")
    assert (result.status, result.out, bool(result.err)) == (0, "w2\n", bool(warning))
    assert warning in result.err


@pytest.mark.parametrize("by_default", [False, True])
def test_deploy_warns_if_the_file_would_create_an_encrypted_network_plain(host, by_default):
    def deploy(options):
        (path := host.run_dir / "stack.yml").write_text(STACK % options)
        result = host.swarmnet("stack", "deploy", "-c", str(path), "shop")
        assert result.status == 0
        return "network shop_back stays encrypted" in result.err

    if by_default:
        assert host.swarmnet("swarm", "update", "--encrypt-by-default").status == 0
    warned = [deploy(each) for each in ("encrypted: 'true'", "encrypted: 'true'", "")]
    assert warned == [False, False, not by_default]
