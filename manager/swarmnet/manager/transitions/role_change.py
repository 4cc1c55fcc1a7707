"""The on-disk record of a promotion or demotion in progress, from which a restarted manager resumes."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from swarmnet.core.errors import Internal
from swarmnet.host.system.files import replace_file, sync_folder
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Joined, LogEnd, Member

_FILE: Final = "role-change.json"


@dataclass(frozen=True, slots=True)
class RoleChange:
    """A promotion or demotion in progress. `managers` are the other managers' addresses.

    If `to` is MANAGER, the node has a manager's identity and has yet to join Raft. If it is WORKER, the node
    has left Raft and waits for its host's worker to take over.
    """

    to: CallerRole
    managers: tuple[str, ...]
    joined: Joined | None = None
    """The answer of the leader that has added this node as the second manager."""


class RoleChangeFile:
    """The file in a manager's state directory that records a promotion or demotion in progress."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / _FILE

    def save(self, change: RoleChange) -> None:
        fields: dict[str, object] = {"to": change.to.value, "managers": change.managers}
        if (joined := change.joined) is not None:
            members = [(each.node_id, each.address, each.raft_address) for each in joined.members]
            fields["joined"] = {"members": members, "term": joined.at.term, "index": joined.at.index}
        replace_file(self._path, json.dumps(fields).encode())

    def load(self) -> RoleChange | None:
        """Return the role change in progress, or None. Raise Internal if the file is damaged."""
        if not self._path.exists():
            return None
        try:
            fields = json.loads(self._path.read_bytes())
            joined = _parse_joined(fields["joined"]) if "joined" in fields else None
            return RoleChange(CallerRole(fields["to"]), tuple(map(str, fields["managers"])), joined)
        except (ValueError, KeyError, TypeError) as error:
            raise Internal(
                f"{self._path} is damaged",
                hint="Remove this manager on another one. Once that is done, erase its state here with "
                "`swarmnet swarm leave --force`, and join again.",
            ) from error

    def erase(self) -> None:
        self._path.unlink(missing_ok=True)
        sync_folder(self._path.parent)


def _parse_joined(fields: dict[str, Any]) -> Joined:
    members = tuple(Member(*map(str, each)) for each in fields["members"])
    return Joined(members, LogEnd(int(fields["term"]), int(fields["index"])))
