"""`swarmnet version`: of this command, and of the daemons on this host."""

from __future__ import annotations

import click

from swarmnet.api.v1.local_pb2 import GetInfoRequest
from swarmnet.cli.connection.daemons import find_daemon, running_daemons
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.formatting import write
from swarmnet.cli.output.output import print_pairs
from swarmnet.cli.parsing.groups import Verb


@click.command(cls=Verb)
@click.option("-f", "--format", "format_", default="", metavar="FORMAT", help="json, or a template.")
@click.pass_obj
def version(session: Session, *, format_: str) -> None:
    """Print the versions of this command and of this host's daemons.

    Other hosts are not asked, whatever -H or a context says: `swarmnet members` has the versions of all
    workers. Exit status 1 if no daemon runs here and none elsewhere is named.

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
        write(parse("{{json .}}" if format_ == "json" else format_).render(document))
    else:
        client = {"Version": own, **({"Context": session.context} if session.context else {})}
        print_pairs([("Client", client), *([("Server", daemons)] if daemons else [])])
    if not daemons and session.asks_own_host:
        find_daemon(session.run_dir)  # says why there is none
