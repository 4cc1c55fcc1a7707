"""`swarmnet policy`: ls, check and suggest."""

from __future__ import annotations

from typing import Final

import click

from swarmnet.api.v1 import control_pb2, flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.flows import VERDICTS
from swarmnet.cli.commands.network.suggest import service_specs, suggest, update_command
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import Listing, echo, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network import policy as model
from swarmnet.core.orchestrator.attached import attached_spec

RULES: Final = Listing(
    {
        "Network": "NETWORK",
        "Mode": "POLICY",
        "Source": "SOURCE",
        "Destination": "DESTINATION",
        "Ports": "PORTS",
    },
    shown=("Network", "Mode", "Source", "Destination", "Ports"),
)
EXIT_DENIED: Final = 2


@click.group(cls=CommandGroup)
def policy() -> None:
    """Inspect network policy and suggest rules.

    Set a network's mode with `swarmnet network update --policy`, and a service's rules with --allow-from.
    """


@policy.command()
@click.argument("networks", nargs=-1, metavar="[NETWORK...]", shell_complete=names.networks)
@table_format_option
@click.pass_obj
def ls(session: Session, networks: tuple[str, ...], format_: str) -> None:
    """List the rules on all networks, or on the given ones.

    \b
    Example:
      swarmnet policy ls back
    """
    found = session.manager.ListNetworks(control_pb2.ListRequest(names=networks)).networks
    by_id = {each.meta.id: each for each in found if not each.ingress}
    rows = [
        {
            "Network": network.name,
            "Mode": model.mode_of(network.options).value,
            "Source": rule.source,
            "Destination": spec.name,
            "Ports": model.format_ports(rule.protocol, rule.first_port, rule.last_port) or "all",
        }
        for spec in (*service_specs(session).values(), attached_spec(found))
        for network in filter(None, map(by_id.get, spec.networks))
        for rule in model.rules_on(spec.allow_from, network.name)
    ]
    RULES.print(sorted(rows, key=lambda row: (row["Network"], row["Destination"])), format_=format_)


@policy.command()
@click.argument("source", shell_complete=names.services)
@click.argument("target", metavar="DESTINATION:PORT[/udp][@NETWORK]")
@click.pass_obj
def check(session: Session, source: str, target: str) -> None:
    """Explain whether a service may connect to another, without sending traffic.

    SOURCE and DESTINATION are services or @attached. PORT may be icmp. The exit status is 2 if the two share
    no network, or if a network that they share denies the connection.

    \b
    Example:
      swarmnet policy check api db:5432
    """
    wanted = _parse_target(target)
    destination = wanted.source
    request = control_pb2.CheckPolicyRequest(
        source=source, destination=destination, protocol=wanted.protocol, port=wanted.first_port
    )
    verdicts = [
        each for each in session.manager.CheckPolicy(request).verdicts if wanted.network in ("", each.network)
    ]
    wanted.source = source
    for each in verdicts:
        if each.HasField("rule"):
            reason = f"{destination} has the rule {model.format_rule(each.rule)}"
        elif each.verdict == flows_pb2.VERDICT_ALLOWED:
            reason = "the network's policy is off"
        else:
            command = update_command(destination, [wanted], each.network)
            reason = f"no rule of {destination} matches. To allow it: {command}"
        echo(f"{VERDICTS[each.verdict]} on {each.network}: {reason}")
    if not verdicts:
        echo(f"unreachable: {source} and {destination} share no network {wanted.network}".rstrip())
    if not verdicts or any(each.verdict == flows_pb2.VERDICT_DENIED for each in verdicts):
        raise SystemExit(EXIT_DENIED)


def _parse_target(text: str) -> types.AllowRule:
    """Parse a destination with one port. It is written like a rule, so its name is returned in `source`."""
    error = InvalidArgument(
        f"invalid destination {text!r}", hint="Give a service and one port: db:5432, dns:53/udp or db:icmp."
    )
    try:
        target = model.parse_rule(text)
    except InvalidArgument:
        raise error from None
    if target.last_port or not (target.first_port or target.protocol == types.RULE_PROTOCOL_ICMP):
        raise error
    return target


policy.add_command(suggest)
