"""What is said of the paths to other nodes that carry less than this host's interface does."""

from __future__ import annotations

from ipaddress import ip_address

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.layout import endpoint_mtu


def describe_path_change(
    previous_mtu: int, path_mtu: int, interface_mtu: int, address: str, *, encap: bool
) -> str:
    """What to report of the path to `address`, whose MTU is now `path_mtu`; empty if nothing changed.

    `previous_mtu`: the result of the last measurement; 0: not known.
    """
    if (
        not path_mtu
        or path_mtu == previous_mtu
        or (path_mtu >= interface_mtu and previous_mtu in (0, interface_mtu))
    ):
        return ""
    if path_mtu >= interface_mtu:
        return f"packets of {interface_mtu} bytes reach {address} again"
    try:
        fits = endpoint_mtu(path_mtu, encrypted=True, ip_version=ip_address(address).version, encap=encap)
        remedy = f"mend the path, or create networks with --opt mtu={fits} or less"
    except FailedPrecondition:
        remedy = "mend the path: it is too narrow for any network"
    lost = f"packets of {interface_mtu} bytes do not reach {address}, of {path_mtu} they do"
    return f"{lost}: larger ones of tasks are lost; {remedy}"
