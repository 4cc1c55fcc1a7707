"""`swarmnet policy suggest`: the rules that recorded flows lack."""

import shlex
from collections.abc import Iterable, Mapping
from itertools import groupby

import click

from swarmnet.api.v1 import control_pb2, flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.flows import fetch_flows, flow_row, service_option
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.rules import egress_policy
from swarmnet.core.network.rules import policy as model
from swarmnet.core.network.rules.wildcards import with_wildcards
from swarmnet.core.orchestrator.attached import attached_spec


@click.command(cls=DockerCommand)
@click.argument("network", required=False, shell_complete=names.networks)
@service_option
@click.option(
    "--format",
    "format_",
    type=click.Choice(["commands", "stack"], case_sensitive=False),
    default="commands",
    show_default=True,
    help="Print shell commands, or labels for a stack file.",
)
@click.pass_obj
def suggest(session: Session, network: str | None, service: str | None, format_: str) -> None:
    """Print the rules that would allow a network's recorded flows. Changes nothing.

    Egress rules are included. Review the result: it also allows any unwanted traffic that was recorded.

    \b
    Example:
      swarmnet policy suggest back
    """
    recorded, specs = fetch_flows(session, network, service), service_specs(session)
    for warning in recorded.warnings:
        echo(f"Warning: {warning}", err=True)
    if recorded.warnings:
        echo("Warning: the flows may be incomplete, so enforcing may block wanted traffic", err=True)
    found = session.manager.GetNetwork(control_pb2.GetRequest(ref=network)) if network else types.Network()
    if found.attachable:
        specs[model.ATTACHED] = attached_spec([found])
    missing = _missing_rules(recorded.flows, specs, found.name)
    if not missing:
        echo("No rules to add.", err=True)
    elif format_ == "stack":
        attached = missing.pop(model.ATTACHED, types.ServiceSpec()).allow_from
        documents = _stack_files(missing, specs), _network_file(found, attached) if attached else ""
        echo("\n---\n".join(filter(None, documents)))
    else:
        for name, added in missing.items():
            echo(update_command(name, added.allow_from, found.name, added.allow_to))


def _missing_rules(
    flows: Iterable[flows_pb2.Flow], specs: Mapping[str, types.ServiceSpec], network: str
) -> dict[str, types.ServiceSpec]:
    """Return specs with only the rules that each service lacks. Warn about flows that get no rule."""
    missing: dict[str, types.ServiceSpec] = {}
    for flow in (each for each in flows if each.verdict != flows_pb2.VERDICT_ALLOWED):
        owner = flow.source if flow.egress else flow.destination
        text = "{Source} -> {Destination} {Port}".format_map(flow_row(flow))
        is_exact = flow.port or flow.protocol == types.RULE_PROTOCOL_ICMP  # in a rule, port 0 means all
        if not is_exact or model.UNKNOWN in (flow.source, flow.destination):
            echo(f"Warning: no rule can allow {text}", err=True)
        elif owner not in specs:
            echo(f"Warning: no rule can allow {text} until {owner} exists again", err=True)
        elif flow.egress:
            _add_egress_rule(missing.setdefault(owner, types.ServiceSpec()), flow, specs[owner])
        else:
            _add_rule(missing.setdefault(owner, types.ServiceSpec()), flow, specs, network)
    for name, added in missing.items():
        _shorten(added, name, model.MAX_RULES - len(specs[name].allow_to))
    return {name: added for name, added in missing.items() if added.allow_from or added.allow_to}


def _add_rule(
    added: types.ServiceSpec, flow: flows_pb2.Flow, specs: Mapping[str, types.ServiceSpec], network: str
) -> None:
    """Add a rule unless one allows the flow. Its source may be gone, like a job between its runs."""
    rules = *model.rules_on(specs[flow.destination].allow_from, network), *added.allow_from
    stack = specs.get(flow.source, types.ServiceSpec()).labels.get(STACK_LABEL, "")
    if model.allowing_rule(rules, flow.source, flow.protocol, flow.port, stack) is None:
        rule = added.allow_from.add(source=flow.source, protocol=flow.protocol, first_port=flow.port)
        if flow.source == model.ATTACHED != flow.destination:
            rule.network = network  # other networks have other containers


def _add_egress_rule(added: types.ServiceSpec, flow: flows_pb2.Flow, spec: types.ServiceSpec) -> None:
    rule = types.EgressRule(destination=flow.destination, protocol=flow.protocol, first_port=flow.port)
    present = egress_policy.allowing_rule(spec.allow_to, flow.destination, flow.protocol, flow.port)
    if present is None:
        added.allow_to.append(rule)


def _shorten(added: types.ServiceSpec, service: str, room: int) -> None:
    """Merge a service's missing egress rules into wildcards, and keep at most `room` of them."""
    merged = sorted(with_wildcards(added.allow_to), key=lambda each: -each[1])
    for rule, count in merged[:room]:
        if count > 1:
            echo(f"Note: {egress_policy.format_rule(rule)} stands for {count} names of {service}", err=True)
    if len(merged) > room:
        echo(
            f"Warning: {len(merged) - room} egress rules of {service} are left out: a service has at most "
            f"{model.MAX_RULES}. Allow whole domains, subnets or port ranges, and run this again",
            err=True,
        )
    del added.allow_to[:]
    added.allow_to.extend(rule for rule, _ in merged[:room])


def _stack_files(missing: Mapping[str, types.ServiceSpec], specs: Mapping[str, types.ServiceSpec]) -> str:
    """Return a YAML document for each stack, with its services' present and missing rules."""

    def stack_of(name: str) -> str:
        return specs[name].labels.get(STACK_LABEL, "")

    documents = []
    for stack, services in groupby(sorted(missing, key=stack_of), stack_of):
        lines = [f"# Stack {stack!r}" if stack else "# Not in a stack", "services:"]
        for name in services:
            spec, added, short = specs[name], missing[name], name.removeprefix(f"{stack}_")
            labels = {
                model.LABEL: model.to_label([*spec.allow_from, *added.allow_from], stack),
                egress_policy.LABEL: egress_policy.to_label([*spec.allow_to, *added.allow_to]),
                egress_policy.MODE_LABEL: spec.egress_policy,  # without it, rules mean enforce
            }
            lines += [f'  "{short}":', "    deploy:", "      labels:"]
            lines += (f'        {label}: "{value}"' for label, value in labels.items() if value)
        documents.append("\n".join(lines))
    return "\n---\n".join(documents)


def _network_file(network: types.Network, missing: Iterable[types.AllowRule]) -> str:
    """Return a YAML document with the present and missing rules of a network's attached containers."""
    stack = network.labels.get(STACK_LABEL, "")
    rules = model.to_label([*model.attached_rules(network), *missing], stack)
    short = network.name.removeprefix(f"{stack}_")
    return f'networks:\n  "{short}":\n    driver_opts:\n      {model.RULES_OPTION}: "{rules}"'


def update_command(
    destination: str, rules: Iterable[types.AllowRule], network: str, egress: Iterable[types.EgressRule] = ()
) -> str:
    """Return the shell command that adds rules to a service, or to a network's attached containers."""
    kind, name, texts = "service", destination, [model.format_rule(each) for each in rules]
    if destination == model.ATTACHED:
        kind, name, texts = "network", network, [each.removesuffix(f"@{network}") for each in texts]
    flags = [word for text in texts for word in ("--allow-from-add", text)]
    flags += (word for each in egress for word in ("--allow-to-add", egress_policy.format_rule(each)))
    return shlex.join(["swarmnet", kind, "update", *flags, name])


def service_specs(session: Session) -> dict[str, types.ServiceSpec]:
    """Return the specs of all services by name."""
    views = session.manager.ListServices(control_pb2.ListRequest()).services
    return {view.service.spec.name: view.service.spec for view in views}
