"""`swarmnet node inspect --pretty`."""

from tests.unit.fake_swarm import make_host
from tests.unit.local_raft import node

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.core.abilities import Ability


def test_missing_abilities_are_shown_with_their_remedy(tmp_path, capsys, monkeypatch):
    view = control.NodeView(node=node("w1", 1))
    rows = Ability.MEMORY_LIMIT.absent("no controller", "Turn it on."), Ability.CPU_LIMIT.present()
    view.node.capabilities.abilities.extend(rows)
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.manager().answers.update(GetNode=[view], ListNodes=[control.ListNodesResponse(nodes=[view])])
        shown = host.swarmnet("node", "inspect", "--pretty", "w1").out
        assert "memory-limit: no controller. Turn it on." in shown
        assert "cpu-limit" not in shown
