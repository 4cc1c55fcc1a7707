"""Conversion between the API's key messages and epochs: keys come in, acknowledgements go out."""

from collections.abc import Callable, Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import one_line
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, Derivation, EpochSecret
from swarmnet.core.network.keys.epoch_pair_keys import decode
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role, epochs
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.report import NetworkReport

_ROLES: Final = {
    types.EPOCH_ROLE_NEXT: Role.NEXT,
    types.EPOCH_ROLE_CURRENT: Role.CURRENT,
    types.EPOCH_ROLE_PREVIOUS: Role.PREVIOUS,
}


def parse_scopes(scopes: Iterable[dispatcher.ScopeKeys]) -> tuple[dict[str, Epochs], dict[str, str]]:
    """Return the epochs of each scope with valid keys, and an error for each scope with invalid keys."""
    keys, errors = dict[str, Epochs](), dict[str, str]()
    for each in scopes:
        try:
            keys[each.scope] = epochs(each.scope, (_parse_epoch(each.scope, key) for key in each.epochs))
        except (ValueError, KeyError) as error:
            errors[each.scope] = f"the managers sent invalid keys: {error}"
    return keys, errors


def _parse_epoch(scope: str, key: dispatcher.EpochKey) -> Epoch:
    secret = EpochSecret(scope, key.number, SecretBytes(key.secret), Derivation(key.derivation))
    return Epoch(secret, _ROLES[key.role], decode(key.pair_keys))


def key_report(
    scopes: Iterable[str],
    encrypted: Collection[str],
    networks: Mapping[str, NetworkReport],
    gossip_epochs: Callable[[str], tuple[tuple[int, ...], int]],
    key_errors: Mapping[str, str] = MappingProxyType({}),
    *,
    retired: Mapping[str, int] = MappingProxyType({}),
) -> dispatcher.KeyReport:
    """Build the report to the managers of the key epochs that this node can receive and send with.

    An epoch of an encrypted network counts only if the kernel and gossip agree on it. `gossip_epochs` returns
    gossip's installed epochs and sending epoch (0 = none); `retired` is RetiredEpochs.refused.
    """
    report = dispatcher.KeyReport()
    for scope in sorted({*scopes, *key_errors}):
        installed, sending = gossip_epochs(scope)
        network = networks.get(scope) if scope != GOSSIP_SCOPE else None
        if scope in encrypted:
            kernel = network if network is not None else NetworkReport()
            installed = tuple(each for each in installed if each in kernel.installed)
            sending = sending if sending == kernel.sending else 0
        report.scopes.add(
            scope=scope,
            installed=installed,
            sending=sending,
            error=key_errors.get(scope) or (one_line(network.error) if network is not None else ""),
            exhausted=network is not None and network.exhausted,
            absent=scope in encrypted and network is not None and network.absent,
            retired=retired.get(scope, 0),
        )
    return report
