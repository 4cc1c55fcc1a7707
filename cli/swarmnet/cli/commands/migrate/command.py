"""`swarmnet migrate`: import, switch."""

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument

_docker_host = click.option(
    "--docker-host",
    default="unix:///run/docker.sock",
    envvar="DOCKER_HOST",
    metavar="URL",
    help="The socket of a manager of Docker's swarm. Default: DOCKER_HOST, or unix:///run/docker.sock.",
)
_services = click.option(
    "--service", "services", multiple=True, metavar="NAME", help="A single service. Can be repeated."
)
_stacks = click.argument("stacks", nargs=-1, metavar="[STACK]...")


@click.group(cls=CommandGroup)
def migrate() -> None:
    """Migrate from a Docker swarm that runs on the same hosts."""


@migrate.command("import")
@_docker_host
@click.option("--apply", is_flag=True, help="Carry out the plan.")
@click.option("--read-secrets", is_flag=True, help="Read secrets through a temporary service in Docker.")
@click.option("--with-registry-auth", is_flag=True, help="Send the registry credentials from `docker login`.")
@_services
@_stacks
@click.pass_obj
def import_(
    session: Session,
    *,
    docker_host: str,
    apply: bool,
    read_secrets: bool,
    with_registry_auth: bool,
    services: tuple[str, ...],
    stacks: tuple[str, ...],
) -> None:
    """Print a plan for copying stacks from Docker's swarm, or carry it out.

    Copies node labels, and the stacks and services that you name, or else all, with their networks,
    configs and secrets. It starts nothing, and can be run again. With --apply, it exits with 1 if a service
    cannot be imported.

    \b
    Example:
      swarmnet migrate import --apply --read-secrets shop
    """
    from swarmnet.cli.commands.migrate.docker_swarm import connect
    from swarmnet.cli.commands.migrate.importing import Import

    run = Import(connect(docker_host, session.manager), session.manager)
    run.plan(stacks, services, read_secrets=read_secrets, with_registry_auth=with_registry_auth)
    if apply:
        run.apply()
    else:
        run.conclude()


@migrate.command()
@_docker_host
@click.option("--back", is_flag=True, help="Switch from swarmnet to Docker.")
@_services
@_stacks
@click.pass_obj
def switch(
    session: Session, docker_host: str, back: bool, services: tuple[str, ...], stacks: tuple[str, ...]
) -> None:
    """Stop imported stacks in Docker, and start them in swarmnet on the same data and ports.

    If a switch is interrupted, run it again to finish it, or with --back to undo it.

    \b
    Example:
      swarmnet migrate switch shop
    """
    from swarmnet.cli.commands.migrate.docker_swarm import connect
    from swarmnet.cli.commands.migrate.switching import Switch

    if not stacks and not services:
        raise InvalidArgument("nothing to switch", hint="Name a stack, or a service with --service.")
    Switch(connect(docker_host, session.manager), session.manager, back=back).run(stacks, services)
