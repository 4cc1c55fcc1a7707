"""A deliberately faulty swarmnet-manager that lets senders switch to a key before receivers have it.

It replaces the managers in the experiment's last phase, to show that the measurement can fail.
"""

from collections.abc import Iterable, Mapping

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.rotation import Ack
from swarmnet.manager import main

_gated = rotation.waiting_for


def _ungated(scope: types.KeyScope, up: Iterable[str], acks: Mapping[str, Ack]) -> frozenset[str]:
    return frozenset() if scope.phase == rotation.PREPARE else _gated(scope, up, acks)


rotation.waiting_for = _ungated

if __name__ == "__main__":
    main.main()
