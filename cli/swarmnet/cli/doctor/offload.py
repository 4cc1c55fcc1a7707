"""Findings for ESP offload: its state, and the rules on this host that make it unsafe.

With offload, the kernel encrypts a batch after the firewall and tc. Copies made there repeat nonces, and
programs that are handed packets there get plaintext ("Offload" in docs/wire-formats.md).
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Final

from swarmnet.cli.doctor.findings import Finding
from swarmnet.cli.doctor.other_firewalls import read_listing

_STATES: Final = {
    "active": ("active", ""),
    "off": ("off, which is the default", ""),
    "ipv6": ("not used on an IPv6 underlay, because esp6_offload repeats nonces on many kernels", ""),
    "no-module": (
        "not active, so encrypted traffic needs more CPU: the worker could not load the kernel module",
        "modprobe esp4_offload",
    ),
    "no-firewall": (
        "not active: this firewall cannot hold the rule that keeps offload from repeating a nonce",
        "Install nftables, and restart swarmnet-worker.",
    ),
    "faulty-kernel": (
        "used only to receive: this kernel would repeat nonces in the batches that it sends",
        "Install your distribution's latest kernel. On an IPv6 underlay, boot without esp6_offload.",
    ),
}
"""The message and the fix for each value of LocalInfo.esp_offload."""

_IPTABLES: Final = ("iptables-legacy", "iptables-nft", "ip6tables-legacy", "ip6tables-nft")
_TARGET: Final = re.compile(r"^-A (\S+) (?:.* )?-j (TEE|NFQUEUE|QUEUE)\b", re.MULTILINE)
_STATEMENTS: Final = frozenset({"dup", "queue"})
_ACTION: Final = re.compile(r"action order \d+: (mirred \(\w+ Mirror|sample)")
_NOT_OUTGOING: Final = frozenset({"prerouting", "input", "forward", "ingress"})
"""Hooks that the host's own ESP does not pass."""

Read = Callable[..., str]
"""A function that returns a listing command's output, or "" if it fails."""


def findings(state: str, read: Read = read_listing) -> Iterator[Finding]:
    """Yield the finding for a value of LocalInfo.esp_offload, and a warning if rules make it unsafe."""
    if state not in _STATES:
        return
    message, fix = _STATES[state]
    if state == "active" and (rules := dict.fromkeys((*_iptables(read), *_nftables(read), *_tc(read)))):
        message = (
            f"active, but rules copy or divert outgoing packets: {', '.join(rules)}. "
            "If they match ESP, they repeat AES-GCM nonces or expose plaintext"
        )
        fix = "Restart swarmnet-worker without --esp-offload, then run `swarmnet key rotate` on a manager."
    yield Finding("ESP offload", message, "warning" if fix else "ok", fix)


def _iptables(read: Read) -> Iterator[str]:
    for command in _IPTABLES:
        for chain, target in _TARGET.findall(read(f"{command}-save")):
            if chain.lower() not in _NOT_OUTGOING:
                yield f"{target} in chain {chain} of {command}"


def _nftables(read: Read) -> Iterator[str]:
    listed = json.loads(read("nft", "-j", "list", "ruleset") or "{}").get("nftables", ())
    chains = (each["chain"] for each in listed if "chain" in each)
    hooks = {(each["family"], each["table"], each["name"]): each.get("hook") for each in chains}
    for rule in (each["rule"] for each in listed if "rule" in each):
        place = rule["family"], rule["table"], rule["chain"]
        if hooks.get(place) not in _NOT_OUTGOING:
            kinds = (kind for statement in rule["expr"] for kind in statement if kind in _STATEMENTS)
            yield from (f"{kind} in nftables chain {' '.join(place)}" for kind in kinds)


def _tc(read: Read) -> Iterator[str]:
    """Yield the outgoing tc filters and queues of all links, because routes to peers can use any of them."""
    for line in read("tc", "qdisc", "show").splitlines():
        if not (found := re.match(r"qdisc (\S+) (\S+) dev (\S+)", line)):
            continue
        kind, handle, link = found.groups()
        if kind == "netem" and " duplicate " in line:
            yield f"netem duplicate on {link}"
        if kind == "clsact" or (kind != "ingress" and handle != "0:"):  # default queues have no filters
            parent = ("egress",) if kind == "clsact" else ("parent", handle)
            actions = _ACTION.findall(read("tc", "filter", "show", "dev", link, *parent))
            yield from (f"tc {each.split()[0]} on {link}" for each in actions)
