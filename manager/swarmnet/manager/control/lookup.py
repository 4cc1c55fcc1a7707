"""Find what a request refers to: an id, a name, or a unique prefix of an id, in that order."""

from __future__ import annotations

from itertools import chain
from typing import NoReturn, TypeVar

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, NotFound
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.task_table import all_tasks, find_task
from swarmnet.core.store.state import TABLES, State, Transaction

T = TypeVar("T", types.Network, types.Config, types.Secret, types.Service, types.Node, types.Task)
Reader = State | Transaction


def network(reader: Reader, ref: str) -> types.Network:
    return _find(reader, types.Network, ref) or _absent(f"network {ref} not found", "network ls")


def config(reader: Reader, ref: str) -> types.Config:
    return _find(reader, types.Config, ref) or _absent(f"no such config: {ref}", "config ls")


def secret(reader: Reader, ref: str) -> types.Secret:
    return _find(reader, types.Secret, ref) or _absent(f"no such secret: {ref}", "secret ls")


def service(reader: Reader, ref: str) -> types.Service:
    return _find(reader, types.Service, ref) or _absent(f"no such service: {ref}", "service ls")


def node(reader: Reader, ref: str) -> types.Node:
    return _find(reader, types.Node, ref) or _absent(f"no such node: {ref}", "node ls")


def task(state: State, ref: str) -> types.Task:
    """Also one that ended, unless it is named as the running ones are."""
    if (exact := find_task(state, ref)) is not None:
        return exact
    begin = [each for each in all_tasks(state) if ref and each.meta.id.startswith(ref)]
    found = _only(begin or running_tasks(state, ref), ref, "ID prefix" if begin else "name")
    return found or _absent(f"no such task: {ref}", "service ps SERVICE")


def running_tasks(state: State, ref: str) -> list[types.Task]:
    """Running tasks whose id begins so, or that have this name: a name has a dot, an id none."""
    if "." in ref or not ref:
        matches = named_tasks(state, ref)
    else:
        matches = [task for task in all_tasks(state) if task.meta.id.startswith(ref)]
    return [task for task in matches if task.state == types.TASK_STATE_RUNNING]


def named_tasks(state: State, name: str) -> list[types.Task]:
    """Tasks with this name, e.g. web.1, also those that ended."""
    services = state.named(types.Service, name.rpartition(".")[0])
    tasks = chain.from_iterable(
        state.get_index(Placement).tasks_of(each.meta.id).values() for each in services
    )
    return [task for task in tasks if title(state, task) == name]


def title(state: State, task: types.Task) -> str:
    """A task's name in lists; empty without its service."""
    of = state.get(types.Service, task.service_id)
    return task_name(of.spec.name, task.slot, task.node_id) if of is not None else ""


def _find(reader: Reader, kind: type[T], ref: str) -> T | None:
    if (exact := reader.peek(kind, ref)) is not None:
        return exact
    if named := list(reader.named(kind, ref)):
        return _only(named, ref, "name")
    everything = reader.scan(kind) if isinstance(reader, Transaction) else reader.all(kind)
    return _only([each for each in everything if ref and each.meta.id.startswith(ref)], ref, "ID prefix")


def _only(matches: list[T], ref: str, how: str) -> T | None:
    if len(matches) > 1:
        raise InvalidArgument(
            f"{TABLES[type(matches[0])]} {ref} is ambiguous ({len(matches)} matches found based on {how})",
            hint=f"Name it by its ID: {', '.join(map(_identified, matches[:5]))}.",
        )
    return matches[0] if matches else None


def _identified(match: T) -> str:
    """The ID, and of nodes the role: a host with both daemons is two nodes of one name."""
    if not isinstance(match, types.Node):
        return match.meta.id
    return f"{match.meta.id} ({'manager' if match.role == types.ROLE_MANAGER else 'worker'})"


def _absent(message: str, verb: str) -> NoReturn:
    raise NotFound(message, hint=f"`swarmnet {verb}` lists what there is.")
