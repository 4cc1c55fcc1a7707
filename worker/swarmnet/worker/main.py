"""Where the swarmnet-worker process begins: as one that overwrites what it frees, before all else."""

from __future__ import annotations

from swarmnet.host.encoding import speak_utf8
from swarmnet.host.memory import dump_no_core, keep_heap_small
from swarmnet.host.switch_interval import set_switch_interval
from swarmnet.worker.memory import look_for_garbage_seldom, wipe_what_is_freed


def main() -> None:
    speak_utf8()
    wipe_what_is_freed()
    dump_no_core()
    keep_heap_small()
    set_switch_interval()
    from swarmnet.worker.command import main as command

    look_for_garbage_seldom()
    command()


if __name__ == "__main__":
    main()
