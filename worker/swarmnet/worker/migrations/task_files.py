"""The spec and status files of tasks, which the first release stored as `name=value` and a NUL each."""

import os


def decode_first_format(raw: bytes) -> dict[str, list[str]]:
    """Return the lists of values by name. Without this, a task's result would be lost, or the task killed."""
    fields: dict[str, list[str]] = {}
    for entry in raw.split(b"\0")[:-1]:
        name, _, value = os.fsdecode(entry).partition("=")
        fields.setdefault(name, []).append(value)
    return fields
