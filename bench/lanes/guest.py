"""The part of bench/lanes that runs in the VM. It prints `@ [case, load, [amount]]` after each load."""

import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.overlays import setups
from bench.overlays.guest import emit, load, start
from bench.overlays.setups import Pair

_SMOKE: Final = "smoke" in sys.argv
_RECEIVERS: Final = range(1, 5)
_LOADS: Final = {
    "flows": ("bulk", 64 << 10 if _SMOKE else 5 << 20, 64),
    "one": ("bulk", 64 << 10 if _SMOKE else 3 << 20, 1),
    "trips": ("trips", 5 if _SMOKE else 100, 1),
}
_CASES: Final[dict[str, Callable[[Pair], None]]] = {
    "plain": setups.swarmnet,
    "lanes": partial(setups.swarmnet, lanes=8),
    "wireguard": setups.wireguard,
    # These come last, because the module that they load stays.
    "plain-offload": setups.swarmnet,
    "lanes-offload": partial(setups.swarmnet, lanes=8),
}


@contextmanager
def _receiving_cpus() -> Iterator[None]:
    """Give each queue of the second NIC its own CPU. Under -icount, setting up with them would be slow."""
    switches = [Path(f"/sys/devices/system/cpu/cpu{each}/online") for each in _RECEIVERS]
    for each in switches:
        each.write_text("1")
    queue = re.compile(r"^ *(\d+):.*0000:0([12]):00.*-(?:TxRx|rx|tx)-(\d+)$", re.MULTILINE)
    queues = queue.findall(Path("/proc/interrupts").read_text())
    assert {int(number) + 1 for _, nic, number in queues if nic == "2"} == {*_RECEIVERS}, queues
    for irq, nic, number in queues:
        Path(f"/proc/irq/{irq}/smp_affinity_list").write_text(str(int(number) + 1 if nic == "2" else 0))
    # WireGuard's receiving threads, of which the first host's is the older.
    names = Path("/proc").glob("[0-9]*/comm")
    threads = sorted(int(each.parent.name) for each in names if each.read_text().startswith("napi/"))
    for thread, cpus in zip(threads, ({0}, _RECEIVERS), strict=False):
        os.sched_setaffinity(thread, cpus)
    time.sleep(3)
    yield
    for each in switches:
        each.write_text("0")


def main() -> None:
    os.sched_setaffinity(0, {0})
    start("igb")
    setups.sh("for n in 1 2; do ethtool -L nic$n combined 4; ethtool -G nic$n rx 4096; done")
    for case, set_up in _CASES.items():
        if not _SMOKE or case in ("plain", "lanes"):
            with setups.wired_hosts(offload=case.endswith("-offload")) as pair:
                pair.both("ethtool -N eth0 rx-flow-hash udp4 sdfn")
                set_up(pair)
                with _receiving_cpus():
                    for name, (kind, amount, flows) in _LOADS.items():
                        load(pair, kind, amount, flows)
                        emit(case, name, [amount])
    emit("all", "done", [])


if __name__ == "__main__":
    main()
