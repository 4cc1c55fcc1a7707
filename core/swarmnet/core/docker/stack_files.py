"""What a deploy tells the managers about its stack file, so that they can keep services with their data.

`StackFile` in types.proto describes the fields.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import MAX_OMITTED_SERVICES
from swarmnet.core.orchestrator.mounts import is_single_writer, local_mounts, local_volumes
from swarmnet.core.orchestrator.storage import writable_mounts

_PER_SERVICE: Final = re.compile(r"\{\{[^}]*\.Service\.")
"""The placeholders with which one name means another volume in each service."""


def mount_sources(services: Iterable[types.Service]) -> dict[str, set[str]]:
    """Return the sources of each service's mounts, by service ID."""
    return {each.meta.id: _sources_of(each.spec) for each in services}


def stack_file(
    spec: types.ServiceSpec,
    *,
    omitted: Mapping[str, set[str]],
    listed: Mapping[str, set[str]],
    group: Sequence[types.ServiceSpec] = (),
) -> types.StackFile | None:
    """Return the StackFile to send with a service, or None if it has no data. `group` is its volume group."""
    if not writable_mounts(spec) and not local_volumes(spec):
        return None
    volumes = {name for each in group for name in _common_volumes(each)}
    constraints = {text for each in group for text in each.constraints}
    return types.StackFile(
        omitted=_ids_with_mounts(omitted, spec),
        listed=_ids_with_mounts(listed, spec),
        common_volumes=sorted(volumes)[:MAX_OMITTED_SERVICES],
        common_constraints=sorted(constraints)[:MAX_OMITTED_SERVICES],
    )


def volume_groups(specs: Iterable[types.ServiceSpec]) -> dict[str, list[types.ServiceSpec]]:
    """Group the single replicas that name a common volume, directly or through others.

    Return each service's group, by name. A service that shares no volume has none.
    """
    groups: list[tuple[set[str], list[types.ServiceSpec]]] = []
    for spec in specs:
        is_single = spec.mode == types.SERVICE_MODE_REPLICATED and spec.replicas <= 1
        if is_single and (volumes := _common_volumes(spec)):
            members = [spec]
            for joined in [each for each in groups if each[0] & volumes]:
                groups.remove(joined)
                volumes |= joined[0]
                members += joined[1]
            groups.append((volumes, members))
    return {spec.name: members for _, members in groups if len(members) > 1 for spec in members}


def may_be_stateful(spec: types.ServiceSpec) -> bool:
    """Report whether a service will be stateful, unless its worker finds that its volumes are shared."""
    return spec.stateful or (is_single_writer(spec) and not all(e.read_only for e in local_mounts(spec)))


@dataclass
class DockerDeploy:
    """What a `docker stack deploy` has shown of its file so far.

    It sends the file's services one by one, also unchanged ones. So of any two that the file has, the later
    one lists the earlier, which outweighs that the earlier one omits the later.
    """

    stack: str
    unsent: dict[str, set[str]]
    sent: dict[str, set[str]] = field(default_factory=dict)

    def stack_file(self, spec: types.ServiceSpec, service_id: str = "") -> types.StackFile | None:
        others = {id_: sources for id_, sources in self.unsent.items() if id_ != service_id}
        return stack_file(spec, omitted=others, listed=self.sent)

    def record(self, spec: types.ServiceSpec, service_id: str) -> None:
        """Note that the deploy has created or updated a service."""
        self.unsent.pop(service_id, None)
        self.sent[service_id] = _sources_of(spec)


def _sources_of(spec: types.ServiceSpec) -> set[str]:
    return {each.source for each in spec.mounts if each.source}


def _common_volumes(spec: types.ServiceSpec) -> set[str]:
    return {each for each in local_volumes(spec) if not _PER_SERVICE.search(each)}


def _ids_with_mounts(services: Mapping[str, set[str]], spec: types.ServiceSpec) -> list[str]:
    """Return as many IDs as the managers accept, preferring services that have a mount of `spec`."""
    own = _sources_of(spec)
    ranked = sorted((own.isdisjoint(sources), id_) for id_, sources in services.items() if sources)
    return sorted(id_ for _, id_ in ranked[:MAX_OMITTED_SERVICES])
