"""How far a network is encrypted, and what to tell operators meanwhile. steps.py moves it forward."""

import shlex
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

from swarmnet.api.v1 import types_pb2 as types

_MAX_NAMED: Final = 5


class Stage(IntEnum):
    """What a node does with a network's packets."""

    PLAIN = 0
    PREPARED = 1
    """It sends plaintext, and accepts ESP too."""
    SWITCHED = 2
    """It sends ESP, and accepts plaintext too."""
    ENCRYPTED = 3


PHASES: Final = {
    Stage.PREPARED: types.ROTATION_PHASE_PREPARE,
    Stage.SWITCHED: types.ROTATION_PHASE_SWITCH,
    Stage.ENCRYPTED: types.ROTATION_PHASE_RETIRE,
}
_STAGES: Final = {phase: stage for stage, phase in PHASES.items()}
_PHASE_WORDS: Final = {
    types.ROTATION_PHASE_PREPARE: "prepare",
    types.ROTATION_PHASE_SWITCH: "switch",
    types.ROTATION_PHASE_RETIRE: "retire",
    types.ROTATION_PHASE_STABLE: "incomplete",
}


def stage_of(network: types.Network) -> Stage:
    """Return the stage that the network's nodes are told to have."""
    if network.HasField("encrypting"):
        return _STAGES.get(network.encrypting.phase, Stage.ENCRYPTED)
    return Stage.ENCRYPTED if network.encrypted else Stage.PLAIN


def needs_esp(network: types.Network) -> bool:
    """Report whether a network is encrypted, or being encrypted."""
    return network.encrypted or network.HasField("encrypting")


def progress_word(network: types.Network) -> str:
    """Return "off", "prepare", "switch", "retire", "incomplete" or "on"."""
    if network.HasField("encrypting"):
        return _PHASE_WORDS.get(network.encrypting.phase, "incomplete")
    return "on" if network.encrypted else "off"


def describe_awaited(network: types.Network) -> Iterator[str]:
    """Yield a line for each of the first few nodes that a network's encryption waits for."""
    awaited = network.encrypting.awaited
    yield from (f"{each.hostname} {each.reason}" for each in awaited[:_MAX_NAMED])
    if len(awaited) > _MAX_NAMED:
        yield f"and {len(awaited) - _MAX_NAMED} more"


def describe_unfinished(network: types.Network) -> tuple[str, str]:
    """Return why a network that is being encrypted is not encrypted yet, and what to do."""
    causes = "; ".join(describe_awaited(network))
    message = f"network {network.name} is not encrypted yet ({progress_word(network)})"
    if stage_of(network) is Stage.PREPARED:
        cancel = f"swarmnet network update --opt encrypted=false {network.name}"
        fix = f"Its traffic continues in plaintext. Correct any cause, or cancel with `{cancel}`."
    elif down := [each.node_id for each in network.encrypting.awaited if each.down]:
        fix = (
            f"Start that worker. If its host is off for good, run `swarmnet node rm {shlex.quote(down[0])}`."
        )
    else:
        fix = (
            "Wait. If a node stays listed, run `swarmnet doctor` on its host, "
            "or `swarmnet node rm --force` if it no longer belongs to the swarm."
        )
    return f"{message}: {causes}" if causes else message, fix
