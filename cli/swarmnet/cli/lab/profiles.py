"""Profiles that make a lab host resemble one with other networking software installed.

    docker      an engine's bridge, rules and sysctls, with a container that publishes a port
    kubernetes  the rules and sysctls of kubelet and kube-proxy
    ufw         a default-deny firewall that allows the ports in docs/install.md
    firewalld   the same, in its own nftables table, which other programs cannot override
    strongswan  charon, which handles XFRM acquire messages and owns ports 500 and 4500
    tailscale   tailscaled's interface, routing rules and firewall, without the daemon

The files in rules/ were recorded from the real programs. Installing those would also affect this machine.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.host.system import distribution

_RULES: Final = Path(__file__).with_name("rules")
_CHARON: Final = "/usr/lib/ipsec/charon"
_ROUTES: Final = """
sysctl -qw net.ipv4.ip_forward=1
modprobe br_netfilter 2>/dev/null || true
sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
"""
_IPTABLES: Final = """
iptables-restore -w <"$1.iptables" 2>/dev/null || iptables-legacy-restore -w <"$1.iptables"
"""
_NFTABLES: Final = f"""
nft -f "$1.nft" 2>/dev/null || {{ {_IPTABLES} }}
"""
_DEFAULT_ROUTE: Final = """
ip route add default via 10.133.0.1
"""
"""Adds a default route, which determines the address that a daemon advertises."""
_BRIDGE: Final = f"""
ip link add docker0 type bridge
ip address add 172.17.0.1/16 dev docker0
ip link set docker0 up
{_DEFAULT_ROUTE}
"""
_IKE: Final = f"""
setsid unshare --mount sh -c 'mount -t tmpfs charon /run && exec {_CHARON} --use-syslog no' \\
  </dev/null >/dev/null 2>&1 &
"""
_TAILNET: Final = """
ip tuntap add tailscale0 mode tun 2>/dev/null || ip link add tailscale0 type dummy
ip link set tailscale0 mtu 1280 up
ip address add 100.64.0.1/32 dev tailscale0
ip route add 100.64.0.2 dev tailscale0 table 52
own='fwmark 0x80000/0xff0000'
ip rule add pref 5210 $own table main
ip rule add pref 5230 $own table default
ip rule add pref 5250 $own type unreachable
ip rule add pref 5270 table 52
"""
PROFILES: Final[Mapping[str, str]] = {
    "docker": _ROUTES + _BRIDGE + _IPTABLES,
    "kubernetes": _ROUTES + _IPTABLES,
    "ufw": _IPTABLES,
    "firewalld": _NFTABLES,
    "strongswan": _IKE,
    "tailscale": _DEFAULT_ROUTE + _TAILNET + _IPTABLES,
}


def parse_profiles(likes: Iterable[str], hosts: Sequence[str]) -> dict[str, str]:
    """Parse --like values (PROFILE for all hosts, or HOST=PROFILE), and return the profile of each host."""
    profiles: dict[str, str] = {}
    for each in likes:
        host, _, profile = each.rpartition("=")
        if profile not in PROFILES:
            raise InvalidArgument(f"unknown profile {profile!r}", hint=f"--like {'|'.join(PROFILES)}")
        if host and host not in hosts:
            raise InvalidArgument(f"this lab has no host {host!r}", hint=f"Hosts: {', '.join(hosts)}.")
        profiles |= dict.fromkeys([host] if host else hosts, profile)
    if "strongswan" in profiles.values() and not Path(_CHARON).exists():
        raise FailedPrecondition("strongSwan is not installed", hint=distribution.install_command("charon"))
    return profiles


def command(profile: str) -> list[str]:
    """Return the command that applies a profile to a host. It must run before any daemon starts."""
    return ["sh", "-ec", PROFILES[profile], "sh", str(_RULES / profile)]
