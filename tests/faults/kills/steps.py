"""The sequence of desired states that the killed worker applies: keys rotate, and tasks start and stop."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any

from tests.kernel.hosts import NETWORK, PORT, VNI, epoch
from tests.unit.datapath_cases import remote

from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    LocalEndpoint,
    Peer,
)
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys.epochs import Role, epochs

NUMBERS = {"w1": 1, "w2": 2}


def underlay(name: str) -> str:
    return f"10.133.0.{NUMBERS[name]}"


def ip(name: str, slot: int) -> str:
    return f"10.0.1.{10 * NUMBERS[name] + slot}"


def task_id(name: str, slot: int) -> str:
    return f"task{NUMBERS[name]}{slot}".ljust(25, "x")


@dataclass(frozen=True, slots=True)
class Step:
    """A desired state: the live epochs of one network, and the number of tasks on each of two workers."""

    live: tuple[tuple[int, Role], ...]
    slots: int

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Step:
        return cls(tuple((number, Role(role)) for number, role in fields["epochs"]), fields["slots"])

    def to_json(self) -> dict[str, Any]:
        return {"epochs": [(number, role.value) for number, role in self.live], "slots": self.slots}

    def desired(self, name: str) -> Desired:
        (other,) = set(NUMBERS) - {name}
        slots = range(1, self.slots + 1)
        network = DesiredNetwork(
            id=NETWORK,
            index=1,
            vni=VNI,
            port=PORT,
            encrypted=True,
            subnets=("10.0.1.0/24",),
            peers=(Peer(other, NUMBERS[other], underlay(other)),),
            epochs=epochs(NETWORK, [epoch(number, role) for number, role in self.live]),
            endpoints=tuple(remote(ip(other, slot), other) for slot in slots),
        )
        tasks = tuple(
            DesiredSandbox(
                task_id(name, slot),
                (LocalEndpoint(NETWORK, (f"{ip(name, slot)}/24",), mac_of(ip(name, slot))),),
            )
            for slot in slots
        )
        return Desired(name, NUMBERS[name], underlay(name), (network,), tasks)


def generate_steps() -> Iterator[Step]:
    """Yield an endless series of three-step rotations, with a second task in every other step."""
    for number in count(1):
        phases = (
            ((number, Role.CURRENT),),
            ((number, Role.CURRENT), (number + 1, Role.NEXT)),
            ((number, Role.PREVIOUS), (number + 1, Role.CURRENT)),
        )
        for at, live in enumerate(phases):
            yield Step(live, 1 + (number + at) % 2)
