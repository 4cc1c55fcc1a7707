"""Runs the real swarmnet-manager with a disk and a clock into which faults can be injected.

    python -m tests.faults.chaos.launcher CONTROLS STATE-FILE LOG-ENTRIES [swarmnet-manager's arguments…]

For each line on standard input, it forks a manager, prints its pid, and later prints its exit status. All
imports happen before the fork, because on a busy machine Python's start-up takes longer than an election.

On SIGUSR1 a manager writes its applied index and a digest of its state machine to STATE-FILE. LOG-ENTRIES is
the snapshot threshold, set so low that snapshots are taken, sent and interrupted all the time.
"""

import asyncio
import hashlib
import math
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from tests.faults.chaos.control import Controls, DieAt


def patch_clock_and_disk(controls: Controls) -> None:
    """Patch the clock and the sync calls. Call this before other modules import them."""
    of_day = time.time
    time.time = lambda: of_day() + controls.clock_offset_s
    for name in ("fsync", "fdatasync"):
        setattr(os, name, partial(_sync, controls, getattr(os, name)))


def _sync(controls: Controls, sync: Callable[[int], None], descriptor: int) -> None:
    if (when := controls.die_at) is not DieAt.NEVER:
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        if when is DieAt.ANY_SYNC or "snapshot" in path:
            controls.die_at = DieAt.NEVER
            os.kill(os.getpid(), signal.SIGKILL)
    while (delay_s := controls.sync_delay_s) == math.inf:
        time.sleep(0.02)
    if delay_s > 0:
        time.sleep(delay_s)
    sync(descriptor)


def main() -> None:
    file, state_file, log_entries, *arguments = sys.argv[1:]
    patch_clock_and_disk(Controls(Path(file)))
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # until the handler is installed
    from swarmnet.manager import main as program

    program.prepare_grpc()
    stores = _watch_stores(int(log_entries))
    program._serve = _with_state_signal(program._serve, partial(_dump_state, stores, Path(state_file)))
    sys.argv = ["swarmnet-manager", *arguments]
    for _ in sys.stdin:
        pid = os.fork()
        if pid == 0:
            _run_child(program.main)
        print(pid, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


def _run_child(manager: Callable[[], None]) -> NoReturn:
    """Run the manager in a forked child, detached from the launcher's standard input and output."""
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    os.setsid()
    try:
        manager()
    except SystemExit as leaving:
        print(leaving, file=sys.stderr)
        os._exit(1)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _watch_stores(log_entries: int) -> list[Any]:
    """Lower the snapshot threshold, and return a list that collects each store that the manager creates."""
    from swarmnet.host.system import stalls
    from swarmnet.manager import active, daemon, store  # noqa: F401 - preloads the daemon's imports
    from swarmnet.manager.raft import disk_watch, node

    made: list[Any] = []

    def watched(state: Any) -> store.Store:
        made.append(store.Store(state))
        return made[-1]  # type: ignore[no-any-return]

    vars(active)["Store"] = watched
    vars(node)["Tuning"] = partial(node.Tuning, log_entries=log_entries)
    vars(disk_watch)["CHECK_S"] = 0.1  # so that faults of a second or two suspend a manager
    vars(stalls)["STALL_TIMEOUT_S"] = 1.0
    return made


def _with_state_signal(serve: Callable[..., Any], dump: Callable[[], None]) -> Callable[..., Any]:
    async def served(settings: object) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, dump)
        await serve(settings)

    return served


def _dump_state(stores: list[Any], file: Path) -> None:
    """Atomically write the applied index and state digest. The index is 0 before the state is loaded."""
    from swarmnet.api.v1 import store_pb2

    snapshot = store_pb2.Snapshot.FromString(stores[-1].freeze()()) if stores else store_pb2.Snapshot()
    digest = hashlib.sha256(snapshot.SerializeToString(deterministic=True)).hexdigest()
    new = file.with_suffix(".new")
    new.write_text(f"{snapshot.index} {digest}")
    new.rename(file)


if __name__ == "__main__":
    main()
