"""Control of the fleet processes that bench/gossip compares, each in its own network namespace."""

import json
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from bench.gossip.fleet import NETWORK, Managers
from bench.previous_release import install_release

from swarmnet.core.ids import make_id
from swarmnet.core.network.gossip.messages import delta_frames
from swarmnet.core.network.gossip.table import Delta, Entry

ROOT: Final = Path(__file__).parents[2]
OURS: Final = "swarmnet"
PEER: Final = "memberlist"
_COMMANDS: Final = {
    OURS: [sys.executable, "-m", "bench.gossip.fleet"],
    PEER: [str(ROOT / "out/bench-memberlist")],
}
ALONE: Final = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]

Answer = dict[str, Any]


def _command(side: str) -> list[str]:
    if side in _COMMANDS:
        return _COMMANDS[side]
    python = install_release(side, compiled=True).with_name("python")
    return ["env", f"--chdir={python.parents[2]}", str(python), "-m", "bench.gossip.fleet"]


class Fleet:
    """A fleet's process, which ends with the `with` block."""

    def __init__(self, side: str) -> None:
        self._process = subprocess.Popen(
            [*ALONE, *_command(side)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, text=True
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._process:
            assert self._process.stdin is not None
            self._process.stdin.close()
            try:
                self._process.wait(10)
            except subprocess.TimeoutExpired:
                self._process.kill()

    def do(self, command: str, **arguments: Any) -> Answer:
        """Send a command to the fleet, and return its reply without the null fields."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps({"do": command, **arguments}), file=self._process.stdin, flush=True)
        if not (raw := self._process.stdout.readline()):
            raise RuntimeError(f"the fleet of {self._process.args!r} exited before replying to {command}")
        return {key: value for key, value in json.loads(raw).items() if value is not None}


def update_bytes() -> int:
    """Return the size in a datagram of one swarmnet endpoint that was signed alone."""
    owner = make_id(bytes(range(16)))
    endpoint, signature = Managers().signed([owner])[0]
    time = 1_700_000_000_000
    entry = Entry(owner, endpoint.id, time, endpoint, signature)
    ((_, frame),) = delta_frames(Delta(owner, time - 1, time, (entry,)))
    assert endpoint.network_id == NETWORK
    return len(frame)
