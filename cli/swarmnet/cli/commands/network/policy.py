"""`swarmnet policy`: ls, check and suggest."""

from collections.abc import Iterator
from typing import Final

import click

from swarmnet.api.v1 import control_pb2, flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.confirmation import confirm_policy
from swarmnet.cli.commands.network.flows import VERDICTS
from swarmnet.cli.commands.network.suggest import service_specs, suggest, update_command
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import Listing, echo, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules import egress_policy, rule_urls
from swarmnet.core.network.rules import policy as model
from swarmnet.core.orchestrator import service_egress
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

    Set a network's mode with `swarmnet network update --policy`, and a service's rules with --allow-from
    and --allow-to.
    """


@policy.command()
@click.argument("networks", nargs=-1, metavar="[NETWORK...]", shell_complete=names.networks)
@table_format_option
@click.pass_obj
def ls(session: Session, networks: tuple[str, ...], format_: str) -> None:
    """List the rules on all networks, or on the given ones.

    Their services' egress rules are listed under @egress, and the sources of their ports under @published.

    \b
    Example:
      swarmnet policy ls back
    """
    found = session.manager.ListNetworks(control_pb2.ListRequest(names=networks)).networks
    by_id = {each.meta.id: each for each in found if not each.ingress}
    specs = service_specs(session).values()
    rows = [
        {
            "Network": network.name,
            "Mode": model.mode_of(network.options).value,
            "Source": rule.source,
            "Destination": spec.name,
            "Ports": model.format_ports(rule.protocol, rule.first_port, rule.last_port) or "all",
        }
        for spec in (*specs, attached_spec(found))
        for network in filter(None, map(by_id.get, spec.networks))
        for rule in model.rules_on(spec.allow_from, network.name)
    ]
    selected = {each.meta.id for each in found}
    for spec in specs:
        if not networks or selected.intersection(spec.networks):
            rows += (dict(zip(RULES.shown, row, strict=True)) for row in _outside_rules(spec))
    RULES.print(sorted(rows, key=lambda row: (row["Network"], row["Destination"])), format_=format_)


def _outside_rules(spec: types.ServiceSpec) -> Iterator[tuple[str, str, str, str, str]]:
    """Yield the rows for a service's egress rules and the sources of its published ports."""
    mode = service_egress.mode_of(spec)
    for rule in spec.allow_to:
        ports = model.format_ports(rule.protocol, rule.first_port, rule.last_port) or "all"
        yield "@egress", mode.value, spec.name, rule.destination, ports
    if mode is not model.Mode.OFF and not spec.allow_to:
        yield "@egress", mode.value, spec.name, "-", "none"
    for port in spec.endpoint.ports:
        for source in port.allow_from:
            yield "@published", model.Mode.ENFORCE.value, source, spec.name, _published(port)


def _published(port: types.PublishedPort) -> str:
    return f"{port.published}/{'udp' if port.protocol == types.PORT_PROTOCOL_UDP else 'tcp'}"


@policy.command()
@click.argument("source", shell_complete=names.services)
@click.argument("target", metavar="DESTINATION:PORT[/udp][@NETWORK]")
@click.pass_obj
def check(session: Session, source: str, target: str) -> None:
    """Explain whether a connection is allowed on each path, without sending traffic.

    SOURCE is a service, @attached or a client's IP address. DESTINATION is a service, @attached, an IP
    address or a DNS name. PORT may be icmp. The exit status is 2 if no path allows the connection: no shared
    network, published port or egress. With @NETWORK, only that network counts.

    \b
    Example:
      swarmnet policy check api db:5432
      swarmnet policy check api example.com:443
      swarmnet policy check 203.0.113.5 web:8080
    """
    model.refuse_url(source)
    wanted = _parse_target(target)
    destination = wanted.source
    request = control_pb2.CheckPolicyRequest(
        source=source, destination=destination, protocol=wanted.protocol, port=wanted.first_port
    )
    response = session.manager.CheckPolicy(request)
    verdicts = [each for each in response.verdicts if wanted.network in ("", each.network)]
    others = list(response.other_paths)
    is_egress = any(each.kind == each.KIND_EGRESS for each in others)
    is_egress |= bool(others) and not response.verdicts and egress_policy.network_of(destination) is not None
    is_client = not response.verdicts and egress_policy.network_of(source) is not None
    if wanted.network:
        others = [each for each in others if verdicts and each.kind == each.KIND_SELF]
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
    for path in others:
        echo(f"{VERDICTS[path.verdict]} {_describe_path(path, destination)}: {path.reason}")
    outcomes = {each.verdict for each in verdicts} | {each.verdict for each in others}
    if not outcomes and is_client and not wanted.network:
        port = model.format_ports(wanted.protocol, wanted.first_port)
        echo(f"unreachable: {destination} does not publish {port}")
    elif not outcomes:
        echo(f"unreachable: {source} and {destination} share no network {wanted.network}".rstrip())
    ends = {destination} if is_client else {source} if is_egress else {source, destination}
    ends |= {each.publisher for each in others if each.publisher}
    networks = [each.network for each in verdicts if model.ATTACHED in ends]
    confirm_policy(session.manager, services=sorted(ends - {model.ATTACHED}), networks=networks)
    if outcomes <= {flows_pb2.VERDICT_DENIED}:
        raise SystemExit(EXIT_DENIED)


def _describe_path(path: control_pb2.PathVerdict, destination: str) -> str:
    if path.kind == path.KIND_PUBLISHED_PORT:
        return f"through published port {_published(path.port)}"
    return f"within {destination}" if path.kind == path.KIND_SELF else "to the outside"


def _parse_destination(text: str) -> types.AllowRule:
    try:
        return model.parse_rule(text)
    except InvalidArgument:  # an IPv6 address, or a DNS name that no service can have
        rule = egress_policy.parse_rule(text)
        if "/" in rule.destination or "*" in rule.destination:
            raise
    return types.AllowRule(
        source=rule.destination, protocol=rule.protocol, first_port=rule.first_port, last_port=rule.last_port
    )


def _parse_target(text: str) -> types.AllowRule:
    """Parse a destination with one port. It is written like a rule, so its name is returned in `source`."""
    error = InvalidArgument(
        f"invalid destination {text!r}",
        hint="Give a destination and one port: db:5432, dns:53/udp, db:icmp or [fd00::1]:443.",
    )
    try:
        target = _parse_destination(text)
    except InvalidArgument:
        if rule_urls.is_url(text):
            model.parse_rule(text)  # raises without the password
        raise error from None
    if target.last_port or not (target.first_port or target.protocol == types.RULE_PROTOCOL_ICMP):
        raise error
    return target


policy.add_command(suggest)
