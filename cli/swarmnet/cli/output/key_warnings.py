"""Warnings about the nodes that key rotations leave out, or will."""

from collections.abc import Iterable, Iterator, Mapping

from swarmnet.api.v1 import control_pb2
from swarmnet.core.network.keys.down_holders import describe_standing, urgency
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.text.lists import first_few


def describe_skipped(views: Iterable[control_pb2.KeyView], hostnames: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each scope and cause, naming the skipped nodes that `describe_down` omits."""
    for view in views:
        by_reason: dict[str, list[str]] = {}
        down = {each.node_id for each in view.down if view.encrypts_traffic}
        for id_, reason in skipped(view.scope.epochs).items():
            if id_ not in down:
                by_reason.setdefault(reason, []).append(hostnames.get(id_, id_))
        for reason, nodes in by_reason.items():
            yield f"the key of {view.name} was rotated without {first_few(sorted(nodes))}: {reason}"


def describe_down(views: Iterable[control_pb2.KeyView]) -> Iterator[str]:
    """Yield a line for each encrypted network and standing of its down nodes, the most urgent first."""
    down = [(each, view.name) for view in views if view.encrypts_traffic for each in view.down]
    by_standing: dict[str, list[str]] = {}
    for holder, network in sorted(down, key=lambda each: urgency(each[0])):
        by_standing.setdefault(describe_standing(holder, network), []).append(holder.hostname)
    for text, nodes in by_standing.items():
        yield f"{first_few(sorted(nodes))} {'are' if nodes[1:] else 'is'} down and {text}"
