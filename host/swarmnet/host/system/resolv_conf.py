"""Reading the host's resolv.conf(5), and deriving a task's from it."""

from collections.abc import Sequence
from pathlib import Path

from swarmnet.core.limits import RESOLVER_ADDRESS


def task_resolv_conf(host_conf: str, search: Sequence[str] = (), options: Sequence[str] = ()) -> str:
    """Return a task's resolv.conf(5), derived from the text of the host's.

    It names the embedded resolver, and keeps the host's search list and options unless others are given.
    `ndots` defaults to 0, so that a name is tried as it is before the search list.
    """
    replaced = ["nameserver", *(["search", "domain"] if search else []), *(["options"] if options else [])]
    kept = [line for line in host_conf.splitlines() if line.split() and line.split()[0] not in replaced]
    kept += [f"search {' '.join(search)}"] if search else []
    kept += [f"options {' '.join(options)}"] if options else []
    kept = [line for line in kept if not line.lstrip().startswith(("#", ";"))]
    if not any("ndots:" in line for line in kept):
        kept.append("options ndots:0")
    return "\n".join([f"nameserver {RESOLVER_ADDRESS}", *kept, ""])


def read_resolv_conf(path: Path) -> str:
    """Return the file's text, or "" if it is missing, which implies a DNS server on the local host."""
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError:
        return ""
