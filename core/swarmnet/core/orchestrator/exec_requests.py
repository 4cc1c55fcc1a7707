"""The rules for a request to run a command in a task, whether a manager or the task's worker receives it."""

from collections.abc import Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecSpec
from swarmnet.core.errors import InvalidArgument

_MAX_PROGRAM_NAME: Final = 64


def spec_in(first: ExecInput) -> ExecSpec:
    """Return the spec in a session's first message, or raise InvalidArgument."""
    if not first.HasField("spec"):
        raise InvalidArgument(
            "an exec session must start with a spec", hint="Send ExecInput.spec as the first message."
        )
    return first.spec


def check_command(spec: ExecSpec) -> None:
    """Raise InvalidArgument if the command is missing or its options conflict."""
    if spec.detach and (spec.stdin or spec.tty):
        raise InvalidArgument(
            "a detached command cannot have stdin or a TTY", hint="Unset detach, or stdin and tty."
        )
    if not spec.command:
        raise InvalidArgument("no command given", hint="Run `swarmnet exec TASK COMMAND [ARG...]`.")


def check_unambiguous(ref: str, matches: Sequence[types.Task]) -> None:
    """Raise InvalidArgument if several tasks match `ref`."""
    if len(matches) > 1:
        ids = ", ".join(task.meta.id for task in matches[:5])
        raise InvalidArgument(f"task {ref} is ambiguous", hint=f"Use one of these IDs: {ids}.")


def program_name(spec: ExecSpec) -> str:
    """Return the part of a command that may be recorded. Its arguments may contain secrets."""
    return spec.command[0][:_MAX_PROGRAM_NAME]
