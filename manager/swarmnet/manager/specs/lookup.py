"""Lookup of the object that a request refers to: by ID, name or unique ID prefix, in that order."""

from collections.abc import Callable, Iterable
from typing import NoReturn, Protocol, TypeVar

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import wording
from swarmnet.core.errors import InvalidArgument, NotFound
from swarmnet.core.identity import hosts
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_display import is_starting, task_name
from swarmnet.core.orchestrator.task_table import find_task
from swarmnet.core.orchestrator.tasks import is_running
from swarmnet.core.store.state import TABLES, State, Transaction

T = TypeVar("T", types.Network, types.Config, types.Secret, types.Service, types.Node, types.Task)
Reader = State | Transaction


class Exact(str):
    """A reference that matches only a whole ID or name."""

    __slots__ = ()


class Request(Protocol):
    """A request that refers to one object."""

    @property
    def ref(self) -> str: ...
    @property
    def exact(self) -> bool: ...


def ref_of(request: Request) -> str:
    return Exact(request.ref) if request.exact else request.ref


def refs(given: Iterable[str], *, exact: bool) -> Iterable[str]:
    return map(Exact, given) if exact else given


def network(reader: Reader, ref: str) -> types.Network:
    return _find(reader, types.Network, ref) or _raise_not_found("network", ref)


def config(reader: Reader, ref: str) -> types.Config:
    return _find(reader, types.Config, ref) or _raise_not_found("config", ref)


def secret(reader: Reader, ref: str) -> types.Secret:
    return _find(reader, types.Secret, ref) or _raise_not_found("secret", ref)


def service(reader: Reader, ref: str) -> types.Service:
    return _find(reader, types.Service, ref) or _raise_not_found("service", ref)


def node(reader: Reader, ref: str) -> types.Node:
    """Find a node. The name of a host with both daemons means its worker."""
    return _node(reader, ref, hosts.prefer_worker)


def manager_node(reader: Reader, ref: str) -> types.Node:
    """Find a node. The name of a host with both daemons means its manager."""
    return _node(reader, ref, hosts.prefer_manager)


def exact_node(reader: Reader, ref: str) -> types.Node:
    """Find a node. The name of a host with both daemons is ambiguous."""
    return _node(reader, ref, list)


def _node(reader: Reader, ref: str, narrow: Callable[[list[types.Node]], list[types.Node]]) -> types.Node:
    return _find(reader, types.Node, ref, narrow) or _raise_not_found("node", ref)


def task(state: State, ref: str) -> types.Task:
    """Find any task by ID or ID prefix, or a running task by name. Raise NotFound if none matches."""
    if (exact := find_task(state, ref)) is not None and not exact.retained:
        return exact
    by_prefix = tasks_with_prefix(state, ref)
    found = _single_match(by_prefix or running_tasks(state, ref), ref, "ID prefix" if by_prefix else "name")
    return found or _raise_not_found("task", ref)


def running_tasks(state: State, ref: str) -> list[types.Task]:
    """Return the running tasks that match `ref`: a name such as web.1 if it has a dot, else an ID prefix.

    If there are none, return those whose process runs but is not healthy yet, or else the unreachable ones.
    """
    matches = named_tasks(state, ref) if "." in ref else tasks_with_prefix(state, ref)
    return (
        list(filter(is_running, matches))
        or [task for task in matches if is_starting(task) and not task.unreachable]
        or [task for task in matches if task.unreachable]
    )


def down_nodes(state: State) -> set[str]:
    """Return the IDs of the nodes that are down. They can still have tasks and keys."""
    return {each.meta.id for each in state.all(types.Node) if each.state == types.NODE_STATE_DOWN}


def named_tasks(state: State, name: str) -> list[types.Task]:
    """Return the tasks with a name such as web.1, including finished ones."""
    service_name, _, slot = name.rpartition(".")
    names, services = state.get_index(Placement).names, state.named(types.Service, service_name)
    return _tasks(state, (id_ for each in services for id_ in names.in_slot(each.meta.id, slot)))


def tasks_with_prefix(state: State, prefix: str) -> list[types.Task]:
    """Return the tasks whose ID starts with a non-empty prefix."""
    if isinstance(prefix, Exact):
        return _tasks(state, [prefix])
    return _tasks(state, state.get_index(Placement).names.with_prefix(prefix))


def _tasks(state: State, ids: Iterable[str]) -> list[types.Task]:
    return [found for id_ in ids if (found := find_task(state, id_)) is not None and not found.retained]


def title(state: State, task: types.Task) -> str:
    """Return a task's display name, such as web.1, or an empty string if its service is gone."""
    owner = state.get(types.Service, task.service_id)
    return task_name(owner.spec.name, task.slot, task.node_id) if owner is not None else ""


def _find(reader: Reader, kind: type[T], ref: str, narrow: Callable[[list[T]], list[T]] = list) -> T | None:
    if (exact := reader.peek(kind, ref)) is not None:
        return exact
    if named := list(reader.named(kind, ref)):
        preferred = narrow(named)
        return preferred[0] if len(preferred) == 1 else _single_match(named, ref, "name")
    if isinstance(ref, Exact):
        return None
    everything = reader.scan(kind) if isinstance(reader, Transaction) else reader.all(kind)
    return _single_match(
        [each for each in everything if ref and each.meta.id.startswith(ref)], ref, "ID prefix"
    )


def _single_match(matches: list[T], ref: str, how: str) -> T | None:
    if len(matches) > 1:
        raise InvalidArgument(
            f"{TABLES[type(matches[0])]} {ref} is ambiguous ({len(matches)} matches found based on {how})",
            hint=f"Use one of these IDs: {', '.join(map(_describe_match, matches[:5]))}.",
        )
    return matches[0] if matches else None


def _describe_match(match: T) -> str:
    """Return an object's ID, plus the role for a node, since a host's manager and worker share a name."""
    if not isinstance(match, types.Node):
        return match.meta.id
    if match.demoted:
        return f"{match.meta.id} (demoted manager)"
    return f"{match.meta.id} ({'manager' if match.role == types.ROLE_MANAGER else 'worker'})"


def _raise_not_found(kind: str, ref: str) -> NoReturn:
    message = wording.NETWORK_NOT_FOUND.format(ref) if kind == "network" else f"no such {kind}: {ref}"
    command = "service ps SERVICE" if kind == "task" else f"{kind} ls"
    raise NotFound(message, hint=f"Run `swarmnet {command}` to list them.").with_details(kind=kind, ref=ref)
