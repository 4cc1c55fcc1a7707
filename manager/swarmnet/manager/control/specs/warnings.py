"""What somebody should know of a service that was taken, but will not do all that it says."""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.networks import ENCRYPTED
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control import lookup
from swarmnet.manager.control.specs.ports import INGRESS


def warnings_of(transaction: Transaction, spec: types.ServiceSpec) -> list[str]:
    """Why tasks of an encrypted network would stay pending: no node that could take them has ESP."""
    networks = [lookup.network(transaction, ref) for ref in spec.networks]
    encrypted = [each for each in networks if each.encrypted]
    workers = [each for each in transaction.scan(types.Node) if each.role == types.ROLE_WORKER]
    if not encrypted or any(each.capabilities.esp for each in workers):
        return []
    return [_warning(each, spec.name) for each in encrypted]


def _warning(network: types.Network, service: str) -> str:
    """The routing mesh's network is one that nobody asked for by name: so here is how to have another."""
    plain = (
        f". Published ports lead over it; to have them without encryption: `swarmnet service rm {service} "
        f"{INGRESS}`, `swarmnet network rm {network.name}`, "
        f"`swarmnet network create --ingress --opt {ENCRYPTED}=false {network.name}`, then create it again"
    )
    return (
        f"network {network.name} is encrypted and no node's kernel can do ESP: the tasks stay pending "
        f"(`swarmnet service ps {service}` says which node lacks what)"
        f"{plain if network.ingress else ''}"
    )
