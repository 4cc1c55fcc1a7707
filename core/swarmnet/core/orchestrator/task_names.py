"""A task's hostname, its /etc/hosts, and the DNS names under which its peers find it."""

from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.ids import SHORT_ID_LENGTH, service_mark
from swarmnet.core.limits import MAX_NAME_LENGTH
from swarmnet.core.network.addressing.addresses import bare
from swarmnet.core.network.dns.names import UNCONNECTED_ADDRESS, is_domain_name
from swarmnet.core.network.rules.extra_hosts import host_pairs
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.templates import OPENING, expand, task_context

_MAX_HOSTNAME_LENGTH: Final = 64
"""The kernel's limit."""
_STANDARD_HOSTS: Final = (
    ("localhost", "127.0.0.1"),
    ("localhost ip6-localhost ip6-loopback", "::1"),
    ("ip6-allnodes", "ff02::1"),
    ("ip6-allrouters", "ff02::2"),
)


def hostname_of(task: types.Task, service: str) -> str:
    """Return a task's hostname, cut to 64 characters, or else a default. Expand its templates first."""
    return task.spec.hostname[:_MAX_HOSTNAME_LENGTH] or _default_hostname(task, service)


def _default_hostname(task: types.Task, service: str) -> str:
    """Return one DNS label that differs among replicas, such as `shop-db-1` for the task `shop_db.1`."""
    if not task.service_id and not task.slot:
        return task.meta.id[:SHORT_ID_LENGTH]
    label, suffix = service.replace("_", "-").replace(".", "-"), f"-{task.slot or task.node_id}"
    if len(label + suffix) > MAX_NAME_LENGTH:  # two services may differ only in the part that is cut
        suffix = f"-{service_mark(task.service_id)}{suffix}"
    return label[: MAX_NAME_LENGTH - len(suffix)] + suffix


def endpoint_names(task: types.Task, node: types.Node) -> list[str]:
    """Return the DNS names of a task's endpoints: its hostname, and `SERVICE.SLOT` if it has a service."""
    hostname, service = task.spec.hostname, task.spec.name
    if OPENING in hostname:
        with suppress(SwarmnetError):  # the task then gets the text as it is
            hostname = expand(hostname, task_context(task, node))
    names = [hostname[:_MAX_HOSTNAME_LENGTH] or _default_hostname(task, service)]
    if task.service_id:
        names.append(task_name(service, task.slot, task.node_id))
    return list(filter(is_domain_name, names))


def host_entries(
    task: types.Task, hostname: str, gateway: str = "", encrypted: Container[str] = ()
) -> tuple[tuple[str, str], ...]:
    """Return the (name, address) pairs of a task's /etc/hosts: its --host entries, then its hostname.

    The hostname gets the addresses on the first `encrypted` network, or else on the first one. That is the
    ingress network only if there is no other.
    """
    extra = host_pairs(task.spec.dns.hosts, gateway)
    first = sorted(task.attachments, key=lambda each: each.network_id not in encrypted)[:1]
    own = [bare(cidr) for each in first for cidr in (each.address, each.address_v6) if cidr]
    if any(name.lower() == hostname.lower() for name, _ in extra):
        return tuple(extra)
    return (*extra, *((hostname, address) for address in own or [str(UNCONNECTED_ADDRESS)]))


def hosts_file(entries: Iterable[tuple[str, str]]) -> str:
    """Return a hosts(5) file with the standard names and these (name, address) pairs."""
    return "".join(f"{address}\t{name}\n" for name, address in (*_STANDARD_HOSTS, *entries))
