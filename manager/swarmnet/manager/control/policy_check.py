"""The answer to CheckPolicy: a verdict for each path between two ends."""

from dataclasses import replace

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, NotFound
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.orchestrator import policy_paths
from swarmnet.core.orchestrator.attached import attached_spec
from swarmnet.core.orchestrator.service_egress import access_of_service
from swarmnet.core.store.state import State
from swarmnet.core.text.hostport import host_of
from swarmnet.manager.specs import lookup


def check_connection(state: State, request: control.CheckPolicyRequest) -> control.CheckPolicyResponse:
    """Judge a connection. Raise NotFound for an unknown service, or InvalidArgument."""
    policy.refuse_url(request.source)
    policy.refuse_url(request.destination)
    ports = range(1) if request.protocol == types.RULE_PROTOCOL_ICMP else range(1, 1 << 16)
    if request.protocol not in policy.PROTOCOLS.values() or request.port not in ports:
        raise InvalidArgument("cannot check this connection", hint="Give one TCP or UDP port, or ICMP.")
    if "/" in request.source and egress_policy.network_of(request.source):
        raise InvalidArgument(
            f"cannot check {request.source}: it is a subnet", hint="Give one client's address."
        )
    name = request.destination
    is_domain = "." in name and egress_policy.is_name(name.removesuffix("."))
    source = _spec_of(state, request.source, may_be_outside=_is_address(request.source))
    has_rule = source is not None and any(egress_policy.selects(each, name) for each in source.allow_to)
    destination = _spec_of(state, name, may_be_outside=is_domain or has_rule or _is_address(name))
    if source and destination:
        return _between_services(state, source, destination, request)
    if source:
        return control.CheckPolicyResponse(other_paths=_to_outside(state, source, request))
    if destination:
        _refuse_overlay_address(state, destination, request.source)
        paths = policy_paths.from_outside(
            request.source, _end(state, destination), request.protocol, request.port
        )
        return control.CheckPolicyResponse(other_paths=paths)
    raise InvalidArgument(
        f"neither {request.source} nor {name} is a service", hint="Run `swarmnet service ls` to list them."
    )


def _between_services(
    state: State,
    source: types.ServiceSpec,
    destination: types.ServiceSpec,
    request: control.CheckPolicyRequest,
) -> control.CheckPolicyResponse:
    response, stack = control.CheckPolicyResponse(), source.labels.get(STACK_LABEL, "")
    for network in _networks(state, destination):
        if network.meta.id in source.networks:
            rules = policy.rules_on(destination.allow_from, network.name)
            rule = policy.allowing_rule(rules, source.name, request.protocol, request.port, stack)
            response.verdicts.append(_verdict(network, rule))
    is_allowed = any(each.verdict == flows.VERDICT_ALLOWED for each in response.verdicts)
    is_denied = any(each.verdict == flows.VERDICT_DENIED for each in response.verdicts)
    if source.name == destination.name != policy.ATTACHED and is_denied and not is_allowed:
        response.other_paths.append(policy_paths.to_itself(source))
    response.other_paths.extend(
        policy_paths.through_hosts(
            _end(state, source),
            _end(state, destination),
            request.protocol,
            request.port,
            hosts=_hosts(state),
            vxlan_port=_vxlan_port(state),
        )
    )
    return response


def _end(state: State, spec: types.ServiceSpec) -> policy_paths.End:
    access = access_of_service(spec, _networks(state, spec))
    # An attached container can have its runtime's own route to the outside.
    return policy_paths.End(
        spec, replace(access, has_egress=True) if spec.name == policy.ATTACHED else access
    )


def _hosts(state: State) -> list[str]:
    return [e for node in state.all(types.Node) if node.role == types.ROLE_WORKER for e in _addresses(node)]


def _addresses(node: types.Node) -> list[str]:
    return (
        [e for e in (host_of(node.address), node.data_path_address) if _is_address(e)] if node.address else []
    )


def _hosts_of(state: State, service: str) -> list[list[str]]:
    """Return the addresses of each worker that should run a task of the named service."""
    ids = {each.meta.id for each in state.all(types.Service) if each.spec.name == service}
    tasks = (each for each in state.all(types.Task) if each.service_id in ids)
    nodes = {each.node_id for each in tasks if each.desired_state <= types.TASK_STATE_RUNNING}
    return [_addresses(each) for each in state.all(types.Node) if each.meta.id in nodes]


def _vxlan_port(state: State) -> int:
    return next((each.data_path_port for each in state.all(types.Cluster)), 0) or PLAIN_VXLAN_PORT


def _to_outside(
    state: State, source: types.ServiceSpec, request: control.CheckPolicyRequest
) -> list[control.PathVerdict]:
    _refuse_overlay_address(state, source, request.destination)
    wanted = types.EgressRule(
        destination=request.destination, protocol=request.protocol, first_port=request.port
    )
    end = _end(state, source)._replace(hosts=_hosts_of(state, source.name))
    leaving = policy_paths.to_outside(end, wanted, _vxlan_port(state))
    specs = (each.spec for each in state.all(types.Service))
    publishers = (
        _end(state, each)._replace(hosts=_hosts_of(state, each.name))
        for each in specs
        if any(port.published == request.port for port in each.endpoint.ports)
    )
    return list(policy_paths.at_host(end, leaving, wanted, publishers, _hosts(state))) or [leaving]


def _refuse_overlay_address(state: State, spec: types.ServiceSpec, peer: str) -> None:
    """Raise InvalidArgument if `peer` is an address on one of the service's networks."""
    for network in _networks(state, spec):
        if any(egress_policy.selects(types.EgressRule(destination=e.cidr), peer) for e in network.subnets):
            raise InvalidArgument(
                f"cannot check {peer}: it is an address of network {network.name}",
                hint="Give the name of its service.",
            )


def _is_address(text: str) -> bool:
    return "/" not in text and egress_policy.network_of(text) is not None


def _spec_of(state: State, ref: str, *, may_be_outside: bool) -> types.ServiceSpec | None:
    """Return a service's spec, the one that stands for attached containers, or None for an outside end."""
    if ref == policy.ATTACHED:
        return attached_spec(state.all(types.Network))
    try:
        return lookup.service(state, ref).spec
    except NotFound as error:
        if may_be_outside:
            return None
        raise NotFound(error.message, hint=f"{error.hint} {policy.CONTAINER_HINT}") from None


def _networks(state: State, spec: types.ServiceSpec) -> list[types.Network]:
    return [network for each in spec.networks if not (network := lookup.network(state, each)).ingress]


def _verdict(network: types.Network, rule: types.AllowRule | None) -> control.PolicyVerdict:
    mode = policy.mode_of(network.options)
    if mode is policy.Mode.OFF:
        return control.PolicyVerdict(network=network.name, verdict=flows.VERDICT_ALLOWED)
    default = flows.VERDICT_DENIED if mode is policy.Mode.ENFORCE else flows.VERDICT_WOULD_DENY
    return control.PolicyVerdict(
        network=network.name, verdict=default if rule is None else flows.VERDICT_ALLOWED, rule=rule
    )
