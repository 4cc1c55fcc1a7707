"""A stack: the checked and merged contents of its files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from swarmnet.core.docker.compose.context import MAX_OBJECTS, SPLIT_HINT, Location, StackContext
from swarmnet.core.docker.compose.interpolation import escape_dollars
from swarmnet.core.docker.compose.merging import merge_service
from swarmnet.core.docker.compose.schema import DEPRECATED, IGNORED, read_file
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument

KINDS: Final = ("networks", "volumes", "secrets", "configs")


@dataclass
class Stack:
    """A stack's definitions in the long syntax: `services` by name, and other `objects` by kind and name."""

    services: dict[str, Document] = field(default_factory=dict)
    objects: dict[str, dict[str, Document]] = field(default_factory=lambda: {kind: {} for kind in KINDS})
    warnings: list[str] = field(default_factory=list)

    def document(self) -> Document:
        """Return the stack as the contents of one equivalent stack file."""
        sections = {"services": self.services, **self.objects}
        return {name: escape_dollars(value) for name, value in sections.items() if value}


def read_stack(files: Iterable[Any], context: StackContext) -> Stack:
    """Build a stack from parsed YAML files, each overriding the earlier ones.

    Raise InvalidArgument if a file is invalid.
    """
    stack = Stack()
    at = Location(context, warnings=stack.warnings)
    for given in files:
        file = read_file(given, at)
        for name, service in file.get("services", {}).items():
            stack.services[name] = merge_service(
                stack.services.get(name, {}), service, at / "services" / name
            )
        for kind, definitions in stack.objects.items():
            for name, definition in file.get(kind, {}).items():
                _check_replacement(definitions.get(name, {}), definition, at / kind / name)
                definitions[name] = definition
    if not stack.services:
        raise InvalidArgument("the stack has no services", hint="Define at least one under `services`.")
    if sum(map(len, (stack.services, *stack.objects.values()))) > MAX_OBJECTS:
        raise InvalidArgument(f"the stack defines more than {MAX_OBJECTS} objects", hint=SPLIT_HINT)
    return stack


def is_external(definition: Document) -> bool:
    return definition.get("external", False) is not False


def _check_replacement(before: Document, after: Document, at: Location) -> None:
    """Warn about the keys lost when a later file redefines a network, volume, secret or config.

    Raise InvalidArgument if `encrypted`, `policy` or `internal` is lost. An external `after` is not checked.
    """
    if is_external(after):
        return
    old, new = ({*each, *each.get("driver_opts", ())} for each in (before, after))
    if lost := sorted(old - new):
        message = f"a later file replaces the whole definition, as in docker, and drops {', '.join(lost)}"
        if {"encrypted", "policy", "internal"}.intersection(lost):
            raise InvalidArgument(f"{at}: {message}", hint="Set these keys in the later file too.")
        at.warn(message)


def ignored_key_warnings(stack: Stack) -> list[str]:
    """Return the docker CLI's warnings about the unsupported and deprecated keys that the stack uses."""
    used = {key for service in stack.services.values() for key in service}
    lines = list(_external_name_warnings(stack))
    if found := sorted(used & set(IGNORED)):
        lines.append(f"Ignoring unsupported options: {', '.join(found)}")
    if old := [f"{key}: {why}" for key, why in DEPRECATED.items() if key in used]:
        lines.append("\n\n".join(("Ignoring deprecated options:", *old)))
    return lines


def _external_name_warnings(stack: Stack) -> Iterator[str]:
    for kind, definitions in stack.objects.items():
        noun = kind.removesuffix("s")
        for key, value in definitions.items():
            if isinstance(value.get("external"), dict):
                yield f"{noun} {key}: {noun}.external.name is deprecated in favor of {noun}.name"
