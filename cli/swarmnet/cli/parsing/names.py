"""The names that a shell completes: what there is in the swarm when Tab is pressed.

For `shell_complete=` of an argument or option. Nothing is printed and nothing fails: without an answer in
time there is nothing to complete.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

import click

from swarmnet.cli.connection.session import Session
from swarmnet.core.errors import SwarmnetError

Completer: TypeAlias = Callable[[click.Context, click.Parameter, str], list[str]]

_TIMEOUT_S: Final = 2.0
"""How long the managers have time to answer: whoever pressed Tab waits."""


def _completer(list_: Callable[[Session], Iterable[str]], suffix: str = "") -> Completer:
    """Completes names that begin as typed, without those that are in the line already."""

    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
        asked = ctx.find_root().params
        given = ctx.params.get(param.name or "") or ()
        try:
            session = Session(os.environ, asked.get("host") or "", asked.get("context") or "")
            names = sorted(set(list_(session)))
        except SwarmnetError:  # told by the command itself, once it is run
            return []
        return [f"{name}{suffix}" for name in names if name.startswith(incomplete) and name not in given]

    return complete


def _ask(session: Session, rpc: str, request: str = "ListRequest") -> Any:
    from swarmnet.api.v1 import control_pb2

    return getattr(session.manager, rpc)(getattr(control_pb2, request)(), timeout_s=_TIMEOUT_S)


def _services(session: Session) -> list[str]:
    return [each.service.spec.name for each in _ask(session, "ListServices").services]


def _tasks(session: Session) -> list[str]:
    """The tasks that run, by the names that `swarmnet exec` takes."""
    from swarmnet.api.v1 import types_pb2 as types
    from swarmnet.core.orchestrator.task_display import task_name

    found = _ask(session, "ListTasks", "ListTasksRequest").tasks
    running = [each for each in found if each.state == types.TASK_STATE_RUNNING]
    return [task_name(each.spec.name, each.slot, each.node_id) for each in running]


tasks: Final = _completer(_tasks)
nodes: Final = _completer(
    lambda session: [each.node.hostname for each in _ask(session, "ListNodes", "ListNodesRequest").nodes]
)
networks: Final = _completer(lambda session: [each.name for each in _ask(session, "ListNetworks").networks])
services: Final = _completer(_services)
scales: Final = _completer(_services, suffix="=")
configs: Final = _completer(lambda session: [each.name for each in _ask(session, "ListConfigs").configs])
secrets: Final = _completer(lambda session: [each.name for each in _ask(session, "ListSecrets").secrets])
scopes: Final = _completer(
    lambda session: [each.name for each in _ask(session, "ListKeys", "ListKeysRequest").keys]
)
objects: Final = _completer(
    lambda session: [
        *_services(session),
        *_tasks(session),
        *(each.node.hostname for each in _ask(session, "ListNodes", "ListNodesRequest").nodes),
        *(each.name for each in _ask(session, "ListNetworks").networks),
        *(each.name for each in _ask(session, "ListSecrets").secrets),
        *(each.name for each in _ask(session, "ListConfigs").configs),
    ]
)
contexts: Final = _completer(lambda session: session.contexts.names())
