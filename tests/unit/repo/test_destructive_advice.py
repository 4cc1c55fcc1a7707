"""Every message that names something which can erase state, and when it is shown: then it must lose no change
that was acknowledged.

Whoever writes or changes one reads it for each state of the swarm in which it appears, and notes that here.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
ROOTS: Final = ("core", "host", "client", "manager", "worker", "cli")
ERASES: Final = re.compile(
    r"force-new-cluster|leave --(?:force|manager)|swarm restore|node rm|director(?:y|ies) away|se `--force`"
)

SHOWN: Final = {
    # Managers that cannot go on
    (
        "manager/raft/storage/disk.py",
        "Do not replace it with an older copy",
    ): "A file of a manager's state is damaged. `node rm` "
    "works only where a majority agrees, which has all changes; nothing is erased, but moved away.",
    (
        "manager/raft/guard.py",
        "Do not delete anything.",
    ): "Two sides have changes that the other one lacks. Both are kept.",
    (
        "manager/raft/storage/directory.py",
        "Restart swarmnet-manager",
    ): "`init` or `join` where a state is already.",
    (
        "manager/ca/keyfile.py",
        "Put this one file back",
    ): "The key file is damaged, so nothing can open the state. "
    "It is erased once others, a majority, have removed the manager.",
    (
        "manager/cluster/own_identity.py",
        "Put back what is missing",
    ): "Neither certificate nor state can be used. As before.",
    (
        "manager/cluster/role_change.py",
        "Remove this manager on another one.",
    ): "A change of role cannot be read. As before.",
    # Managers that were removed, or are two
    (
        "manager/active.py",
        "another host, at {}",
    ): "Others listen to another host as this manager. It may have "
    "changes of its own, so the operator is to look first.",
    (
        "manager/server/role_check.py",
        "It was removed or got another role.",
    ): "A former member calls. It may have gone on with others: the operator is to look first.",
    ("manager/server/role_check.py", "It was removed or demoted."): "The same, when it asks to join.",
    (
        "cli/doctor/quorum.py",
        "If that swarm lacks no changes",
    ): "Others refuse this manager, and nobody leads it.",
    (
        "cli/commands/swarm/backup.py",
        "  To reuse such a host",
    ): "After `init --force-new-cluster` or `restore`, behind how to see whether a former manager has more.",
    ("manager/cluster/demotion.py", "this manager was demoted"): "The swarm agreed that it is none any more.",
    # Managers that are away, while a majority leads and has all changes
    (
        "cli/doctor/quorum.py",
        " If a manager is permanently lost",
    ): "Another manager leads, and one is silent.",
    ("manager/control/nodes.py", "Run `swarmnet swarm leave` on it first. If"): "`node rm` of a manager.",
    (
        "manager/cluster/roles.py",
        "Bring the other managers back first.",
    ): "`node demote` that would cost the majority.",
    (
        "manager/raft/transport/service.py",
        "To remove another manager",
    ): "A manager asks in the name of another one.",
    (
        "manager/cluster/recovery.py",
        "Take managers that are gone out",
    ): "`--force-new-cluster` where one leads.",
    (
        "manager/control/specs/releases.py",
        "Upgrade it to",
    ): "One leads, and another cannot read what is asked for.",
    (
        "cli/doctor/swarm_health.py",
        "Upgrade swarmnet on",
    ): "One leads, and the node to remove is gone for good.",
    (
        "manager/server/key_check.py",
        "If somebody has a copy",
    ): "A node's key is not listed. `node rm` needs a leader and a majority, which have all changes.",
    # What the operator has typed, and is told the price of
    ("manager/daemon.py", "--force-new-cluster keeps"): "It was given with other options.",
    ("manager/daemon.py", "Use --force-new-cluster on a manager"): "It was given outside of any swarm.",
    ("manager/raft/node.py", "Its state would be lost"): "The only manager is to leave.",
    (
        "manager/cluster/departure.py",
        "Bring the other managers back first",
    ): "A manager leaves, and the others have no majority: the message says that changes may be lost.",
    (
        "manager/cluster/departure.py",
        "Use `--force`",
    ): "The last manager leaves: the message says that all is lost.",
    ("cli/commands/swarm/backup.py", "\nTo restore it"): "A backup was made.",
    ("cli/commands/swarm/command.py", "--force-new-cluster"): "The option itself.",
    # Workers: they have no changes of the swarm
    ("cli/doctor/swarm_health.py", "Run `swarmnet info` on that host"): "A worker is away.",
    (
        "manager/control/nodes.py",
        "Run `swarmnet swarm leave` on it first, or",
    ): "`node rm` of a worker that is up.",
    (
        "manager/dispatcher/registration.py",
        "Give this worker an address",
    ): "Two workers have one address.",
    ("manager/dispatcher/registration.py", "another host has the identity"): "Two hosts are one worker.",
    (
        "manager/dispatcher/registration.py",
        "If this host is a copy",
    ): "The same, told to the one that is refused.",
    ("manager/dispatcher/takeover.py", "If this host is a copy"): "Two processes have one worker's key.",
    (
        "manager/cluster/role_manager.py",
        "demoted: no swarmnet-worker",
    ): "A former manager's host has no worker.",
    ("host/node/renewal.py", "Run `swarmnet node rm {}`"): "A worker that was away for too long joined anew.",
}


def texts(tree: ast.AST) -> Iterator[str]:
    """All but docstrings; {} is in the place of what is filled in."""
    inner: set[int] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            inner.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):
            inner.update(map(id, node.values))
            yield "".join(str(each.value) if isinstance(each, ast.Constant) else "{}" for each in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in inner:
            yield node.value


def test_each_advice_that_can_erase_something_was_read_for_all_states() -> None:
    expected, unread = set(SHOWN), []
    for path in (path for root in ROOTS for path in (ROOT / root / "swarmnet").rglob("*.py")):
        file = "/".join(path.relative_to(ROOT).parts[2:])
        for text in filter(ERASES.search, texts(ast.parse(path.read_text()))):
            known = {each for each in SHOWN if each[0] == file and text.startswith(each[1])}
            expected -= known
            unread += [] if known else [f"{file}: {text}"]
    assert unread == []
    assert expected == set(), "no such messages any more"
