"""Probes of the host's network abilities. Each installs the real rules in a temporary namespace."""

import errno
import os
import socket
from collections.abc import Collection
from contextlib import closing
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import POLICY_NEEDS, Ability, with_gains
from swarmnet.core.network.datapath import ebpf
from swarmnet.core.network.datapath.balancing import Balancer, Change, MeshPort, VirtualIp
from swarmnet.core.network.enforcement import ruleset
from swarmnet.core.network.rules.egress_elements import EgressPolicy, EgressTable, Link
from swarmnet.core.network.rules.policy import Mode
from swarmnet.host.system import bpf, distribution, kernel_setup
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.firewall.namespace_tables import Ruleset, refusal_of
from swarmnet.worker.network.nat.balancers import BACK_ENDS, BackEnd
from swarmnet.worker.network.overlay.namespaces import in_temporary_namespace

_V4, _V6 = ("192.0.2.2", "192.0.2.3"), ("2001:db8::2", "2001:db8::3")
_BALANCER: Final = Balancer(
    (VirtualIp("192.0.2.1", _V4), VirtualIp("2001:db8::1", _V6)), (MeshPort("tcp", 8080, 80, _V4 + _V6),)
)
_NAT_MODULES: Final = "nf_tables nft_chain_nat nft_nat nft_masq nft_numgen nft_fib_inet nft_reject_inet"
_RESTART: Final = "Then restart swarmnet-worker."


def probe_network(wanted: Collection[Ability] = tuple(Ability)) -> list[types.HostAbility]:
    """Return the rows for balancing and both policies, as far as they are wanted."""
    rows = _balancing() if Ability.BALANCING in wanted or Ability.IPV6_BALANCING in wanted else []
    if Ability.NETWORK_POLICY in wanted:
        policy = *ruleset.reset(), *ruleset.chains(Mode.ENFORCE, ()), *ruleset.add_sandbox("probe")
        rows.append(_policy_row(Ability.NETWORK_POLICY, refusal_of(policy)))
    if Ability.EGRESS_POLICY in wanted:
        egress = EgressTable(EgressPolicy("", Mode.ENFORCE), Link("lo", _V4[:1])).install()
        rows.append(_egress_row(refusal_of(egress)))
    return rows


def probe_missing(table: list[types.HostAbility]) -> list[types.HostAbility]:
    """Return the table with the missing abilities that work now."""
    libnftables.check_version()  # it may have been installed since the start
    missing = {each.name for each in table if not each.available}
    return with_gains(table, probe_network([each for each in Ability if each.key in missing]))


def back_end_of(table: list[types.HostAbility]) -> BackEnd | None:
    """Return the load balancer back end that a table names, or the preferred one of two."""
    return next((each for each in BACK_ENDS if any(each.name == row.back_end for row in table)), None)


def _balancing() -> list[types.HostAbility]:
    errors: dict[str, str] = {}
    working: BackEnd | None = None
    for kind in BACK_ENDS:
        try:
            with in_temporary_namespace(), closing(Ruleset()) as scratch:
                kind(scratch, lambda: None).install(_BALANCER, Change(Balancer(), _BALANCER))
        except OSError as error:
            errors.setdefault(error.strerror or str(error), kind.name)
        else:
            working = kind
            break
    reason = "; ".join(f"{name}: {error}" for error, name in errors.items())
    return [
        ability.present(working.name)
        if working and version in working.ip_versions
        else ability.absent(reason, _remedy(kernel_setup.modules_remedy(_NAT_MODULES)))
        for version, ability in ((4, Ability.BALANCING), (6, Ability.IPV6_BALANCING))
    ]


def _egress_row(refusal: str) -> types.HostAbility:
    if not refusal and _has_xdp_sockets():
        try:
            os.close(bpf.load(ebpf.program(host=1)))
        except OSError as error:
            return Ability.EGRESS_POLICY.absent(
                f"cannot load the eBPF filter that stops AF_XDP sockets: {error.strerror}",
                f"Run the worker outside a user namespace, and let it call bpf(2). {_RESTART}",
            )
    return _policy_row(Ability.EGRESS_POLICY, refusal)


def _has_xdp_sockets() -> bool:
    try:
        socket.socket(ebpf.AF_XDP, socket.SOCK_RAW).close()
    except OSError as error:
        return error.errno != errno.EAFNOSUPPORT
    return True


def _policy_row(ability: Ability, refusal: str) -> types.HostAbility:
    if not refusal:
        return ability.present()
    needs = POLICY_NEEDS[ability]
    if ability is Ability.EGRESS_POLICY and distribution.current().codename == "jammy":
        needs += " Run `apt-get install linux-generic-hwe-22.04`, and reboot."
    return ability.absent(refusal, _remedy(needs))


def _remedy(for_kernel: str) -> str:
    if libnftables.is_installed():
        return for_kernel
    return f"Run `{distribution.install_command('nft')}`. {_RESTART}"
