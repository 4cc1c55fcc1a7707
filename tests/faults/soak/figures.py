"""The names under which the soak counts the explorer's actions and failures."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from tests.explore.driver.failure import Failure

ENDED: Final = "daemons_keep_running"
GROWN: Final = "footprint_returns"
_ACTIONS: Final = {
    "networks made": "network create",
    "services made": "service create",
    "jobs made": "job create",
    "services scaled": "service update .*--replicas",
    "services updated": "service update|files give",
    "services updated to what fails": "service break",
    "services rolled back": "service rollback",
    "services removed": "service rm",
    "start-first updates under requests": "service roll ",
    "rotations of all keys": "key rotate --detach$",
    "workers killed": r"kill \w+ worker|restart \w+ kill",
    "managers killed": r"kill \w+ manager",
    "leaders moved": "raft transfer-leader",
    "workers cut off": "partition w",
    "managers cut off": "partition m",
    "workers restarted without managers": "managers away",
    "disks filled": "disk fill",
    "addresses changed": "readdress",
    "clocks stepped": r"clock \w+ [^0]",
}
"""The pattern of the plan's lines that each figure counts."""
_CHECKS: Final = {
    "nodes marked down that answered": ("nodes_stay_up",),
    "tasks replaced without a cause": ("tasks_do_not_fail",),
    "bystander tasks replaced": ("bystanders_keep_running",),
    "commands that failed": ("commands_succeed",),
    "requests through a service that failed in a start-first update": ("start_first_loses_no_request",),
    "waits of more than a minute": (
        "swarm_settles",
        "status_turns_green",
        "rotations_finish",
        "failing_updates_follow_their_action",
        "new_address_is_adopted",
        "silence_is_handled",
        "stateful_slots_wait",
    ),
    "daemons that ended by themselves": (ENDED,),
    "what did not come back to where it was": (GROWN, "nothing_is_left"),
}
"""The invariants whose failures each figure counts."""
_OTHERS: Final = "other invariants broken"


def of_actions(lines: Iterable[str]) -> Counter[str]:
    return Counter(name for line in lines for name, pattern in _ACTIONS.items() if re.match(pattern, line))


def of_failures(failures: Iterable[Failure]) -> dict[str, int]:
    """Return the figures that must be 0."""
    names = {invariant: name for name, invariants in _CHECKS.items() for invariant in invariants}
    counts = Counter(names.get(each.invariant, _OTHERS) for each in failures)
    return {name: counts[name] for name in (*_CHECKS, _OTHERS)}
