"""The options of docker's json-file and local log drivers: rotation, and the attributes of each line."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.orchestrator.templates import TemplateContext, expand
from swarmnet.core.text.quantities import size_bytes

FILE_DRIVERS: Final = ("", "json-file", "local")
"""The log drivers that write files on the node. All other drivers need a Docker engine."""
MAX_ATTRIBUTES_BYTES: Final = 8 * 1024
"""The size limit of a task's encoded attributes. A log's readers expect records of at most 32 KiB."""
_MAX_FILES: Final = 1000
_ROTATION_OPTIONS: Final = ("max-size", "max-file")
_REGEX_OPTIONS: Final = ("labels-regex", "env-regex")
_ATTRIBUTE_OPTIONS: Final = ("tag", "labels", "env", *_REGEX_OPTIONS)
_SHORT_ID_LENGTH: Final = 12
_GO_ONLY: Final = re.compile(r"\[:\^?[a-z]+:\]|\)[*+{]")
"""A POSIX class, which Python misreads, or a repeated group, on which it can take exponential time."""


class Rotation(NamedTuple):
    """The size and number of a task's log files. None selects the node's default."""

    size_bytes: int | None
    files: int | None


def rotation(driver: types.LogDriver) -> Rotation:
    """Parse a log driver's max-size and max-file options. Raise InvalidArgument for an invalid value."""
    size, files = driver.options.get("max-size"), driver.options.get("max-file")
    max_bytes = size_bytes(size, base=1000) if size is not None else None
    if size is not None and not max_bytes:
        raise InvalidArgument(f"invalid max-size {size!r}", hint="Use a size such as 10m.")
    if files is not None and not (
        files.isascii() and files.isdecimal() and len(files) < 5 and 0 < int(files) <= _MAX_FILES
    ):
        raise InvalidArgument(f"invalid max-file {files!r}", hint=f"Use a number from 1 to {_MAX_FILES}.")
    return Rotation(max_bytes, int(files) if files is not None else None)


@dataclass(frozen=True, slots=True)
class Source:
    """The facts about a task that attributes can show. A later variable overrides an earlier one."""

    task_id: str = ""
    name: str = ""
    image: str = ""
    image_id: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    variables: Sequence[str] = field(default=(), repr=False)


def has_attributes(driver: types.LogDriver) -> bool:
    """Report whether a file driver has an option that adds attributes to each line."""
    return driver.name in FILE_DRIVERS and any(each in driver.options for each in _ATTRIBUTE_OPTIONS)


def unsupported_log_options(driver: types.LogDriver) -> Iterator[str]:
    """Yield an error message for each log setting that a process task cannot follow.

    No message quotes an option's value, which read-only clients must not see.
    """
    if driver.name not in FILE_DRIVERS:
        yield (
            f"no log driver {driver.name!r} for process tasks: use json-file, with a log shipper as in "
            "docs/log-shipping.md"
        )
        return
    known = (*_ROTATION_OPTIONS, *_ATTRIBUTE_OPTIONS)
    if unknown := sorted(driver.options.keys() - known):
        yield f"no log option {unknown[0]!r} for process tasks: use {', '.join(known[:-1])} or {known[-1]}"
    if not _is_supported_tag(driver.options.get("tag", "")):
        fields = ", ".join(f"{{{{{each}}}}}" for each in _tag_fields(Source()))
        yield f"process tasks cannot fill in the log option 'tag': use only the placeholders {fields}"
    for option in _REGEX_OPTIONS:
        if not _is_supported_regex(driver.options.get(option, "")):
            yield (
                f"process tasks cannot use the log option {option!r}: write a valid regular expression "
                "without repeated groups, POSIX classes or Unicode classes"
            )


def _is_supported_tag(template: str) -> bool:
    try:
        _tag(template, Source())
    except InvalidArgument:
        return False
    return True


def _is_supported_regex(pattern: str) -> bool:
    if _GO_ONLY.search(pattern):
        return False
    try:
        re.compile(pattern)
    except re.error, OverflowError, RecursionError:
        return False
    return True


def attributes(driver: types.LogDriver, source: Source) -> dict[str, str]:
    """Return the attributes of a task's lines. As in docker, the tag overrides variables, and they labels."""
    variables = dict(each.partition("=")[::2] for each in source.variables)
    found = _select(source.labels, driver, "labels") | _select(variables, driver, "env")
    if tag := _tag(driver.options.get("tag", ""), source):
        found["tag"] = tag
    return found


def _select(values: Mapping[str, str], driver: types.LogDriver, option: str) -> dict[str, str]:
    """Return the values whose names `option` lists, or its regular expression matches."""
    names = [each for each in driver.options.get(option, "").split(",") if each in values]
    if pattern := driver.options.get(f"{option}-regex"):
        names += [each for each in values if re.search(pattern, each)]
    return {name: values[name] for name in names}


def _tag(template: str, source: Source) -> str:
    return expand(template, TemplateContext(_tag_fields(source), labels={}))


def _tag_fields(source: Source) -> dict[str, str]:
    """Return the placeholders of https://docs.docker.com/engine/logging/log_tags/."""
    return {
        ".ID": source.task_id[:_SHORT_ID_LENGTH],
        ".FullID": source.task_id,
        ".Name": source.name,
        ".ImageID": source.image_id.removeprefix("sha256:")[:_SHORT_ID_LENGTH],
        ".ImageFullID": source.image_id,
        ".ImageName": source.image,
        ".DaemonName": "docker",  # a service's tag does not depend on which executor runs the task
    }


def encode_attributes(values: Mapping[str, str]) -> str:
    """Return attributes as JSON without spaces, or "" for none. Raise FailedPrecondition if too long."""
    if not values:
        return ""
    text = json.dumps(values, separators=(",", ":"), sort_keys=True).replace(" ", r"\u0020")
    if len(text) > MAX_ATTRIBUTES_BYTES:
        raise FailedPrecondition(
            f"the log options tag, labels and env would add {len(text)} bytes to each line, and the limit is "
            f"{MAX_ATTRIBUTES_BYTES}: select fewer or shorter values"
        )
    return text
