"""`swarmnet config` and `swarmnet secret`: create, ls, inspect, rm."""

import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import click

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import ago, rfc3339
from swarmnet.cli.output.printing import (
    Listing,
    Row,
    act_on_each,
    check_pretty,
    collect_results,
    echo,
    exit_on_errors,
    inspect_each,
    inspect_format_option,
    labels_text,
    list_options,
    pretty_option,
    print_pairs,
    sorted_map,
)
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import FILE, parse_pairs
from swarmnet.cli.parsing.filters import Filter, Matcher, has_label
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument

Blob: TypeAlias = types.Config | types.Secret

BLOBS: Final = Listing(
    {"ID": "ID", "Name": "NAME", "CreatedAt": "CREATED", "UpdatedAt": "UPDATED", "Labels": "LABELS"},
    shown=("ID", "Name", "CreatedAt", "UpdatedAt"),
)
FILTERS: Final[Mapping[str, Matcher[Blob]]] = {
    "name": lambda each, text: text in each.name,
    "id": lambda each, text: each.meta.id.startswith(text),
    "label": lambda each, text: has_label(each.labels, text),
}
_HELP: Final = {
    "config create": (
        "Create a config from a file or standard input (-), and print its ID.",
        "--label tier=web site.conf ./site.conf",
    ),
    "config ls": ("List configs.", "--filter label=tier=web"),
    "config inspect": (
        "Display detailed information on one or more configs. The data is base64-encoded.",
        "--format '{{.Spec.Data}}' site.conf | base64 -d",
    ),
    "config rm": ("Remove one or more configs.", "site.conf"),
    "secret create": (
        (
            "Create a secret from a file or standard input (-), and print its ID.\n\n"
            "Only the tasks that use a secret can read it."
        ),
        "db-password ./password.txt",
    ),
    "secret ls": ("List secrets.", "--filter name=db"),
    "secret inspect": (
        "Display detailed information on one or more secrets, without their data.",
        "db-password",
    ),
    "secret rm": ("Remove one or more secrets that no service uses.", "db-password"),
}
"""The description of each command, and the arguments of its example."""


def _group(kind: str, **file_argument: Any) -> click.Group:
    """Build the commands for `kind`, which is "config" or "secret"."""
    group, is_secret = CommandGroup(kind, help=f"Manage {kind}s."), kind == "secret"
    complete = names.secrets if is_secret else names.configs
    refs_argument = click.argument(
        "refs", nargs=-1, required=True, metavar=f"{kind.upper()}...", shell_complete=complete
    )

    @group.command()
    @click.argument("name")
    @click.argument("file", type=FILE, **file_argument)
    @click.option(
        "-l", "--label", "labels", multiple=True, metavar="KEY[=VALUE]", help=f"Set a label on the {kind}."
    )
    @click.option(
        "--template-driver",
        default="",
        metavar="DRIVER",
        help='Template driver. golang expands {{.Task.Slot}}, {{env "PORT"}} and others for each task.',
    )
    @click.pass_obj
    def create(session: Session, /, *, file: str, labels: tuple[str, ...], **fields: Any) -> None:
        fields |= {"data": read_content(file), "labels": parse_pairs(labels, "--label")}
        if is_secret:
            echo(session.manager.CreateSecret(control.CreateSecretRequest(**fields)).id)
        else:
            echo(session.manager.CreateConfig(control.CreateConfigRequest(**fields)).id)

    @group.command()
    @list_options("name, id, label")
    @click.pass_obj
    def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
        del no_trunc  # as in docker, these IDs are never truncated
        matches, manager, request = Filter(filters, FILTERS), session.manager, control.ListRequest()
        listed = manager.ListSecrets(request).secrets if is_secret else manager.ListConfigs(request).configs
        rows = [blob_row(each) for each in listed if matches(each)]
        BLOBS.print(sorted(rows, key=lambda row: row["Name"]), format_=format_, quiet=quiet)

    @group.command()
    @refs_argument
    @inspect_format_option
    @pretty_option
    @click.pass_obj
    def inspect(session: Session, refs: tuple[str, ...], pretty: bool, format_: str) -> None:
        if check_pretty(pretty, format_):
            print_blobs(refs, partial(_find, kind, session))
        else:
            inspect_each(refs, partial(inspect_one, kind, session), format_)

    @group.command()
    @refs_argument
    @click.pass_obj
    def rm(session: Session, refs: tuple[str, ...]) -> None:
        act_on_each(refs, partial(_remove, kind, session))

    for name, command in group.commands.items():
        description, example = _HELP[f"{kind} {name}"]
        command.help = f"{description}\n\n\b\nExample:\n  swarmnet {kind} {name} {example}"
    return group


config: Final = _group("config", metavar="FILE|-")
secret: Final = _group("secret", metavar="[FILE|-]", default="-")


def _find(kind: str, session: Session, ref: str) -> Blob:
    request = control.GetRequest(ref=ref)
    return session.manager.GetSecret(request) if kind == "secret" else session.manager.GetConfig(request)


def _remove(kind: str, session: Session, ref: str) -> str:
    remove = session.manager.RemoveSecret if kind == "secret" else session.manager.RemoveConfig
    remove(control.GetRequest(ref=ref))
    return ref


def read_content(file: str) -> bytes:
    """Read a file, or standard input for `-`. Raise InvalidArgument if it cannot be read."""
    if file == "-":
        return sys.stdin.buffer.read()
    try:
        return Path(file).read_bytes()
    except OSError as error:
        raise InvalidArgument(
            f"error reading content from {file!r}: {error.strerror}",
            hint="Give a readable file, or - for standard input.",
        ) from error


def blob_row(blob: Blob) -> Row:
    return {
        "ID": blob.meta.id,
        "Name": blob.name,
        "CreatedAt": ago(blob.meta.created_at),
        "UpdatedAt": ago(blob.meta.updated_at),
        "Labels": labels_text(blob.labels),
    }


def inspect_one(kind: str, session: Session, ref: str) -> Mapping[str, Any]:
    """Return the Docker API's document. A config has a Data field even if the managers withhold its data."""
    from swarmnet.cli.output.formatting import Base64Text
    from swarmnet.core.docker.blobs import blob_document  # deferred for start-up time

    document = blob_document(_find(kind, session, ref))
    if kind == "config":
        document["Spec"]["Data"] = Base64Text(document["Spec"].get("Data", ""))
    return document


def print_blobs(refs: Iterable[str], find: Callable[[str], Blob]) -> None:
    """Print secrets or configs for `inspect --pretty`. Only configs include their data."""
    found, errors = collect_results(refs, find)
    for blob in found:
        lines = (
            ("ID", blob.meta.id),
            ("Name", blob.name),
            ("Labels", sorted_map(blob.labels)),
            ("Driver", blob.template_driver),
            ("Created at", rfc3339(blob.meta.created_at)),
            ("Updated at", rfc3339(blob.meta.updated_at)),
        )
        print_pairs((heading, value) for heading, value in lines if value)
        if isinstance(blob, types.Config):
            echo(f"Data:\n{blob.data.decode(errors='replace')}")
        echo()
    exit_on_errors(errors)
