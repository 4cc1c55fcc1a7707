"""The worker reports a bounded list of conditions, and only when it changes."""

from swarmnet.api.v1.types_pb2 import NodeCondition
from swarmnet.worker.common.conditions import Conditions


def test_the_narrowest_paths_are_kept_and_hide_no_other_kind():
    reports = []
    conditions = Conditions(lambda: reports.append(list(conditions.current)))
    paths = [NodeCondition(kind="CONDITION_KIND_NARROW_PATH", mtu=each) for each in range(1300, 1400)]
    quota = NodeCondition(kind="CONDITION_KIND_QUOTA", subject="flows")
    for source, given in (("paths", paths[::-1]), ("paths", paths), ("quotas", [quota]), ("paths", [])):
        conditions.set(source, given)
    assert reports == [paths[:32], [*paths[:32], quota], [quota]]
