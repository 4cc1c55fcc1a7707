"""The search for the copy that a slot's next task should use. docs/volumes.md states the rules."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum, auto
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.constraints import allowed, is_pinned
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_mounts, local_volumes
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.nodes import has_left, is_lost
from swarmnet.core.orchestrator.slots.volumes.copies import Copies, Copy
from swarmnet.core.orchestrator.slots.volumes.homes import Homes, SlotName
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_slot, name_on, slot_task, volumes_on
from swarmnet.core.orchestrator.slots.volumes.twins import are_twins, find_twin, twin_reason
from swarmnet.core.orchestrator.tasks import is_placed
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.lists import first_few

_MAX_LISTED: Final = 8


class Found(NamedTuple):
    """The nodes that have a task's data. If `is_required`, the task waits rather than start elsewhere."""

    nodes: Sequence[types.Node]
    is_required: bool


class Fresh(NamedTuple):
    """The task has no data yet. It must keep off the nodes in `avoid`, for the reason in `advice`."""

    avoid: frozenset[str] = frozenset()
    advice: str = ""


class Blocked(NamedTuple):
    """The task must not start. If there are `choices`, an operator can end the wait by choosing one."""

    reason: str
    choices: Sequence[Copy] = ()


class _Match(IntEnum):
    """How likely an unused copy is to have a slot's newest data."""

    LEFT_BEHIND = auto()
    ANY = auto()
    SAME_NUMBER = auto()
    OWN = auto()


def is_single(spec: types.ServiceSpec) -> bool:
    return spec.mode == types.SERVICE_MODE_REPLICATED and spec.replicas == 1


def seeks_copies(spec: types.ServiceSpec) -> bool:
    """Report whether other services and the workers' records can affect where a service's tasks go."""
    return spec.stateful or is_single(spec) or spec.mode == types.SERVICE_MODE_REPLICATED_JOB


def list_nodes(nodes: Iterable[types.Node]) -> str:
    names = sorted({each.meta.id: each.hostname for each in nodes}.values())
    return first_few(names, _MAX_LISTED)


class Search:
    """One search, for a pending task that has local volumes."""

    def __init__(
        self, transaction: Transaction, copies: Copies, task: types.Task, service: types.Service
    ) -> None:
        self._transaction, self._copies, self._task, self._service = transaction, copies, task, service
        self._spec = service.spec
        self._own = SlotName(service.spec.name, task.slot)
        self._homes = transaction.get_index(Homes)
        self._home = self._homes.of(task)
        self._written = {each.source for each in local_mounts(task.spec) if not each.read_only}

    def run(self) -> Found | Fresh | Blocked:
        result = self._find()
        if result is None:
            return self._fresh()
        if not isinstance(result, Found) or not result.is_required:
            return result
        obstacles = list(map(self._obstacle, result.nodes))
        free = [node for node, obstacle in zip(result.nodes, obstacles, strict=True) if not obstacle]
        return Found(free, is_required=True) if free else Blocked(obstacles[0])

    def _find(self) -> Found | Fresh | Blocked | None:
        task, stateful = self._task, self._spec.stateful
        if (given := self._transaction.peek(types.Node, task.node_id or task.chosen_node_id)) is not None:
            return Found([given], is_required=True)
        home = self.home_node()
        at_home = None if home is None else Found([home], stateful)
        if not seeks_copies(self._spec):
            return at_home
        is_guest = is_job(self._spec) or (is_single(self._spec) and not self._written)
        if is_guest and (joined := self._join_stateful() or self._join(self._copies.of(task))):
            return joined
        if home and self._home and not volumes_on(task, home).keys().isdisjoint(self._home.volumes):
            return at_home if is_guest or self._homes.is_certain(self._home) else self._recover(home)
        if not stateful and self._spec.replicas > 1:
            return at_home
        return self._find_unused() or at_home or self._join_for_reading()

    def home_node(self) -> types.Node | None:
        """Return the node of the slot's home, under its new id if its host has joined again."""
        node = self._transaction.peek(types.Node, self._home.node_id) if self._home else None
        if node is None or not has_left(node):
            return node
        return next((e.node for e in self._copies.of(self._task) if node.meta.id in e.former_node_ids), node)

    def _allowed(self, copies: Iterable[Copy]) -> list[Copy]:
        return [each for each in copies if allowed(self._task.spec.constraints, each.node)]

    # Jobs and readers

    def _join(self, copies: Iterable[Copy]) -> Found | None:
        """Return the nodes on which other services write to most of these copies."""
        used = _foremost([e for e in self._allowed(copies) if e.writers.keys() - {self._own}])
        counts = Counter(each.node.meta.id for each in used)
        most = max(counts.values(), default=0)
        return self._found([each for each in used if counts[each.node.meta.id] == most], is_required=False)

    def _join_for_reading(self) -> Found | None:
        """Return where a new single replica finds the volumes that it reads, unless it would share others."""
        read = (each for each in local_volumes(self._task.spec) if each not in self._written)
        copies = (each for source in read for each in self._copies.of_source(source, self._task))
        alone = (each for each in copies if not any(self._copies.on(self._task, each.node, written=True)))
        return self._join(alone) if is_single(self._spec) and not self._spec.stateful else None

    def _join_stateful(self) -> Found | Fresh | Blocked | None:
        """Return the nodes that have all the task's volumes that belong to stateful services."""
        needed: list[list[Copy]] = []
        for source in local_volumes(self._task.spec):
            if not isinstance(copies := self._stateful_copies(source), list):
                return copies
            needed += [copies] if copies else []
        counts = Counter(each.node.meta.id for copies in needed for each in copies)
        common = [each for copies in needed for each in copies if counts[each.node.meta.id] == len(needed)]
        if needed and not common:
            places = (f"{each[0].name} is on {list_nodes(e.node for e in each)}" for each in needed)
            return Blocked(
                f"no node has all its volumes: {', and '.join(places)}. Use one service for each node"
            )
        return self._found(common, is_required=True)

    def _stateful_copies(self, source: str) -> list[Copy] | Fresh | Blocked:
        """Return the current copies of a volume that the constraints allow, if it is a stateful service's."""
        copies = self._copies.of_source(source, self._task)
        owned = [e for e in copies if any(e.users[slot] for slot in e.users.keys() - {self._own})]
        if is_pinned(self._task.spec.constraints):
            return self._allowed(owned)
        current = _foremost([each for each in owned if each.writers] or owned)
        if not any(_is_active(each) or _first_slot(each) <= 1 for each in current):
            name = name_on(source, self._task, types.Node())
            for owner in (e for e in self._transaction.scan(types.Service) if self._will_write(e, name)):
                return self._copies_before_first_start(owner, source, copies)
        is_recovered = not all(each.is_certain for copy in current for each in copy.writers.values())
        if is_recovered and (unreported := self._unreported()):
            return self._await_reports(unreported, self._allowed(copies))
        rivals = self._allowed(owned if is_recovered else current)
        if any(count > 1 for count in Counter(e for copy in rivals for e in copy.users if e.slot).values()):
            return self._ambiguous(rivals)
        return self._allowed(current)

    def _copies_before_first_start(
        self, owner: types.Service, source: str, copies: Sequence[Copy]
    ) -> list[Copy] | Fresh | Blocked:
        """Return where a stateful service's first slot, which has no copy of its own, will look for one."""
        if owner.spec.mode == types.SERVICE_MODE_REPLICATED and not owner.spec.replicas:
            if usable := [each for each in copies if not (each.is_left_behind or each.writers)]:
                return self._allowed(usable)
            if source in self._written:  # a job may fill the volume for the service
                nodes = self._transaction.scan(types.Node)
                constraints = () if self._task.spec.constraints else owner.spec.constraints
                unfit = {each.meta.id for each in nodes if not allowed(constraints, each)}
                avoid = frozenset(each.node.meta.id for each in copies if each.writers) | unfit
                advice = f"service {owner.spec.name} could not use the volume on the other nodes"
                return Fresh(avoid, advice) if avoid else []
        name = name_on(source, self._task, types.Node())
        return Blocked(
            f"volume {name} belongs to the stateful service {owner.spec.name}, which has no node yet. Start "
            "that service, or constrain this one to a node"
        )

    def _will_write(self, service: types.Service, name: str) -> bool:
        spec = service.spec
        if not spec.stateful or is_job(spec) or service.meta.id == self._service.meta.id:
            return False
        slots = max(spec.replicas, 1) if any(map(depends_on_slot, local_volumes(spec))) else 1
        return any(volumes_on(slot_task(service, n + 1), types.Node()).get(name) for n in range(slots))

    def _found(self, copies: Iterable[Copy], *, is_required: bool) -> Found | None:
        """Return the nodes of these copies, or only the slot's home if that is among them."""
        nodes = {each.node.meta.id: each.node for each in copies}
        if self._home is not None and self._home.node_id in nodes and not is_lost(nodes[self._home.node_id]):
            nodes = {self._home.node_id: nodes[self._home.node_id]}
        return Found(list(nodes.values()), is_required or self._spec.stateful) if nodes else None

    # Slots without a home

    def _find_unused(self) -> Found | Blocked | None:
        """Return the node whose unused copies match the slot best."""
        copies = self._allowed(self._unused())
        if self._spec.stateful and (unreported := [e for e in self._unreported() if not is_lost(e)]):
            return self._await_reports(unreported, copies)
        matches = defaultdict[str, list[_Match]](list)
        for copy in sorted(copies, key=self._match, reverse=True):
            matches[copy.node.meta.id].append(self._match(copy))
        highest = max(matches.values(), default=None)
        best = [each for each in copies if matches[each.node.meta.id] == highest]
        found = self._found(best, is_required=False)
        return self._ambiguous(best) if found and found.is_required and found.nodes[1:] else found

    def _unused(self) -> list[Copy]:
        """Return the copies that the slot could take: of a job's input, or of what a service writes."""
        read = set(local_volumes(self._task.spec)) - self._written
        sources = (read or self._written) if is_job(self._spec) else (self._written or read)
        return [
            copy
            for source in sorted(sources)
            for copy in self._copies.of_source(source, self._task)
            if self._own in copy.users
            or not (self._is_in_use(copy) or (self._is_siblings(copy) and not depends_on_slot(source)))
        ]

    def _is_in_use(self, copy: Copy) -> bool:
        """Report whether another slot writes to a copy, unless this slot succeeds one that shared it."""
        if any(each.service == self._own.service for each in copy.writers):
            return True
        active = [each.service for each in copy.writers.values() if each.is_active]
        if self._spec.stateful and any(are_twins(self._service, each) for each in active):
            return False
        # A database that is in use gets a second writer only as the successor of one like it.
        guarded = any(each.spec.stateful for each in active)
        former = (
            (user, was) for user, was in copy.users.items() if not guarded or was == self._spec.stateful
        )
        return bool(active) and not any(self._succeeds(user, stateful=was) for user, was in former)

    def _succeeds(self, user: SlotName, *, stateful: bool) -> bool:
        """Report whether this slot may be a removed one under a new name."""
        stack = self._spec.labels.get(STACK_LABEL)
        is_related = (stateful and self._spec.stateful) or (stack and user.service.startswith(f"{stack}_"))
        return bool(is_related) and not self._transaction.named(types.Service, user.service)

    def _is_siblings(self, copy: Copy) -> bool:
        """Report whether a copy is due to another of the service's slots, by its number."""
        users = copy.users
        numbers = {e.slot for e in users if e.service == self._own.service} or {e.slot for e in users}
        return self._own.slot not in numbers and any(0 < each <= self._spec.replicas for each in numbers)

    def _match(self, copy: Copy) -> _Match:
        if self._own in copy.users:
            return _Match.OWN
        if any(each.slot == self._own.slot for each in copy.users):
            return _Match.SAME_NUMBER
        return _Match.LEFT_BEHIND if copy.is_left_behind else _Match.ANY

    def _fresh(self) -> Fresh:
        avoid, advice = set[str](), ""
        for source in self._written if self._spec.stateful and not is_job(self._spec) else ():
            for copy in self._allowed(self._copies.of_source(source, self._task)):
                twin = find_twin(copy, self._service, self._own.slot, is_resident=False)
                if twin or (self._is_siblings(copy) and not self._is_in_use(copy)):
                    avoid.add(copy.node.meta.id)
                    advice = twin_reason(copy, self._service, twin) if twin and not advice else advice
        return Fresh(frozenset(avoid), advice)

    # After a recovery

    def _recover(self, node: types.Node) -> Found | Blocked:
        """Return where a slot belongs that its recovered home was not running."""
        stateful, copies = self._spec.stateful, self._unused()
        running = [e for e in copies if self._own in e.recorded and e.name in e.node.recovered_in_use]
        is_moved = len({each.node.meta.id for each in running}) == 1 and not node.volumes_awaited
        if is_moved and self._allowed(running):
            return Found([running[0].node], stateful)
        if unreported := [each for each in self._unreported() if stateful or not is_lost(each)]:
            return self._await_reports(unreported, copies)
        others = [each for each in copies if each.node.meta.id != node.meta.id]
        return self._ambiguous(copies) if stateful and others else Found([node], stateful)

    def _unreported(self) -> list[types.Node]:
        return [e for e in self._transaction.scan(types.Node) if e.volumes_awaited and not has_left(e)]

    def _await_reports(self, nodes: Iterable[types.Node], copies: Sequence[Copy]) -> Blocked:
        reason = (
            f"the swarm was recovered, and {list_nodes(nodes)} may have newer data. The slot waits until "
            "those nodes have connected or are removed"
        )
        return Blocked(f"{reason}. Or {self._choice(copies)}" if copies else reason, copies)

    def _ambiguous(self, copies: Sequence[Copy]) -> Blocked:
        return Blocked(f"cannot tell which copy of its volume is current: {self._choice(copies)}", copies)

    def _choice(self, copies: Sequence[Copy]) -> str:
        names = sorted({each.name for each in copies})
        places = (f"{name} on {list_nodes(e.node for e in copies if e.name == name)}" for name in names)
        volume = "VOLUME" if names[1:] else names[0]
        command = f"swarmnet volume choose --node NODE {shlex.quote(volume)} {shlex.quote(str(self._own))}"
        return f"choose among {' and '.join(places)} with `{command}`"

    # Checks of the result

    def _obstacle(self, node: types.Node) -> str:
        """Return why the task must not start on the node that has its data, or an empty string."""
        if self._spec.stateful and not is_job(self._spec):
            used = self._last_volumes(node)
            for copy in self._copies.on(self._task, node, written=True):
                if twin := find_twin(copy, self._service, self._own.slot, is_resident=copy.name in used):
                    return twin_reason(copy, self._service, twin)
        for copy in self._copies.on(self._task, node):
            if any(copy.users.values()) and not copy.is_visible_to(self._task.spec):
                return (
                    f"volume {copy.name} on node {node.hostname} would be empty for image "
                    f"{self._task.spec.image}, because containers and processes have separate volumes. Use "
                    f"an image that runs like that of {min(copy.users)}: `host` and loaded images are "
                    "processes"
                )
        return ""

    def _last_volumes(self, node: types.Node) -> Collection[str]:
        """Return the volumes of the slot's last task, if that ran on this node."""
        if self._home is not None:
            return self._home.volumes if self.home_node() is node else ()
        earlier = self._transaction.get_index(Placement).in_slot(self._task) if not self._own.slot else ()
        return {name for each in filter(is_placed, earlier) for name in volumes_on(each, node)}


def _foremost(copies: list[Copy]) -> list[Copy]:
    """Return the copies whose writers are not scaled away, or else those of the slot that returns first."""
    first = min(map(_first_slot, copies), default=0)
    return list(filter(_is_active, copies)) or [each for each in copies if _first_slot(each) == first]


def _is_active(copy: Copy) -> bool:
    return any(each.is_active for each in copy.writers.values())


def _first_slot(copy: Copy) -> int:
    return min(each.slot for each in copy.users or copy.writers)
