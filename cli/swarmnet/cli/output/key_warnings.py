"""Warnings about the nodes that key rotations leave out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from swarmnet.api.v1 import control_pb2
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.text.lists import first_few


def describe_skipped(views: Iterable[control_pb2.KeyView], hostnames: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each scope and cause, naming the nodes that its key was rotated without."""
    for view in views:
        by_reason: dict[str, list[str]] = {}
        for id_, reason in skipped(view.scope.epochs).items():
            by_reason.setdefault(reason, []).append(hostnames.get(id_, id_))
        for reason, nodes in by_reason.items():
            yield f"the key of {view.name} was rotated without {first_few(sorted(nodes))}: {reason}"
