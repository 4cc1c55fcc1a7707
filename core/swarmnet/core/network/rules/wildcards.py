"""The wildcard rules that stand for many suggested egress rules below one domain."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.rules import egress_policy
from swarmnet.core.network.rules.shared_domains import is_shared

MANY: Final = 16


def with_wildcards(rules: Sequence[types.EgressRule]) -> list[tuple[types.EgressRule, int]]:
    """Replace MANY or more name rules with the same ports by `*.DOMAIN`, for the longest such domain.

    Return each resulting rule with the number of rules that it stands for.
    """
    counts = {(each.destination, each.protocol, each.first_port): 1 for each in rules}
    names = {each.destination for each in rules if not egress_policy.network_of(each.destination)}
    for depth in range(max((each.count(".") for each in names), default=0), 1, -1):
        below = defaultdict(list)
        for key in counts:
            if (key[0] in names or key[0].startswith("*.")) and len(labels := key[0].split(".")) > depth:
                below[(".".join(("*", *labels[-depth:])), *key[1:])].append(key)
        for wildcard, members in below.items():
            if len(members) >= MANY and not is_shared(wildcard[0].removeprefix("*.")):
                counts[wildcard] = sum(map(counts.pop, members))
    return [
        (types.EgressRule(destination=destination, protocol=protocol, first_port=port), count)
        for (destination, protocol, port), count in counts.items()
    ]
