"""A few minutes of the explorer. `make explore` is the long run."""

from dataclasses import replace
from pathlib import Path

import pytest
from tests.explore import plan as plans
from tests.explore.run import play, setup_for

pytestmark = [pytest.mark.explore, pytest.mark.timeout(1800)]


PLANS = {each.stem: each for each in Path(__file__).with_name("plans").glob("*.txt")}
COUNTED = {
    "router": ["first packets", "plaintext senders reported", "dead paths judged"],
    "hosts": [
        "faults",
        "answers after a fixed address moved",
        "connections kept by heirs",
        "writers kept by running hosts",
    ],
    "fallback": ["requests answered in UDP", "requests answered in returns to ESP", "dead paths judged"],
    "engine": [
        "faults",
        "address conflicts refused",
        "forwarded connections",
        "client trials",
        "volumes of Docker's judged",
    ],
    "encryption": ["encryptions"],
    "absences": ["silences judged", "requests answered beside dead paths", "second writers reported"],
    "maintenance": [f"requests answered in evictions beside a {each}" for each in ("stall", "restart")],
    "data": [
        "evictions judged",
        "returns to data",
        "unused copies found",
        "copies joined",
        "copies left behind",
        "rejoined hosts' entries removed",
        "twins refused",
    ],
    "stores": [
        "starts on shared stores",
        "starts on bind stores",
        "starts on filled stores",
        "single writers' volumes judged",
        "single writers' directories judged",
        "empty directories rejected",
        "ignored update orders reported",
        "removals refused",
        "waits after removals",
        "slots moved by `empty`",
        "slots moved by `copy`",
        "twins refused",
        "vanished volumes judged",
    ],
    "deploys": [
        "successor trials",
        "lookups without an entry",
        "unchanged deploys",
        "unhealthy tasks replaced",
        "probes beside unready tasks",
        "requests answered in updates beside a stall",
    ],
    "cluster": [
        "daemons upgraded",
        "promotions",
        "root rotations",
        "restores",
        "copies chosen",
        "new defaults announced",
    ],
    "restarts": [
        "crashed tasks back without a leader",
        "unhealthy tasks back without a leader",
        "routes and names back without a leader",
        "tasks left down without a leader",
        "restart counts judged",
    ],
    "disks": [
        "full disks named",
        "stalled disks named",
        "updates beside sick hosts",
        "jobs finished on sick hosts",
        "unkillable tasks replaced",
        "unkillable tasks awaited",
        "conditions judged",
    ],
    "connections": [
        "connections to retired tasks ended",
        "connections kept by unreachable tasks",
        "connections kept by draining tasks",
    ],
    "stalled-managers": ["stalled disks named", "read-only disks named", "updates beside sick hosts"],
    "sole-manager": ["stalled disks named", "full disks named"],
    "quorum": [
        "held tasks released",
        "held tasks stopped by force",
        "tasks held for silent nodes",
        "stateful replacements judged",
    ],
    "loss": ["lossy links named", "conditions judged"],
    "interludes": [
        *(
            f"requests answered in {work} beside a {each}"
            for work in ("updates", "scale-downs", "evictions")
            for each in ("stall", "restart")
        ),
        "first connections",
        "requests beside a reused address",
        "updates held for restarts",
        "awaited nodes named",
    ],
    "renewals": ["first connections"],
}
"""What each plan must have judged."""
FIRST = ["hosts", "engine", "deploys", "disks", "encryption", "maintenance", "data", "restarts"]
"""pytest-xdist deals these to four workers in pairs, so a short plan follows a long one."""
BUSY = ["busy namespaces", *(f"busy {each} answered" for each in ("connections", "lookups", "UDP flows"))]


def patient(setup):
    """Return the setup for this machine's kernel, in which a slow machine marks no worker down."""
    local = setup_for(managers=setup.managers, esp=setup.esp)
    return replace(setup, emulated=local.emulated, qemu=local.qemu, heartbeat_s=20)


@pytest.mark.parametrize("name", dict.fromkeys([*FIRST, *COUNTED, *sorted(PLANS)]))
def test_actions_and_faults_break_no_invariant(tmp_path, name):
    plan = plans.Plan.parse(PLANS[name].read_text())
    outcome = play(replace(plan, setup=patient(plan.setup)), tmp_path)
    assert not outcome.failures, f"replay with: make explore REPLAY={tmp_path}/plan.txt"
    assert outcome.counts["rounds"] == plan.lines.count(plans.CHECK)
    assert [each for each in ("open connections", *COUNTED.get(name, ())) if not outcome.counts[each]] == []
    assert [each for each in BUSY if bool(outcome.counts[each]) != bool(plan.setup.busy)] == []
    assert (outcome.counts["ESP packets"] > 0) == plan.setup.esp
