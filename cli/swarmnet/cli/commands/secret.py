"""`swarmnet secret`: create, ls, inspect, rm."""

from __future__ import annotations

import click

from swarmnet.api.v1 import control_pb2, types_pb2
from swarmnet.cli.commands.blobs import (
    BLOBS,
    FILTERS,
    blob_document,
    blob_row,
    print_blobs,
    read_content,
    template_driver,
)
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import (
    act_on_each,
    check_pretty,
    echo,
    inspect_each,
    inspect_format_option,
    list_options,
    pretty_option,
)
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import FILE, parse_pairs
from swarmnet.cli.parsing.filters import Filter
from swarmnet.cli.parsing.groups import CommandGroup


@click.group(cls=CommandGroup)
def secret() -> None:
    """Manage secrets."""


@secret.command()
@click.argument("name")
@click.argument("file", metavar="[FILE|-]", default="-", type=FILE)
@click.option(
    "-l", "--label", "labels", multiple=True, metavar="KEY[=VALUE]", help="Set a label on the secret."
)
@template_driver
@click.pass_obj
def create(session: Session, *, name: str, file: str, labels: tuple[str, ...], driver: str) -> None:
    """Create a secret from a file or standard input (-), and print its ID.

    Only the tasks that use a secret can read it.

    \b
    Example:
      swarmnet secret create db-password ./password.txt
    """
    request = control_pb2.CreateSecretRequest(
        name=name, data=read_content(file), labels=parse_pairs(labels, "--label"), template_driver=driver
    )
    echo(session.manager.CreateSecret(request).id)


@secret.command()
@list_options("name, id, label")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List secrets.

    \b
    Example:
      swarmnet secret ls --filter name=db
    """
    del no_trunc  # as in docker, secret IDs are never truncated
    matches = Filter(filters, FILTERS)
    request = control_pb2.ListRequest()
    answer = session.manager.ListSecrets(request)
    found = sorted(filter(matches, answer.secrets), key=lambda each: each.name)
    BLOBS.print([blob_row(each) for each in found], format_=format_, quiet=quiet)


@secret.command()
@click.argument("secrets", nargs=-1, required=True, metavar="SECRET...", shell_complete=names.secrets)
@inspect_format_option
@pretty_option
@click.pass_obj
def inspect(session: Session, secrets: tuple[str, ...], pretty: bool, format_: str) -> None:
    """Display detailed information on one or more secrets, without their data.

    \b
    Example:
      swarmnet secret inspect db-password
    """

    def find(ref: str) -> types_pb2.Secret:
        request = control_pb2.GetRequest(ref=ref)
        return session.manager.GetSecret(request)

    if check_pretty(pretty, format_):
        print_blobs(secrets, find)
    else:
        inspect_each(secrets, lambda ref: blob_document(find(ref)), format_)


@secret.command()
@click.argument("secrets", nargs=-1, required=True, metavar="SECRET...", shell_complete=names.secrets)
@click.pass_obj
def rm(session: Session, secrets: tuple[str, ...]) -> None:
    """Remove one or more secrets that no service uses.

    \b
    Example:
      swarmnet secret rm db-password
    """

    def remove(ref: str) -> str:
        session.manager.RemoveSecret(control_pb2.GetRequest(ref=ref))
        return ref

    act_on_each(secrets, remove)
