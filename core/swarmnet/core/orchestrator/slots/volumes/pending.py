"""A pending task's view of its data, which the recovery's gate, the search and the obstacles share."""

from collections.abc import Collection, Iterable
from functools import cached_property

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.modes import is_job, is_single
from swarmnet.core.orchestrator.mounts import is_single_writer, local_mounts, local_volumes
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.nodes import has_left, is_lost, may_keep
from swarmnet.core.orchestrator.slots.volumes import names
from swarmnet.core.orchestrator.slots.volumes.copies import Copies, Copy
from swarmnet.core.orchestrator.slots.volumes.homes import Homes
from swarmnet.core.orchestrator.slots.volumes.names import SlotName, is_written_by, volumes_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import Found
from swarmnet.core.orchestrator.slots.volumes.protection import Protection, protection_of, service_of
from swarmnet.core.store.state import Transaction


def seeks_copies(spec: types.ServiceSpec) -> bool:
    """False for ordinary replicas, which return to their own copies, and otherwise spread."""
    return spec.stateful or is_single(spec) or spec.mode == types.SERVICE_MODE_REPLICATED_JOB


class PendingTask:
    """A task that needs a node. `task` lacks the named volumes that are shared, and `spec` is current."""

    def __init__(self, transaction: Transaction, copies: Copies, task: types.Task) -> None:
        self.transaction, self.copies, self.homes = transaction, copies, transaction.get_index(Homes)
        self.task, self.mounts, self.home = self.homes.own_part(task), task.spec.mounts, self.homes.of(task)
        self.service = service_of(transaction, task)
        self.spec, self.slot = self.service.spec, SlotName(self.service.spec.name, task.slot)
        self.written = {mount.source for mount in local_mounts(self.task.spec) if not mount.read_only}
        self.read = set(local_volumes(self.task.spec)) - self.written
        self.has_new_rules = is_enabled(transaction, Feature.SINGLE_WRITERS)
        self.protection = protection_of(transaction, self.service)
        self.is_stateful = self.protection is Protection.STATEFUL
        # A job or a single reader goes to another service's data.
        self.is_follower = is_job(self.spec) or (is_single(self.spec) and not self.written)
        self.seeks_copies = seeks_copies(self.spec)
        has_directories = self.protection >= Protection.STAYS and is_single_writer(self.spec)
        self.directories = self.homes.directories.own(task) if has_directories and self.has_new_rules else []

    def is_protected(self, level: Protection) -> bool:
        """Report whether the task has at least this protection. A job has none: it may be restoring data."""
        return (Protection.NONE if is_job(self.spec) else self.protection) >= level

    @cached_property
    def in_slot(self) -> list[types.Task]:
        return self.transaction.get_index(Placement).in_slot(self.task)

    @cached_property
    def home_node(self) -> types.Node | None:
        """The node of the slot's home, under its new id if its host has joined again."""
        node = self.transaction.peek(types.Node, self.home.node_id) if self.home else None
        if node is None or not has_left(node):
            return node
        rejoined = (copy.node for copy in self.copies.of(self.task) if node.meta.id in copy.former_node_ids)
        return next(rejoined, node)

    def last_volumes(self, node: types.Node) -> Collection[str]:
        """Return the volumes of the slot's last task, if that ran on this node."""
        if self.home is not None:
            is_home = self.home_node is not None and self.home_node.meta.id == node.meta.id
            return self.home.volumes if is_home else ()
        # A global slot has no home, but only one node.
        earlier = () if self.slot.slot else filter(was_assigned, self.in_slot)
        return {name for task in earlier for name in volumes_on(task, node)}

    @property
    def uses_last_volumes(self) -> bool:
        """True if the task mounts one of the volumes that its slot last used."""
        if self.home is None:
            return False
        if self.home_node is None and any(map(names.depends_on_node, self.written)):
            return True  # the names were those of a node that has been removed
        return not volumes_on(self.task, self.home_node or types.Node()).keys().isdisjoint(self.home.volumes)

    @property
    def may_have_moved(self) -> bool:
        """True if its home dates from before a recovery, and was not running it then."""
        return self.home is not None and not self.homes.is_certain(self.home, self.slot.service)

    @property
    def has_lost_its_node(self) -> bool:
        """True if the node with a stateful slot's current copy was removed."""
        home_id = self.home.node_id if self.home and self.uses_last_volumes else ""
        node_ids = filter(None, (home_id, self.stored_choice.node_id))
        is_removed = any(self.transaction.peek(types.Node, each) is None for each in node_ids)
        is_writer = bool(self.written) and self.is_protected(Protection.STATEFUL)
        return is_removed and is_writer and self.has_new_rules

    @cached_property
    def stored_choice(self) -> types.ChosenCopy:
        current, choices = (self.task.slot, self.homes.last_task_id(self.task)), self.service.chosen_copies
        return next((e for e in choices if (e.slot, e.after_task_id) == current), types.ChosenCopy())

    @cached_property
    def early_choice(self) -> str:
        """The id of the node that was chosen while the slot was scaled away, until a task has used it."""
        node = self.transaction.peek(types.Node, self.stored_choice.node_id)
        if node is None or not allowed(self.task.spec.constraints, node):
            return ""
        return node.meta.id if self.directories or any(self.copies.on(self.task, node)) else ""

    @property
    def chosen_node_id(self) -> str:
        return self.task.chosen_node_id or self.early_choice

    def copies_of(self, sources: Iterable[str]) -> list[Copy]:
        return [copy for source in sorted(sources) for copy in self.copies.of_source(source, self.task)]

    def unmountable_copies(self, mount: types.Mount, node: types.Node | None) -> list[Copy]:
        """Return the copies, on a node or with None on any, with data that the task cannot mount."""
        found = list[Copy]()
        for each in self.copies.workers if node is None else [node]:
            copy = self.copies.named(name := names.name_on(mount.source, self.task, each)).get(each.meta.id)
            if copy and not copy.is_mountable_by(self.task.spec):
                found.append(copy)
            if records := self.homes.reports.out_of_reach.on(name, each.meta.id):
                found.append(Copy(name, each, records, is_out_of_reach=True))
        if not found or mount.volume_options:
            return []
        # A service that has data under another executor has only the name in common with these.
        executors = {record.docker for copy in found for record in copy.records}
        records = [e for copy in self.copies_of([mount.source]) for e in (*copy.records, *copy.missing)]
        has_other_data = is_written_by(self.spec, [each for each in records if executors != {each.docker}])
        return [copy for copy in found if not has_other_data or is_written_by(self.spec, copy.records)]

    def allowed(self, copies: Iterable[Copy]) -> list[Copy]:
        return [copy for copy in copies if allowed(self.task.spec.constraints, copy.node)]

    def found(self, copies: Iterable[Copy], *, is_required: bool = False) -> Found | None:
        """Return the nodes of these copies, or only the slot's home if that is a usable one of them."""
        nodes = {copy.node.meta.id: copy.node for copy in copies}
        home = nodes.get(self.home.node_id) if self.home else None
        is_required = is_required or self.is_stateful
        if home is not None and not is_lost(home) and (is_required or may_keep(home, self.task.spec)):
            return Found([home], is_required)
        return Found(list(nodes.values()), is_required) if nodes else None
