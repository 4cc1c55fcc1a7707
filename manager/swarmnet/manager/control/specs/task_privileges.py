"""What a service's tasks may ask of their kernel and their resolver: core/orchestrator/privileges.py, with
the reasons."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from google.protobuf.internal.containers import RepeatedScalarFieldContainer

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.privileges import (
    DEFAULT_CAPABILITIES,
    LIMITS,
    OPTIONAL_CAPABILITIES,
    capability_name,
    is_namespaced,
)

_MAX_DNS_SERVERS: Final = 3


def check_privileges(spec: types.ServiceSpec) -> None:
    """Validate a spec's capabilities, ulimits, sysctls and DNS settings, and normalize capability names."""
    _normalize_capabilities(spec.cap_add)
    _normalize_capabilities(spec.cap_drop)
    for name in spec.cap_add:
        if name not in DEFAULT_CAPABILITIES | OPTIONAL_CAPABILITIES:
            raise InvalidArgument(
                f"capability {name} is not allowed: a task could reconfigure its network or access the host",
                hint=f"Capabilities that can be added: {', '.join(sorted(OPTIONAL_CAPABILITIES))}.",
            )
    for ulimit in spec.ulimits:
        _check_ulimit(ulimit)
    for sysctl in spec.sysctls:
        name, equals, value = sysctl.partition("=")
        if not equals or "\x00" in value or not is_namespaced(name):
            raise InvalidArgument(
                f"invalid sysctl {sysctl!r}: expected NAME=VALUE for a namespaced setting",
                hint="Use net.*, fs.mqueue.*, or the kernel.* settings for message queues, semaphores and "
                "shared memory.",
            )
    _check_dns(spec.dns)
    for host in spec.dns.hosts:
        _check_host(host)


def _normalize_capabilities(names: RepeatedScalarFieldContainer[str]) -> None:
    for index, text in enumerate(names):
        if not (name := capability_name(text)):
            raise InvalidArgument(
                f"unknown capability {text!r}", hint="Use a name from capabilities(7), such as NET_RAW."
            )
        names[index] = name


def _check_ulimit(ulimit: types.Ulimit) -> None:
    if ulimit.name not in LIMITS:
        raise InvalidArgument(f"invalid ulimit type: {ulimit.name}", hint=f"Use one of {', '.join(LIMITS)}.")
    soft, hard = (value if value >= 0 else float("inf") for value in (ulimit.soft, ulimit.hard))
    if min(ulimit.soft, ulimit.hard) < -1 or soft > hard:
        raise InvalidArgument(
            f"invalid ulimit {ulimit.name}={ulimit.soft}:{ulimit.hard}",
            hint="The soft limit must not exceed the hard limit. Use -1 for unlimited.",
        )


def _check_dns(dns: types.DnsConfig) -> None:
    if len(dns.servers) > _MAX_DNS_SERVERS:
        raise InvalidArgument(
            f"too many DNS servers: {len(dns.servers)}", hint=f"Use at most {_MAX_DNS_SERVERS}."
        )
    for server in dns.servers:
        try:
            ip_address(server)
        except ValueError:
            raise InvalidArgument(f"invalid DNS server {server!r}", hint="Use an IP address.") from None
    _check_words(dns.search, "DNS search domain")
    _check_words(dns.options, "DNS option")


def _check_host(text: str) -> None:
    name, _, address = text.partition(":")
    try:
        ip_address(address)
    except ValueError:
        name = ""
    if not name or not name.isprintable() or name.split() != [name]:
        raise InvalidArgument(f"invalid host {text!r}", hint="Write it as db.example.com:192.0.2.1.")


def _check_words(words: Iterable[str], what: str) -> None:
    """Raise InvalidArgument unless each value is a single word that is safe to write into resolv.conf."""
    for word in words:
        if not word.isprintable() or len(word.split()) != 1 or word[0] in "#;":
            raise InvalidArgument(f"invalid {what} {word!r}", hint="Use a single word.")
