"""The kernel modules that encrypted networks need, and the conditions of a host that is about to lose one."""

from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.system import kernel_setup

ESP: Final = ("xfrm_user", "xfrm_algo", "esp4", "gcm", "seqiv", "geniv", "ctr", "ghash_generic")
"""The modules behind the worker's ESP probe, which uses IPv4 on every underlay."""
_OVERLAY: Final = ("vxlan", "udp_tunnel", "ip6_udp_tunnel", "bridge", "veth", "sch_ingress", "cls_bpf")


def conditions(ip_version: int) -> list[types.NodeCondition]:
    """Return a condition for each module that this underlay needs, and that the next boot will not load."""
    needed = (*ESP, f"esp{ip_version}", *_OVERLAY)
    return [
        types.NodeCondition(kind=types.CONDITION_KIND_MODULE_BLOCKED, subject=f"{module}\n{setting}")
        for module, setting in kernel_setup.blocks_at_next_boot(needed).items()
    ]
