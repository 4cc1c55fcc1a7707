"""A stack: the checked and merged contents of its files."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from swarmnet.core.docker.compose.context import Location, StackContext
from swarmnet.core.docker.compose.interpolation import escape_dollars
from swarmnet.core.docker.compose.merging import lacks_file, merge_definition, merge_service
from swarmnet.core.docker.compose.schema import DEPRECATED, IGNORED, read_definition, read_file
from swarmnet.core.docker.compose.security_options import forbids_new_privileges, ignored_entries
from swarmnet.core.docker.compose.specs import networks_of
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
    contents = [read_file(each, at) for each in files]
    for name, values in _entries(contents, "services").items():
        if (service := _read_service(name, values, at / "services" / name)) is not None:
            stack.services[name] = service
    if not stack.services:
        raise InvalidArgument("the stack has no services", hint="Define at least one under `services`.")
    for kind, definitions in stack.objects.items():
        used = {name for each in stack.services.values() for name in _references(each, kind)}
        for name, values in _entries(contents, kind).items():
            optional = name not in used and (kind == "networks" or name.startswith("x-"))
            if (definition := _read_object(kind, values, at / kind / name, optional=optional)) is not None:
                definitions[name] = definition
    return stack


def _entries(files: list[Document], section: str) -> dict[str, list[Any]]:
    """Return each name in a section with its values, in the order of the files."""
    entries: dict[str, list[Any]] = {}
    for file in files:
        for name, value in file.get(section, {}).items():
            entries.setdefault(name, []).append(value)
    return entries


def _references(service: Document, kind: str) -> Iterable[str]:
    if kind == "networks":
        return networks_of(service)
    return (each.get("source", "") for each in service.get(kind, ()))


def _read_service(name: str, values: list[Any], at: Location) -> Document | None:
    """Return a merged service, or None for an `x-` extension."""
    if name.startswith("x-") and not any(isinstance(each, dict) and "image" in each for each in values):
        at.warn("has no image and is skipped as an extension, but docker would take it for a service")
        return None
    service: Document = {}
    for value in values:
        service = merge_service(service, read_definition("services", value, at), at)
    return service


def _read_object(kind: str, values: list[Any], at: Location, *, optional: bool) -> Document | None:
    """Return a merged network, volume, secret or config, or None if it is `optional` and invalid."""
    definition: Document = {}
    try:
        for value in values:
            definition = merge_definition(kind, definition, read_definition(kind, value, at), at)
    except InvalidArgument as error:
        if not optional:
            raise
        at.warn(f"is unused and skipped: {error.message}")
        return None
    if optional and lacks_file(kind, definition):
        at.warn("is unused and skipped: it has no file")
        return None
    return definition


def ignored_key_warnings(stack: Stack) -> list[str]:
    """Return the docker CLI's warnings about the unsupported and deprecated keys that the stack uses."""
    used = {key for service in stack.services.values() for key in service}
    lines = list(_external_name_warnings(stack))
    ignored = [(name, entry) for name, each in stack.services.items() for entry in ignored_entries(each)]
    if not ignored or any(map(forbids_new_privileges, stack.services.values())):
        used.discard("security_opt")  # docker's warning would deny the entries that count
        lines += (f"Ignoring security_opt {entry!r} of service {name}" for name, entry in ignored)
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
