"""`swarmnet version`: the versions of the CLI and the local daemons."""

import click

from swarmnet.api.v1.local_pb2 import GetInfoRequest
from swarmnet.cli.connection.daemons import find_daemon, running_daemons
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.formatting import print_line
from swarmnet.cli.output.printing import inspect_format_option, print_pairs
from swarmnet.cli.parsing.groups import DockerCommand


@click.command(cls=DockerCommand)
@inspect_format_option
@click.pass_obj
def version(session: Session, *, format_: str) -> None:
    """Show the versions of the CLI and of this host's daemons.

    Remote hosts are never queried, even with -H or a context; `swarmnet members` shows the versions of all
    workers. The exit status is 1 if no daemon runs here and no remote manager is configured.

    \b
    Example:
      swarmnet version --format '{{.Server.Version}}'
    """
    from importlib import metadata

    own = metadata.version("swarmnet")
    daemons = {
        f"swarmnet-{kind}": find_daemon(session.run_dir, kind)
        .call(lambda local: local.GetInfo, GetInfoRequest())
        .version
        for kind in running_daemons(session.run_dir)
    }
    if format_:
        from swarmnet.cli.output.template import parse

        components = [{"Name": name, "Version": release} for name, release in daemons.items()]
        server = {"Version": next(iter(daemons.values()), ""), "Components": components}
        document = {"Client": {"Version": own, "Context": session.context}, "Server": server}
        print_line(parse("{{json .}}" if format_ == "json" else format_).render(document))
    else:
        client = {"Version": own, **({"Context": session.context} if session.context else {})}
        print_pairs([("Client", client), *([("Server", daemons)] if daemons else [])])
    if not daemons and session.uses_local_daemon:
        find_daemon(session.run_dir)  # raises an error that explains why none is reachable
