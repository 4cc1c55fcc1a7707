"""`swarmnet context`: create, inspect, ls, rm, show, update, use."""

import shlex
from collections.abc import Mapping
from typing import Any, Final

import click

from swarmnet.cli.connection.contexts import DEFAULT, Context
from swarmnet.cli.connection.endpoint import credentials_in, parse_endpoints
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import (
    Listing,
    Row,
    act_on_each,
    collect_results,
    echo,
    inspect_each,
    inspect_format_option,
    table_format_option,
)
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import FOLDER
from swarmnet.cli.parsing.groups import CommandGroup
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
_host = click.option(
    "--host", default=None, metavar="HOST", help="Manager addresses: HOST:2377[,HOST:2377...]."
)
_description = click.option("--description", default=None, metavar="TEXT", help="Description of the context.")
_credentials = click.option("--credentials", default=None, metavar="DIR", type=FOLDER,
                            help="Directory from `swarm credentials` to copy.")  # fmt: skip


@click.group(cls=CommandGroup)
def context() -> None:
    """Manage contexts (named connections to swarms).

    Commands use the first of these that is set: -c/--context or -H/--host, SWARMNET_HOST, SWARMNET_CONTEXT,
    the context selected by `context use`. The context `default` is this host's manager.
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
    """Create a context.

    \b
    Example:
      swarmnet context create --host 192.0.2.1:2377 --credentials ./credentials prod
    """
    if not host:
        raise InvalidArgument("a context needs a host", hint="Give --host HOST:2377 or --host unix:///PATH.")
    created = _with_changes(Context(name), host, credentials, description)
    session.contexts.save(created)
    echo(name)
    if created.credentials is None and not parse_endpoints(host)[0].path:
        echo(
            "Warning: the context has no client certificate. Run `swarmnet swarm credentials create DIR` "
            "on a manager, then "
            f"`swarmnet context update --credentials DIR {shlex.quote(name)}`",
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
    """Update a context. Settings that are not given are kept.

    \b
    Example:
      swarmnet context update --description "three managers" prod
    """
    changed = _with_changes(session.contexts.get(name), host, credentials, description)
    session.contexts.save(changed, replace=True)
    echo(name)


def _with_changes(
    current: Context, host: str | None, credentials: str | None, description: str | None
) -> Context:
    if host is not None:
        parse_endpoints(host)
    return Context(
        current.name,
        current.host if host is None else host,
        current.description if description is None else description,
        current.credentials if credentials is None else credentials_in(credentials),
    )


@context.command()
@table_format_option
@click.option("-q", "--quiet", is_flag=True, help="Only display context names.")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool) -> None:
    """List contexts. The current one is marked with *.

    \b
    Example:
      swarmnet context ls
    """
    CONTEXTS.print([_row(session, name) for name in session.contexts.names()], format_=format_, quiet=quiet)


def _row(session: Session, name: str) -> Row:
    found, errors = collect_results([name], session.contexts.get)
    context = found[0] if found else Context(name)
    return {
        "Name": name,
        "Description": context.description,
        "Endpoint": context.host if name != DEFAULT else session.local_manager,
        "Error": errors[0].message if errors else "",
        "Current": str(name == session.context).lower(),
    }


@context.command()
@click.argument("contexts", nargs=-1, metavar="[CONTEXT...]", shell_complete=names.contexts)
@inspect_format_option
@click.pass_obj
def inspect(session: Session, contexts: tuple[str, ...], format_: str) -> None:
    """Display detailed information on one or more contexts, by default the current one.

    \b
    Example:
      swarmnet context inspect --format '{{.Endpoint}}' prod
    """

    def find(name: str) -> Mapping[str, Any]:
        context = session.contexts.get(name)
        return {
            "Name": context.name,
            "Description": context.description,
            "Endpoint": context.host or session.local_manager,
            "Certificate": context.credentials.certificate if context.credentials else "",
        }

    inspect_each(contexts or (session.context or DEFAULT,), find, format_)


@context.command()
@click.argument("contexts", nargs=-1, required=True, metavar="CONTEXT...", shell_complete=names.contexts)
@click.option("-f", "--force", is_flag=True, help="Force the removal of a context in use.")
@click.pass_obj
def rm(session: Session, contexts: tuple[str, ...], force: bool) -> None:
    """Remove one or more contexts, including their copies of the credentials.

    \b
    Example:
      swarmnet context rm prod
    """

    def remove(name: str) -> str:
        in_use = name != DEFAULT and name == session.contexts.current()
        if in_use and not force:
            raise InUse(f"context {name!r} is in use", hint="Switch to another context, or use --force.")
        if in_use:  # first, because this write may fail
            session.contexts.use(DEFAULT)
        session.contexts.remove(name)
        return name

    act_on_each(contexts, remove)


@context.command()
@click.pass_obj
def show(session: Session) -> None:
    """Print the name of the current context.

    \b
    Example:
      swarmnet context show
    """
    echo(session.context or DEFAULT)


@context.command()
@click.argument("name", metavar="CONTEXT", shell_complete=names.contexts)
@click.pass_obj
def use(session: Session, name: str) -> None:
    """Set the current context.

    \b
    Example:
      swarmnet context use prod
    """
    session.contexts.use(name)
    echo(name)
    if variable := session.overriding_variable():
        echo(
            f"Warning: {variable} overrides the active context. To use {name!r}, give --context {name}, "
            f"or unset {variable}.",
            err=True,
        )
