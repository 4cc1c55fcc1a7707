"""`swarmnet context`: create, inspect, ls, rm, show, update, use."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import click

from swarmnet.cli.connection.contexts import DEFAULT, Context
from swarmnet.cli.connection.endpoint import credentials_in, parse_endpoints
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.output import Listing, Row, act_on_each, gather, inspect_each, say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import FOLDER
from swarmnet.cli.parsing.groups import Noun
from swarmnet.core.errors import InUse, InvalidArgument

CONTEXTS: Final = Listing(
    {
        "Name": "NAME",
        "Description": "DESCRIPTION",
        "Endpoint": "SWARMNET ENDPOINT",
        "Error": "ERROR",
        "Current": "CURRENT",
    },
    shown=("Name", "Description", "Endpoint", "Error"),
    quiet="Name",
    marked="Current",
)
_host = click.option("--host", default=None, metavar="HOST", help="Managers: HOST:2377[,HOST:2377...].")
_description = click.option("--description", default=None, metavar="TEXT", help="A remark for `context ls`.")
_credentials = click.option("--credentials", default=None, metavar="DIR", type=FOLDER,
                            help="A folder made by `swarmnet swarm credentials`; it is copied.")  # fmt: skip


@click.group(cls=Noun)
def context() -> None:
    """Name swarms, and choose between them.

    The one asked is that of -c/--context or -H/--host, else of SWARMNET_HOST, else of SWARMNET_CONTEXT, else
    the one that `context use` chose; `default` is this host's own manager.
    """


@context.command()
@click.argument("name")
@_host
@_credentials
@_description
@click.pass_obj
def create(
    session: Session, *, name: str, host: str | None, credentials: str | None, description: str | None
) -> None:
    """Create a context from a folder of credentials.

    \b
    Example:
      swarmnet context create --host 192.0.2.1:2377 --credentials ./credentials prod
    """
    if not host:
        raise InvalidArgument("a context needs a host", hint="Give --host HOST:2377 or --host unix:///PATH.")
    created = _changed(Context(name), host, credentials, description)
    session.contexts.save(created)
    say(name)
    if created.credentials is None and not parse_endpoints(host)[0].path:
        say(
            "Warning: it has no client certificate yet: `swarmnet swarm credentials DIR` on a manager, then "
            f"`swarmnet context update --credentials DIR {name}`",
            err=True,
        )


@context.command()
@click.argument("name", metavar="CONTEXT", shell_complete=names.contexts)
@_host
@_credentials
@_description
@click.pass_obj
def update(
    session: Session, *, name: str, host: str | None, credentials: str | None, description: str | None
) -> None:
    """Change a context; what is not given stays.

    \b
    Example:
      swarmnet context update --description "three managers" prod
    """
    changed = _changed(session.contexts.get(name), host, credentials, description)
    session.contexts.save(changed, replace=True)
    say(name)


def _changed(known: Context, host: str | None, credentials: str | None, description: str | None) -> Context:
    if host is not None:
        parse_endpoints(host)
    return Context(
        known.name,
        known.host if host is None else host,
        known.description if description is None else description,
        known.credentials if credentials is None else credentials_in(credentials),
    )


@context.command()
@click.option("--format", "format_", default="", metavar="FORMAT", help="json, table, or a template.")
@click.option("-q", "--quiet", is_flag=True, help="Only print names.")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool) -> None:
    """List contexts; * marks the one that commands ask.

    \b
    Example:
      swarmnet context ls
    """
    CONTEXTS.print([_row(session, name) for name in session.contexts.names()], format_=format_, quiet=quiet)


def _row(session: Session, name: str) -> Row:
    found, errors = gather([name], session.contexts.get)
    context = found[0] if found else Context(name)
    return {
        "Name": name,
        "Description": context.description,
        "Endpoint": context.host if name != DEFAULT else session.own_manager,
        "Error": errors[0].message if errors else "",
        "Current": str(name == session.context).lower(),
    }


@context.command()
@click.argument("contexts", nargs=-1, metavar="[CONTEXT...]", shell_complete=names.contexts)
@click.option("-f", "--format", "format_", default="", metavar="FORMAT", help="json or a template.")
@click.pass_obj
def inspect(session: Session, contexts: tuple[str, ...], format_: str) -> None:
    """Show contexts as JSON; without a name the one that commands ask.

    \b
    Example:
      swarmnet context inspect --format '{{.Endpoint}}' prod
    """

    def find(name: str) -> Mapping[str, Any]:
        context = session.contexts.get(name)
        return {
            "Name": context.name,
            "Description": context.description,
            "Endpoint": context.host or session.own_manager,
            "Certificate": context.credentials.certificate if context.credentials else "",
        }

    inspect_each(contexts or (session.context or DEFAULT,), find, format_)


@context.command()
@click.argument("contexts", nargs=-1, required=True, metavar="CONTEXT...", shell_complete=names.contexts)
@click.option("-f", "--force", is_flag=True, help="Remove even the one in use.")
@click.pass_obj
def rm(session: Session, contexts: tuple[str, ...], force: bool) -> None:
    """Remove contexts, and their copies of the credentials.

    \b
    Example:
      swarmnet context rm prod
    """

    def remove(name: str) -> str:
        in_use = name != DEFAULT and name == session.contexts.current()
        if in_use and not force:
            raise InUse(f"context {name!r} is in use", hint="Use another one first, or give --force.")
        session.contexts.remove(name)
        if in_use:
            session.contexts.use(DEFAULT)
        return name

    act_on_each(contexts, remove)


@context.command()
@click.pass_obj
def show(session: Session) -> None:
    """Print the name of the context that commands ask.

    \b
    Example:
      swarmnet context show
    """
    say(session.context or DEFAULT)


@context.command()
@click.argument("name", metavar="CONTEXT", shell_complete=names.contexts)
@click.pass_obj
def use(session: Session, name: str) -> None:
    """Ask this context from now on, unless told otherwise.

    \b
    Example:
      swarmnet context use prod
    """
    session.contexts.use(name)
    say(name)
    if overriding := session.overriding():
        say(
            f"Warning: {overriding} overrides the active context. To use {name!r}, give --context {name}, "
            f"or unset {overriding}.",
            err=True,
        )
