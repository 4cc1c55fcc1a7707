"""The images that workers must not collect. All get the same set, since a rollback may use any node."""

from collections import Counter
from collections.abc import Iterable

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.image_names import HOST, pinned


class KeptImages:
    """The images of all services' current and previous specs."""

    def __init__(self, services: Iterable[types.Service]) -> None:
        self._of_service = {each.meta.id: _images_of(each) for each in services}
        self._users = Counter(name for names in self._of_service.values() for name in names)
        self.names = frozenset(self._users)

    def replace(self, service_id: str, new: types.Service | None) -> bool:
        """Apply a service's change, and report whether `names` changed."""
        before, after = self._of_service.pop(service_id, set()), _images_of(new)
        if after:
            self._of_service[service_id] = after
        self._users.update(after)
        self._users.subtract(before)
        unused = [each for each in before if not self._users[each]]
        for each in unused:
            del self._users[each]
        if not unused and after <= self.names:
            return False
        self.names = frozenset(self._users)
        return True


def _images_of(service: types.Service | None) -> set[str]:
    if service is None or service.spec.mesh:
        return set()
    specs = service.spec, service.previous_spec
    return {pinned(each.image, each.image_digest) for each in specs} - {"", HOST}
