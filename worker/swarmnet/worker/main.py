"""The entry point of swarmnet-worker. It enables memory wiping before importing anything else."""

from __future__ import annotations

from swarmnet.host.runtime.encoding import ensure_utf8_mode
from swarmnet.host.runtime.memory import disable_core_dumps, keep_heap_small
from swarmnet.host.runtime.switch_interval import set_switch_interval
from swarmnet.worker.memory import look_for_garbage_seldom, wipe_what_is_freed


def main() -> None:
    ensure_utf8_mode()
    wipe_what_is_freed()
    disable_core_dumps()
    keep_heap_small()
    set_switch_interval()
    from swarmnet.worker.command import main as command

    look_for_garbage_seldom()
    command()


if __name__ == "__main__":
    main()
