"""The conntrack tables of a lab's host: its own, and those of its networks and sandboxes."""

import ctypes
import os
import socket
import struct
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from swarmnet.lab import Lab

_Result = TypeVar("_Result")
_LIBC: Final = ctypes.CDLL(None)
_CLONE_NEWNET: Final = 0x40000000
_NETLINK_NETFILTER: Final = 12
_DELETE_ALL: Final = struct.pack("=IHHII4x", 20, 0x0102, 5, 0, 0)
"""IPCTNL_MSG_CT_DELETE without a tuple, with NLM_F_REQUEST and NLM_F_ACK."""
_COUNT: Final = Path("/proc/sys/net/netfilter/nf_conntrack_count")


def count_entries(lab: Lab, hosts: Iterable[str]) -> int:
    return sum(sum(_in_each(_namespaces(lab, host), _read_count)) for host in hosts)


def count_own_entries(lab: Lab, host: str) -> int:
    """Return the number of entries in the host's own namespace."""
    return sum(_in_each([lab.network_namespace(lab.host(host))], _read_count))


def flush(lab: Lab, host: str) -> None:
    _in_each(_namespaces(lab, host), _delete_all)


def _namespaces(lab: Lab, name: str) -> list[str]:
    host = lab.host(name)
    others = Path(lab.network_namespace(host, "/run/swarmnet/netns")).glob("*")
    return [lab.network_namespace(host), *map(str, others)]


def _in_each(namespaces: Iterable[str], action: Callable[[], _Result]) -> list[_Result]:
    """Run `action` in each namespace that still exists, on a thread that ends afterwards."""

    def visit() -> list[_Result]:
        results = []
        for path in namespaces:
            with suppress(FileNotFoundError), open(path, "rb") as namespace:
                if _LIBC.setns(namespace.fileno(), _CLONE_NEWNET) == 0:
                    results.append(action())
        return results

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(visit).result()


def _read_count() -> int:
    return int(_COUNT.read_text())


def _delete_all() -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as kernel:
        kernel.send(_DELETE_ALL)
        (error,) = struct.unpack_from("=i", kernel.recv(4096), 16)
    if error:
        raise OSError(-error, os.strerror(-error))
