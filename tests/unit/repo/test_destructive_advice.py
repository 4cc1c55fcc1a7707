"""Messages that suggest a destructive command must never cause the loss of an acknowledged change.

If you add or change such a message, review it for every state in which it can appear, and record that here.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
ROOTS: Final = ("core", "host", "client", "manager", "worker", "cli")
DESTRUCTIVE: Final = re.compile(
    r"force-new-cluster|leave --(?:force|manager)|swarm restore|node rm|director(?:y|ies) away|se `--force`"
)

REVIEWED: Final = {
    # Store mode
    (
        "cli/doctor/store_health.py",
        "Start its swarmnet-worker",
    ): "It frees only a silent host's addresses, which that host claims again if they are still free.",
    (
        "worker/network/kvstore/registration.py",
        "If this host's disk is a copy",
    ): "The folder is only a cache. `node rm` refuses the other machine while it holds its lease.",
    (
        "worker/network/kvstore/local_endpoints.py",
        "Run `swarmnet network inspect` to see the addresses",
    ): "It frees only a silent host's addresses, which that host claims again if they are still free.",
    # Migration from Docker's swarm
    (
        "core/docker/migration/switch.py",
        "{} is down in {}",
    ): "It is only for a host that is off for good, and says that its data is given up. No disk is changed.",
    # Managers that cannot continue
    (
        "manager/raft/storage/disk.py",
        "Do not replace it with an older copy",
    ): "A state file is damaged. `node rm` needs a quorum, which has all changes. The state is only moved.",
    (
        "manager/raft/guard.py",
        "Do not delete anything.",
    ): "Each side has changes that the other lacks. Both are kept.",
    (
        "manager/raft/storage/directory.py",
        "Restart swarmnet-manager",
    ): "`init` or `join` on a host that already has state.",
    (
        "manager/ca/keyfile.py",
        "Restore only this file",
    ): "The key file is damaged, so nothing can open the state. "
    "The state is erased only after a quorum has removed the manager.",
    (
        "manager/transitions/own_identity.py",
        "Restore the missing files",
    ): "Certificate and state are unusable. A quorum removes the manager first.",
    (
        "manager/transitions/role_change.py",
        "Remove this manager on another one.",
    ): "A role change record is unreadable. A quorum removes the manager first.",
    # Managers that were removed or cloned
    (
        "manager/active.py",
        "another host, at {}",
    ): "A clone of this manager is active. The message says to compare the states first.",
    (
        "manager/server/role_check.py",
        "It was removed or changed role.",
    ): "A former member calls. It may have newer changes, so the message says to compare first.",
    ("manager/server/role_check.py", "It was removed or demoted."): "The same, on a join.",
    (
        "cli/doctor/quorum.py",
        "If that swarm lacks no changes",
    ): "The others refuse this manager, and it has no leader.",
    (
        "cli/commands/swarm/backup.py",
        "  To reuse such a host",
    ): "After `init --force-new-cluster` or `restore`, following the advice to compare the states.",
    ("manager/transitions/demotion.py", "this manager was demoted"): "The swarm committed the demotion.",
    # Unreachable managers, while a quorum has all changes
    (
        "cli/doctor/quorum.py",
        " If a manager is permanently lost",
    ): "Another manager leads, and one does not respond.",
    ("manager/control/nodes.py", "Run `swarmnet swarm leave` on it first. If"): "`node rm` of a manager.",
    (
        "manager/cluster/roles.py",
        "Bring the other managers back first.",
    ): "`node demote` that would lose the quorum.",
    (
        "manager/raft/transport/service.py",
        "To remove another manager",
    ): "A manager asks to remove a different manager.",
    (
        "manager/transitions/recovery.py",
        "Remove lost managers",
    ): "`--force-new-cluster` while there is a leader.",
    (
        "cli/doctor/swarm_health.py",
        "Upgrade swarmnet on",
    ): "There is a leader, and the node to remove is permanently gone.",
    (
        "manager/server/key_check.py",
        "If the node's key was copied",
    ): "A node's key is not listed. `node rm` needs a leader and a majority, which have all changes.",
    # Commands that the operator chose, where the message states the consequence
    ("manager/daemon.py", "--force-new-cluster keeps"): "Used with other options.",
    ("manager/daemon.py", "Use --force-new-cluster on a manager"): "Used outside a swarm.",
    (
        "manager/daemon.py",
        "Correct the error",
    ): "A joining manager leaves: the message names what may be lost.",
    ("manager/raft/node.py", "Its state would be lost"): "The only manager is leaving.",
    (
        "manager/transitions/departure.py",
        "Bring the other managers back first",
    ): "A manager leaves, and the others have no majority: the message says that changes may be lost.",
    (
        "manager/transitions/departure.py",
        "Use `--force`",
    ): "The last manager leaves: the message says that all is lost.",
    ("cli/commands/swarm/backup.py", "\nTo restore it"): "A backup was made.",
    ("cli/commands/swarm/command.py", "--force-new-cluster"): "The option itself.",
    # Workers, which hold no cluster state
    ("cli/doctor/swarm_health.py", "Run `swarmnet info` on that host"): "A worker is down.",
    ("core/network/changes/encrypting.py", "Start that worker."): "The same.",
    (
        "core/network/changes/encrypting.py",
        "Wait. If a node stays listed",
    ): "A restore brought back a removed worker.",
    (
        "manager/control/nodes.py",
        "Run `swarmnet swarm leave` on it first, or",
    ): "`node rm` of a worker that is up.",
    (
        "manager/dispatcher/registration.py",
        "remove the other node",
    ): "Two workers have one address, directly or behind NAT.",
    ("manager/dispatcher/admission.py", "another host has the identity"): "A worker was cloned.",
    ("manager/dispatcher/admission.py", "If this host is a copy"): "Two processes have one worker's key.",
    (
        "manager/cluster/role_manager.py",
        "demoted: no swarmnet-worker",
    ): "A former manager's host has no worker.",
    ("cli/doctor/swarm_health.py", "Check the network of the leader's"): "Only for a worker that is lost.",
    (
        "cli/doctor/swarm_health.py",
        "{}. Only if it is switched off",
    ): "It is down. The message names the loss of data.",
    (
        "cli/doctor/swarm_health.py",
        "Another node has joined as",
    ): "Only if it is the same host, which keeps its volumes. `node rm` names those that it lacks.",
    ("core/orchestrator/slots/machine.py", "Only if its host is off"): "The slot then waits for its data.",
    (
        "core/orchestrator/log_gaps.py",
        "Try again when the node",
    ): "`node rm` refuses if it has a slot's data.",
    ("manager/control/networks.py", "Try again when that node"): "Only for a worker that is down and lost.",
    ("cli/commands/node.py", "The worker of {} stays"): "The manager is out of Raft, or `node rm` refuses.",
    ("cli/commands/swarm/command.py", "conflicting options"): "Only names the option that was given.",
    ("manager/server/reissue.py", "Run `swarmnet swarm leave` on"): "A worker's expired key is not listed.",
}


def texts(tree: ast.AST) -> Iterator[str]:
    """Yield every string literal except docstrings, with {} for each f-string field."""
    inner: set[int] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            inner.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):
            inner.update(map(id, node.values))
            yield "".join(str(each.value) if isinstance(each, ast.Constant) else "{}" for each in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in inner:
            yield node.value


def test_every_destructive_hint_has_been_reviewed() -> None:
    expected, unreviewed = set(REVIEWED), []
    for path in (path for root in ROOTS for path in (ROOT / root / "swarmnet").rglob("*.py")):
        file = "/".join(path.relative_to(ROOT).parts[2:])
        for text in filter(DESTRUCTIVE.search, texts(ast.parse(path.read_text()))):
            known = {each for each in REVIEWED if each[0] == file and text.startswith(each[1])}
            expected -= known
            unreviewed += [] if known else [f"{file}: {text}"]
    assert unreviewed == []
    assert expected == set(), "these messages no longer exist"
