"""The OOM scores of a daemon's child processes."""

from contextlib import suppress


def remove_oom_protection(pid: int) -> None:
    """Take the daemon's OOM protection from a child whose memory use depends on untrusted input."""
    with suppress(OSError), open(f"/proc/{pid}/oom_score_adj", "r+") as file:  # the child may have ended
        if file.read().startswith("-"):
            file.write("0")
