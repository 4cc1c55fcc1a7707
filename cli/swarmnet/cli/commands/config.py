"""`swarmnet config`: create, ls, inspect, rm."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from functools import partial
from typing import Any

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
def config() -> None:
    """Manage configs."""


@config.command()
@click.argument("name")
@click.argument("file", metavar="FILE|-", type=FILE)
@click.option(
    "-l", "--label", "labels", multiple=True, metavar="KEY[=VALUE]", help="Set a label on the config."
)
@template_driver
@click.pass_obj
def create(session: Session, *, name: str, file: str, labels: tuple[str, ...], driver: str) -> None:
    """Create a config from a file or standard input (-), and print its ID.

    \b
    Example:
      swarmnet config create --label tier=web site.conf ./site.conf
    """
    request = control_pb2.CreateConfigRequest(
        name=name, data=read_content(file), labels=parse_pairs(labels, "--label"), template_driver=driver
    )
    echo(session.manager.CreateConfig(request).id)


@config.command()
@list_options("name, id, label")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List configs.

    \b
    Example:
      swarmnet config ls --filter label=tier=web
    """
    del no_trunc  # as in docker, config IDs are never truncated
    matches = Filter(filters, FILTERS)
    request = control_pb2.ListRequest()
    answer = session.manager.ListConfigs(request)
    found = sorted(filter(matches, answer.configs), key=lambda each: each.name)
    BLOBS.print([blob_row(each) for each in found], format_=format_, quiet=quiet)


@config.command()
@click.argument("configs", nargs=-1, required=True, metavar="CONFIG...", shell_complete=names.configs)
@inspect_format_option
@pretty_option
@click.pass_obj
def inspect(session: Session, configs: tuple[str, ...], pretty: bool, format_: str) -> None:
    """Display detailed information on one or more configs. The data is base64-encoded.

    \b
    Example:
      swarmnet config inspect --format '{{.Spec.Data}}' site.conf | base64 -d
    """
    if check_pretty(pretty, format_):
        print_blobs(configs, partial(_find, session))
    else:
        inspect_each(configs, partial(inspect_one, session), format_)


def _find(session: Session, ref: str) -> types_pb2.Config:
    return session.manager.GetConfig(control_pb2.GetRequest(ref=ref))


def inspect_one(session: Session, ref: str) -> Mapping[str, Any]:
    """Return the `inspect` document of a config, with its data in base64."""
    config = _find(session, ref)
    return blob_document(config, Data=base64.b64encode(config.data).decode("ascii"))


@config.command()
@click.argument("configs", nargs=-1, required=True, metavar="CONFIG...", shell_complete=names.configs)
@click.pass_obj
def rm(session: Session, configs: tuple[str, ...]) -> None:
    """Remove one or more configs.

    \b
    Example:
      swarmnet config rm site.conf
    """

    def remove(ref: str) -> str:
        session.manager.RemoveConfig(control_pb2.GetRequest(ref=ref))
        return ref

    act_on_each(configs, remove)
