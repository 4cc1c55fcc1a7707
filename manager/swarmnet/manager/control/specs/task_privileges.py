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

_MOST_RESOLVERS: Final = 3


def check_privileges(spec: types.ServiceSpec) -> None:
    """Names of capabilities get the form that they have here. InvalidArgument."""
    _name_capabilities(spec.cap_add)
    _name_capabilities(spec.cap_drop)
    for name in spec.cap_add:
        if name not in DEFAULT_CAPABILITIES | OPTIONAL_CAPABILITIES:
            raise InvalidArgument(
                f"capability {name} is not for tasks: with it one could undo its network or get at its host",
                hint=f"Tasks may have in addition: {', '.join(sorted(OPTIONAL_CAPABILITIES))}.",
            )
    for ulimit in spec.ulimits:
        _check_ulimit(ulimit)
    for sysctl in spec.sysctls:
        name, equals, value = sysctl.partition("=")
        if not equals or "\x00" in value or not is_namespaced(name):
            raise InvalidArgument(
                f"invalid sysctl {sysctl!r}: not NAME=VALUE of a setting that tasks have for themselves",
                hint="Those are net.*, fs.mqueue.*, and of kernel.* the ones for messages, semaphores and "
                "shared memory.",
            )
    _check_dns(spec.dns)
    for host in spec.dns.hosts:
        _check_host(host)


def _name_capabilities(names: RepeatedScalarFieldContainer[str]) -> None:
    for place, text in enumerate(names):
        if not (name := capability_name(text)):
            raise InvalidArgument(
                f"unknown capability {text!r}", hint="capabilities(7) has them, e.g. NET_RAW."
            )
        names[place] = name


def _check_ulimit(ulimit: types.Ulimit) -> None:
    if ulimit.name not in LIMITS:
        raise InvalidArgument(f"invalid ulimit type: {ulimit.name}", hint=f"There are {', '.join(LIMITS)}.")
    soft, hard = (value if value >= 0 else float("inf") for value in (ulimit.soft, ulimit.hard))
    if min(ulimit.soft, ulimit.hard) < -1 or soft > hard:
        raise InvalidArgument(
            f"invalid ulimit {ulimit.name}={ulimit.soft}:{ulimit.hard}",
            hint="The soft limit is at most the hard one; -1 is none.",
        )


def _check_dns(dns: types.DnsConfig) -> None:
    if len(dns.servers) > _MOST_RESOLVERS:
        raise InvalidArgument(f"{len(dns.servers)} DNS servers", hint=f"Give at most {_MOST_RESOLVERS}.")
    for server in dns.servers:
        try:
            ip_address(server)
        except ValueError:
            raise InvalidArgument(f"invalid DNS server {server!r}", hint="Give its IP address.") from None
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
    """InvalidArgument for what is not one word: these become part of a line of resolv.conf."""
    for word in words:
        if not word.isprintable() or len(word.split()) != 1 or word[0] in "#;":
            raise InvalidArgument(f"invalid {what} {word!r}", hint="Write one word.")
