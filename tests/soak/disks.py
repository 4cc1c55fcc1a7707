"""A worker's state disk that can be filled. In a lab, all hosts otherwise share one file system."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from swarmnet.cli.lab.instance import STATE_DIR, Host, Lab

_FILLER: Final = STATE_DIR / "filler"
_MOVE: Final = (
    f"mount -t tmpfs -o size=32m,mode=700 disk /mnt; cp -a {STATE_DIR}/. /mnt; mount --move /mnt {STATE_DIR}"
)


def move_to_own_disk(lab: Lab, host: Host) -> None:
    """Move the state directory to a small tmpfs. The host's daemon must be stopped, and have no tasks."""
    lab.run(host.name, ["sh", "-ec", _MOVE]).check_returncode()


@contextmanager
def filled(lab: Lab, host: Host) -> Iterator[None]:
    """Fill the disk that `move_to_own_disk` created, and free it afterwards."""
    try:
        result = lab.run(host.name, ["sh", "-c", f"LC_ALL=C head -c 33M /dev/zero >{_FILLER}"])
        assert "No space left" in result.stderr, result.stderr
        yield
    finally:
        lab.run(host.name, ["rm", "-f", str(_FILLER)])
