"""Placement constraints of services, as docker writes them: node.labels.zone==a, node.hostname!=w1."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.manager.cluster.roles import is_on_managers_host

_FORM: Final = re.compile(r"\s*(?P<key>[\w.-]+?)\s*(?P<operator>==|!=)\s*(?P<value>\S(?:.*\S)?)\s*")
_LABELS: Final = "node.labels."
_ENGINES: Final = "engine.labels."
_ROLES: Final = {types.ROLE_MANAGER: "manager", types.ROLE_WORKER: "worker"}
_PLATFORM: Final = "node.platform."
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
"""Go's names of architectures, which docker's users write, and the kernel's."""


@dataclass(frozen=True, slots=True)
class Constraint:
    text: str
    key: str
    equal: bool
    value: str

    def allows(self, node: types.Node) -> bool:
        """A label that the node does not have differs from every value. No node is chosen by a name that
        another worker had first (node_names.py). A worker on a manager's host has both roles."""
        if self.key == "node.hostname" and self.equal and node.name_taken:
            return False
        if self.key == "node.role" and is_on_managers_host(node) and self.equal is (self.value == "manager"):
            return True
        return (self._actual(node) == self.value) is self.equal

    def _actual(self, node: types.Node) -> str | None:
        if self.key.startswith(_LABELS):
            return node.labels.get(self.key.removeprefix(_LABELS))
        if self.key.startswith(_ENGINES):
            return node.capabilities.engine_labels.get(self.key.removeprefix(_ENGINES))
        if self.key == "node.role":
            return _ROLES.get(node.role)
        if self.key.startswith(_PLATFORM):
            has = node.capabilities
            return has.architecture if self.key.endswith("arch") else has.os or "linux"
        return node.meta.id if self.key == "node.id" else node.hostname


def parse_constraint(text: str) -> Constraint:
    """InvalidArgument for anything that is not of the form KEY==VALUE or KEY!=VALUE with a known key."""
    parts = _FORM.fullmatch(text)
    if parts is None:
        raise InvalidArgument(
            f"invalid constraint {text!r}",
            hint="Write it as KEY==VALUE or KEY!=VALUE, for example node.labels.zone==a.",
        )
    key, value = parts["key"], parts["value"]
    known = key in ("node.id", "node.hostname", "node.role", f"{_PLATFORM}os", f"{_PLATFORM}arch")
    if not known and not any(key.startswith(each) and len(key) > len(each) for each in (_LABELS, _ENGINES)):
        raise InvalidArgument(
            f"invalid constraint {text!r}: nothing is known as {key!r}",
            hint="Use node.id, node.hostname, node.role, node.platform.os, node.platform.arch, "
            "node.labels.NAME or engine.labels.NAME.",
        )
    if key.startswith(_PLATFORM):
        value = _MACHINES.get(value.lower(), value.lower())
    return Constraint(text, key, parts["operator"] == "==", value)


def allowed(constraints: Sequence[str], node: types.Node) -> bool:
    """Whether the node meets all of them; they were checked when they came in."""
    return not constraints or all(each.allows(node) for each in _parsed(tuple(constraints)))


@lru_cache(1024)
def _parsed(texts: tuple[str, ...]) -> tuple[Constraint, ...]:
    return parse_constraints(texts)


def parse_constraints(texts: Iterable[str]) -> tuple[Constraint, ...]:
    return tuple(parse_constraint(text) for text in texts)
