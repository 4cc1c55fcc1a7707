"""`swarmnet policy`: ls, check and suggest."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Final

import click

from swarmnet.api.v1 import control_pb2, flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.flows import VERDICTS, flow_row
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import Listing, echo, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import STACK_LABEL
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
        for spec in (*_specs(session).values(), attached_spec(found))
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
            command = _update_command(destination, [wanted], each.network)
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


@policy.command()
@click.argument("network", shell_complete=names.networks)
@click.option(
    "--format",
    "format_",
    type=click.Choice(["commands", "stack"], case_sensitive=False),
    default="commands",
    show_default=True,
    help="Print shell commands, or labels for a stack file.",
)
@click.pass_obj
def suggest(session: Session, network: str, format_: str) -> None:
    """Print the rules that would allow a network's recorded flows. Changes nothing.

    Review the result: it also allows any unwanted traffic that was recorded.

    \b
    Example:
      swarmnet policy suggest back
    """
    request = control_pb2.GetRequest(ref=network)
    recorded, specs = session.manager.ListFlows(request), _specs(session)
    for warning in recorded.warnings:
        echo(f"Warning: {warning}", err=True)
    found = session.manager.GetNetwork(request)
    if found.attachable:
        specs[model.ATTACHED] = attached_spec([found])
    missing = _missing_rules(recorded.flows, specs, found.name)
    if not missing:
        echo("No rules to add.", err=True)
    elif format_ == "stack":
        attached = missing.pop(model.ATTACHED, ())
        documents = _stack_files(missing, specs), _network_file(found, attached) if attached else ""
        echo("\n---\n".join(filter(None, documents)))
    else:
        echo("\n".join(_update_command(name, rules, found.name) for name, rules in missing.items()))


def _missing_rules(
    flows: Iterable[flows_pb2.Flow], specs: Mapping[str, types.ServiceSpec], network: str
) -> dict[str, list[types.AllowRule]]:
    """Return the rules that the flows lack, by destination. Warn about flows that no rule can describe."""
    missing: dict[str, list[types.AllowRule]] = {}
    for flow in (each for each in flows if each.verdict != flows_pb2.VERDICT_ALLOWED):
        is_exact = flow.port or flow.protocol == types.RULE_PROTOCOL_ICMP  # in a rule, port 0 means all
        is_known = flow.source in specs or flow.source == model.ATTACHED
        if not (is_exact and is_known and flow.destination in specs):
            echo(
                "Warning: no rule can allow {Source} -> {Destination} {Port}".format_map(flow_row(flow)),
                err=True,
            )
            continue
        rules = [
            *model.rules_on(specs[flow.destination].allow_from, network),
            *missing.get(flow.destination, ()),
        ]
        if model.allowing_rule(rules, flow.source, flow.protocol, flow.port) is None:
            rule = types.AllowRule(source=flow.source, protocol=flow.protocol, first_port=flow.port)
            if flow.source == model.ATTACHED != flow.destination:
                rule.network = network  # other networks have other containers
            missing.setdefault(flow.destination, []).append(rule)
    return missing


def _stack_files(
    missing: Mapping[str, Sequence[types.AllowRule]], specs: Mapping[str, types.ServiceSpec]
) -> str:
    """Return a YAML document for each stack, with its services' present and missing rules."""

    def stack_of(name: str) -> str:
        return specs[name].labels.get(STACK_LABEL, "")

    documents = []
    for stack, services in groupby(sorted(missing, key=stack_of), stack_of):
        lines = [f"# Stack {stack!r}" if stack else "# Not in a stack", "services:"]
        for name in services:
            label = model.to_label([*specs[name].allow_from, *missing[name]], stack)
            short = name.removeprefix(f"{stack}_")
            lines += [f'  "{short}":', "    deploy:", "      labels:", f'        {model.LABEL}: "{label}"']
        documents.append("\n".join(lines))
    return "\n---\n".join(documents)


def _network_file(network: types.Network, missing: Iterable[types.AllowRule]) -> str:
    """Return a YAML document with the present and missing rules of a network's attached containers."""
    stack = network.labels.get(STACK_LABEL, "")
    rules = model.to_label([*model.attached_rules(network), *missing], stack)
    short = network.name.removeprefix(f"{stack}_")
    return f'networks:\n  "{short}":\n    driver_opts:\n      {model.RULES_OPTION}: "{rules}"'


def _update_command(destination: str, rules: Iterable[types.AllowRule], network: str) -> str:
    kind, name, texts = "service", destination, [model.format_rule(each) for each in rules]
    if destination == model.ATTACHED:
        kind, name, texts = "network", network, [each.removesuffix(f"@{network}") for each in texts]
    flags = (word for text in texts for word in ("--allow-from-add", text))
    return shlex.join(["swarmnet", kind, "update", *flags, name])


def _specs(session: Session) -> dict[str, types.ServiceSpec]:
    """Return the specs of all services by name."""
    views = session.manager.ListServices(control_pb2.ListRequest()).services
    return {view.service.spec.name: view.service.spec for view in views}
