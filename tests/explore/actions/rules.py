"""Random policy rules, and the effect of the options that add and remove them."""

import re
from collections.abc import Iterable
from typing import Final

from tests.explore.actions.action import Dice
from tests.explore.model.state import (
    ATTACHED,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    ROTATING_NAME,
    SERVICES,
    STACK,
    require,
)

PORT_FORMS: Final = (
    (":80", ":81", ":80/udp", ":81/udp"),
    (":79-80", ":81-90", ":80-81", ":70-79", ":82-90", ":64-80/udp", ":81-82/udp", ":80-81/udp"),
    (":tcp", ":udp", ":icmp", ""),
)
"""The ports of rules, by form. The ranges end at and just beside the ports that are probed."""


def draw_ports(dice: Dice) -> str:
    return dice.pick(dice.pick(PORT_FORMS))


def draw_source(dice: Dice, networks: Iterable[str] = ()) -> str:
    source = dice.pick([*SERVICES, "*", "*", ATTACHED, f"{STACK}_*"])
    ports = draw_ports(dice)
    return source + ports + (f"@{dice.pick(networks)}" if networks and dice.chance(0.2) else "")


def draw_destination(dice: Dice) -> str:
    if dice.chance(0.5):
        near_misses = ["10.133.0.28/31", f"*.{ROTATING_NAME}", ROTATING_NAME.partition(".")[2]]
        place = dice.pick([OUTSIDE_ADDRESS, "10.133.0.30/31", OUTSIDE_NAME, ROTATING_NAME, *near_misses])
        return place + draw_ports(dice)
    outside = [f"{OUTSIDE_ADDRESS}:80", f"{OUTSIDE_ADDRESS}:81/udp", f"{OUTSIDE_NAME}:81"]
    rotating = [f"{ROTATING_NAME}:80", f"*.{ROTATING_NAME.partition('.')[2]}:tcp"]
    return dice.pick([*outside, *rotating, "10.133.0.0/24", "10.133.0.16/29:8080-8081"])


def draw_edit(dice: Dice, option: str, rules: set[str], new: str) -> str:
    """Return the option that adds the new rule, or one that removes an existing rule."""
    return f"--{option}-rm={dice.pick(rules)}" if rules and dice.chance(0.4) else f"--{option}-add={new}"


def edit(rules: set[str], option: str, rule: str) -> None:
    """Apply an option. Removing a bare source or destination removes all of its rules."""
    if option.endswith("-rm"):
        require(rule in rules)
        rules -= {each for each in rules if rule in (each, re.split(r":|(?<=.)@", each)[0])}
    else:
        require(rule not in rules)
        rules.add(rule)
