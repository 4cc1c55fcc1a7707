"""`swarmnet swarm ca`: display and rotate the root certificate."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.commands.swarm.root_rotation import RootRotation
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import duration_option
from swarmnet.cli.output.follow import follow
from swarmnet.cli.output.output import say
from swarmnet.cli.parsing.arguments import FILE, read_text
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import InvalidArgument

if TYPE_CHECKING:
    from google.protobuf.duration_pb2 import Duration


@click.command(cls=Verb)
@click.option("--rotate", is_flag=True, help="Rotate the root certificate and all node certificates.")
@click.option(
    "--ca-cert",
    default="",
    metavar="FILE",
    type=FILE,
    help="New root certificate in PEM format.  [default: generated]",
)
@click.option(
    "--ca-key", default="", metavar="FILE", type=FILE, help="Private key of the new root, in PEM format."
)
@click.option("--cert-expiry", callback=duration_option, metavar="TIME",
              help="Validity period of node certificates.")  # fmt: skip
@click.option("-d", "--detach", is_flag=True, help="Exit immediately instead of waiting for the nodes.")
@click.option("-q", "--quiet", is_flag=True, help="Suppress progress output.")
@click.pass_obj
def ca(
    session: Session,
    *,
    rotate: bool,
    ca_cert: str,
    ca_key: str,
    cert_expiry: Duration | None,
    detach: bool,
    quiet: bool,
) -> None:
    """Display or rotate the swarm's root certificate.

    During a rotation the old root cross-signs the new one. Once every node has a new certificate, the old
    root is no longer trusted and the join tokens change. The rotation waits for nodes that are down; remove
    them with `swarmnet node rm` if they will not return.

    \b
    Example:
      swarmnet swarm ca --rotate
    """
    given = {"--ca-cert": ca_cert, "--ca-key": ca_key, "--cert-expiry": cert_expiry, "--detach": detach}
    if not rotate:
        _reject_rotation_options([name for name, value in given.items() if value])
        _print_root(session.manager)
        return
    request = control_pb2.RotateRootCertificateRequest(
        root_certificate_pem=_pem(ca_cert, "x509"),
        root_key_pem=_pem(ca_key, "pkey"),
        certificate_lifetime=cert_expiry,
    )
    answer = session.manager.RotateRootCertificate(request)
    if detach:
        return
    try:
        follow(session.manager, RootRotation(answer.cluster), None if quiet else sys.stdout)
    except KeyboardInterrupt:
        say("Operation continuing in background.\nUse `swarmnet swarm ca` to check progress.", err=True)
        raise
    _print_root(session.manager)


def _reject_rotation_options(given: list[str]) -> None:
    if given:
        raise InvalidArgument(
            f"{given[0]} requires --rotate",
            hint="Add --rotate to replace the root certificate.",
        )


def _print_root(manager: Manager) -> None:
    """Print the root certificate to stdout, and the progress of any rotation to stderr."""
    request = control_pb2.GetClusterRequest()
    cluster = manager.GetCluster(request).cluster
    say(cluster.root_certificate_pem, nl=False)
    if cluster.HasField("root_rotation"):
        progress = RootRotation(cluster)
        progress.load(manager)
        say("\n".join(("The root certificate is being rotated.", *progress.lines(bars=False))), err=True)


def _pem(file: str, kind: str) -> str:
    """Read a PEM file, if one is given. `kind` is the openssl subcommand suggested for converting DER."""
    return (
        read_text(file, file, f"Convert it to PEM: `openssl {kind} -inform DER -in {file}`.") if file else ""
    )
