"""Virtual addresses by nftables: a table of ours in each task's namespace, written by libnftables.

The library runs in this process, as a command would cost a fork for each namespace. It waits by select(2),
which ends the process at a file number above 1023: so it runs on threads that share no open files with the
others, and has low numbers however many files the worker has.

What is there is read by netlink; numbers are of linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import threading
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from socket import IPPROTO_TCP, IPPROTO_UDP
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import INGRESS_LINK, Balancer, Published, Virtual
from swarmnet.host.libc import check, libc
from swarmnet.worker.network.nat import udp_timeouts
from swarmnet.worker.network.netlink.netlink import (
    NETLINK_NETFILTER,
    Netlink,
    NetlinkError,
    attribute,
    attributes,
    string,
    text,
)
from swarmnet.worker.network.overlay.namespaces import enter_that_of, entered_that_of

_GET_TABLE, _GET_CHAIN, _GET_OBJECT = 10 << 8 | 1, 10 << 8 | 4, 10 << 8 | 19
_INET: Final = struct.pack("=BBH", 1, 0, 0)
_TABLE_NAME: Final = 1
_CHAIN_NAME: Final = 3
_OBJECT_TABLE, _OBJECT_NAME, _OBJECT_TYPE, _OBJECT_DATA = 1, 2, 3, 4
_COUNTER, _PACKETS = 1, 2
_TABLE: Final = "swarmnet"
_MARKED: Final = "swarmnet-marked"
_COUNTS: Final = "swarmnet-counts"
_BEGUN: Final = "begun"
_CLONE_FILES: Final = 0x400
_MAX_UNCLOSED: Final = 512
"""Sockets open faster than they close, and the library ends the process at descriptor 1024."""
_unclosed: Final = deque[Future[None]]()
_TO_RESOLVER: Final = "".join(
    f"    ip daddr {RESOLVER_ADDRESS} meta l4proto {each:d} dnat ip to {RESOLVER_ADDRESS}:{RESOLVER_PORT}\n"
    for each in (IPPROTO_TCP, IPPROTO_UDP)
)


class Nftables:
    name = "nftables"

    def __init__(self) -> None:
        self._bears_silence = True

    def put(self, balancer: Balancer, mark: str, *, first: bool = False) -> None:
        rules = ruleset(balancer, mark)
        if first and self._bears_silence:
            try:
                run(rules + udp_timeouts.task_rules())
            except OSError:
                self._bears_silence = False  # or there is no translation at all, as is seen now
            else:
                return
        run(rules)

    def names(self) -> list[str]:
        """The names of the chains. The mark comes first: release 0.1.0 may have left its own."""
        netlink = Netlink(NETLINK_NETFILTER)
        try:
            chains = [attributes(each[4:]) for each in netlink.dump(_GET_CHAIN, _INET)]
        except NetlinkError:
            return []  # a kernel without it
        finally:
            netlink.close()
        if all(string(chain, _TABLE_NAME) != _TABLE for chain in chains):  # a mark without its rules
            chains = [chain for chain in chains if string(chain, _TABLE_NAME) != _MARKED]
        chains.sort(key=lambda chain: string(chain, _TABLE_NAME) != _MARKED)
        return [string(chain, _CHAIN_NAME) for chain in chains]

    def begun(self, netlink: Netlink) -> int | None:
        named = text(_OBJECT_TABLE, _COUNTS) + text(_OBJECT_NAME, _BEGUN)
        counter = attribute(_OBJECT_TYPE, _COUNTER.to_bytes(4, "big"))
        try:
            (answer,) = netlink.ask(_GET_OBJECT, _INET + named + counter)
        except NetlinkError:
            return None
        return int.from_bytes(attributes(attributes(answer[4:])[_OBJECT_DATA])[_PACKETS], "big")


def has_table(netlink: Netlink, name: str) -> bool:
    """Whether there is such an inet table."""
    with suppress(NetlinkError):
        return bool(netlink.ask(_GET_TABLE, _INET + text(_TABLE_NAME, name)))
    return False


def run(rules: str) -> None:
    """One transaction in the calling thread's namespace. OSError says why it was refused."""
    _apart().submit(_run, rules, threading.get_native_id()).result()


def _run(rules: str, asker: int) -> None:
    library = _library()
    with entered_that_of(asker):
        context = library.nft_ctx_new(0)
        library.nft_ctx_buffer_error(context)
        refused = library.nft_run_cmd_from_buffer(context, rules.encode())
        said = library.nft_ctx_get_error_buffer(context).decode(errors="replace")
    _unclosed.append(_closing().submit(library.nft_ctx_free, context))
    while _unclosed and (_unclosed[0].done() or len(_unclosed) > _MAX_UNCLOSED):
        _unclosed.popleft().result()
    if refused:
        raise OSError(errno.EOPNOTSUPP, said.partition("\n")[0])


@cache
def _apart() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="nftables", initializer=_leave_files)


@cache
def _closing() -> ThreadPoolExecutor:
    """Closes sockets, which takes as long as the kernel needs to forget what was replaced. Its thread is
    started by the one of `_apart`, and so has the same open files."""
    return ThreadPoolExecutor(1, thread_name_prefix="nftables-closing")


def _leave_files() -> None:
    """The calling thread has a table of open files of its own from now on, with the standard ones alone, and
    is in the process's namespace."""
    check(libc.unshare(_CLONE_FILES), "unshare")
    for descriptor in map(int, os.listdir("/proc/thread-self/fd")):
        if descriptor > 2:
            with suppress(OSError):  # the one that listed them
                os.close(descriptor)
    enter_that_of(os.getpid())


def ruleset(balancer: Balancer, mark: str) -> str:
    """One transaction. Addresses without targets are refused after translation has left them as they are.

    While no worker listens, questions for names are not refused: who asks would give up and not ask again.
    What is counted stays: the first packets of all flows of UDP that begin here, but for such questions.

    The chains stay, too: a packet could pass a new one before it counts, and the old one when it counts no
    more. In some kernels it can also miss a map that is just replaced; then it takes the first target.
    """
    served = [each for each in balancer.virtuals if each.targets]
    missed = [Virtual(each.address, each.targets[:1]) for each in served if len(each.targets) > 1]
    rules = "".join(f"    {_rule(each)}\n" for each in (*served, *missed))
    refused = "".join(f"    {_to(each.address)} reject\n" for each in balancer.virtuals if not each.targets)
    return f"""\
add table inet {_COUNTS}
add counter inet {_COUNTS} {_BEGUN}
add chain inet {_COUNTS} output {{ type nat hook output priority -101; policy accept; }}
flush chain inet {_COUNTS} output
add rule inet {_COUNTS} output ip daddr {RESOLVER_ADDRESS} accept
add rule inet {_COUNTS} output meta l4proto udp counter name {_BEGUN}
add table inet {_MARKED}
delete table inet {_MARKED}
add table inet {_MARKED}
add chain inet {_MARKED} {mark}
add table inet {_TABLE}
flush table inet {_TABLE}
table inet {_TABLE} {{
  chain output {{
    type nat hook output priority -100; policy accept;
{_TO_RESOLVER}{rules}  }}
{_published(balancer.ports)}  chain refused {{
    type filter hook output priority 0; policy accept;
    ip saddr {RESOLVER_ADDRESS} icmp type destination-unreachable drop
{refused}  }}
}}
"""


def _rule(virtual: Virtual) -> str:
    family = "ip6" if ":" in virtual.address else "ip"
    return f"{_to(virtual.address)} dnat {family} to {_one_of(virtual.targets)}"


def _one_of(targets: Sequence[str]) -> str:
    if len(targets) == 1:
        return f"[{targets[0]}]" if ":" in targets[0] else targets[0]
    numbered = ", ".join(f"{number} : {target}" for number, target in enumerate(targets))
    return f"numgen random mod {len(targets)} map {{ {numbered} }}"


def _published(ports: Sequence[Published]) -> str:
    """The chains for published ports; none without such ports, as each chain costs every packet."""
    if not ports:
        return ""
    rules = "".join(
        f"    {port.protocol} dport {port.number} dnat {family} to {_one_of(some)}:{port.target}\n"
        for port in ports
        for family, version in (("ip", 4), ("ip6", 6))
        if (targets := port.of_version(version))
        for some in dict.fromkeys((targets, targets[:1]))
    )
    return f"""\
  chain prerouting {{
    type nat hook prerouting priority -100; policy accept;
    iifname "{INGRESS_LINK}" fib daddr type local accept
    iifname "{INGRESS_LINK}" drop
{rules}  }}
  chain postrouting {{
    type nat hook postrouting priority 100; policy accept;
    masquerade
  }}
"""


def _to(address: str) -> str:
    return f"{'ip6' if ':' in address else 'ip'} daddr {address}"


@cache
def _library() -> ctypes.CDLL:
    """OSError if it is not installed."""
    library = ctypes.CDLL("libnftables.so.1")
    context = ctypes.c_void_p
    library.nft_ctx_new.argtypes, library.nft_ctx_new.restype = [ctypes.c_uint32], context
    library.nft_ctx_free.argtypes, library.nft_ctx_free.restype = [context], None
    library.nft_ctx_buffer_error.argtypes = [context]
    library.nft_ctx_get_error_buffer.argtypes = [context]
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [context, ctypes.c_char_p]
    return library
