"""A follower does not forward restrictions that an older leader would ignore."""

import pytest
from tests.unit.local_raft import fill

from swarmnet.api.v1 import control_pb2
from swarmnet.core.compat.version import V0_5
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.schema import new_state
from swarmnet.manager.server.old_leaders import check_forwardable


@pytest.mark.parametrize("method", ["CreateService", "UpdateService"])
@pytest.mark.parametrize(
    "spec", [{"egress_policy": "enforce"}, {"endpoint": {"ports": [{"allow_from": ["10.0.0.0/8"]}]}}]
)
def test_restrictions_are_refused_until_all_nodes_are_upgraded(method, spec):
    request = getattr(control_pb2, f"{method}Request")
    check_forwardable(new_state(), method, request(spec={"name": "web"}).SerializeToString())
    with pytest.raises(FailedPrecondition, match=r"needs release 0\.4\.0"):
        check_forwardable(new_state(), method, request(spec=spec).SerializeToString())


def test_stateful_service_is_not_forwarded_to_a_leader_that_may_run_0_5():
    state, request = new_state(), control_pb2.CreateServiceRequest(spec={"stateful": True})
    fill(state, version=V0_5)
    with pytest.raises(FailedPrecondition, match=r"needs release 0\.6\.0"):
        check_forwardable(state, "CreateService", request.SerializeToString())
