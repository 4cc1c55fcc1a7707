"""A test for a sandbox's TCP connections that is cheaper than a conntrack dump."""

from collections.abc import Collection
from pathlib import Path
from typing import Final

from swarmnet.worker.network.netlink.netlink import packed

_TABLES: Final = Path("/proc/thread-self/net/tcp"), Path("/proc/thread-self/net/tcp6")
_COUNTERS: Final = Path("/proc/thread-self/net/snmp")


def may_be_connected(addresses: Collection[str]) -> bool:
    """Report whether an open TCP socket in the calling thread's namespace may have one of these peers."""
    if not addresses:
        return False
    names, values = (each.split() for each in _COUNTERS.read_text().splitlines() if each.startswith("Tcp:"))
    if any(values[names.index(each)] == "0" for each in ("ActiveOpens", "CurrEstab")):
        return False  # listing the sockets walks the whole host's hash table
    # The kernel prints 32-bit words in host order. An IPv4 address also matches its IPv4-mapped form.
    wanted = ["".join(f"{word:08X}" for word in memoryview(packed(each)).cast("I")) for each in addresses]
    tables = (each.read_text() for each in _TABLES if each.exists())
    return any(f"{each}:" in table for table in tables for each in wanted)
