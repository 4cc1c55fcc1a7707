"""Placement constraints in docker's syntax, such as node.labels.zone==a or node.hostname!=w1."""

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
_ENGINE_LABELS: Final = "engine.labels."
_ROLES: Final = {types.ROLE_MANAGER: "manager", types.ROLE_WORKER: "worker"}
_PLATFORM: Final = "node.platform."
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
"""The kernel's architecture names by their Go names, which docker users write."""


@dataclass(frozen=True, slots=True)
class Constraint:
    text: str
    key: str
    equal: bool
    value: str

    def allows(self, node: types.Node) -> bool:
        """Report whether a node satisfies the constraint.

        A missing label differs from every value. `node.hostname==` never matches a node whose name another
        worker had first (node_names.py). A worker on a manager's host has both roles.
        """
        if self.key == "node.hostname" and self.equal and node.name_taken:
            return False
        if self.key == "node.role" and is_on_managers_host(node) and self.equal is (self.value == "manager"):
            return True
        return (self._actual(node) == self.value) is self.equal

    def _actual(self, node: types.Node) -> str | None:
        if self.key.startswith(_LABELS):
            return node.labels.get(self.key.removeprefix(_LABELS))
        if self.key.startswith(_ENGINE_LABELS):
            return node.capabilities.engine_labels.get(self.key.removeprefix(_ENGINE_LABELS))
        if self.key == "node.role":
            return _ROLES.get(node.role)
        if self.key.startswith(_PLATFORM):
            capabilities = node.capabilities
            return capabilities.architecture if self.key.endswith("arch") else capabilities.os or "linux"
        return node.meta.id if self.key == "node.id" else node.hostname


def parse_constraint(text: str) -> Constraint:
    """Parse KEY==VALUE or KEY!=VALUE. Raise InvalidArgument for any other syntax or an unknown key."""
    parts = _FORM.fullmatch(text)
    if parts is None:
        raise InvalidArgument(
            f"invalid constraint {text!r}",
            hint="Write it as KEY==VALUE or KEY!=VALUE, for example node.labels.zone==a.",
        )
    key, value = parts["key"], parts["value"]
    known = key in ("node.id", "node.hostname", "node.role", f"{_PLATFORM}os", f"{_PLATFORM}arch")
    if not known and not any(
        key.startswith(each) and len(key) > len(each) for each in (_LABELS, _ENGINE_LABELS)
    ):
        raise InvalidArgument(
            f"invalid constraint {text!r}: unknown key {key!r}",
            hint="Use node.id, node.hostname, node.role, node.platform.os, node.platform.arch, "
            "node.labels.NAME or engine.labels.NAME.",
        )
    if key.startswith(_PLATFORM):
        value = _MACHINES.get(value.lower(), value.lower())
    return Constraint(text, key, parts["operator"] == "==", value)


def allowed(constraints: Sequence[str], node: types.Node) -> bool:
    """Report whether a node satisfies all constraints, which must already be validated."""
    return not constraints or all(each.allows(node) for each in _parsed(tuple(constraints)))


@lru_cache(1024)
def _parsed(texts: tuple[str, ...]) -> tuple[Constraint, ...]:
    return parse_constraints(texts)


def parse_constraints(texts: Iterable[str]) -> tuple[Constraint, ...]:
    return tuple(parse_constraint(text) for text in texts)
