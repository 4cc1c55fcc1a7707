"""The entry point of swarmnet-worker. It enables memory wiping before importing anything else."""

from __future__ import annotations

from swarmnet.host.runtime.encoding import ensure_utf8_mode
from swarmnet.host.runtime.memory import disable_core_dumps, keep_heap_small
from swarmnet.host.runtime.switch_interval import set_switch_interval
from swarmnet.worker.memory import enable_memory_wiping, make_full_collections_rare


def main() -> None:
    ensure_utf8_mode()
    enable_memory_wiping()
    disable_core_dumps()
    keep_heap_small()
    set_switch_interval()
    from swarmnet.worker.command import main as command

    make_full_collections_rare()
    command()


if __name__ == "__main__":
    main()
