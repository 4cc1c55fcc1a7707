"""Memory that a daemon's threads have freed is returned to the kernel."""

import subprocess
import sys

_PROGRAM = """
import sys, threading
from swarmnet.host.runtime.memory import keep_heap_small, trim_heap

def resident_mib():
    return next(int(line.split()[1]) for line in open("/proc/self/status") if "RssAnon" in line) >> 10

def work():
    size = 20 << 20
    b"x" * size  # from now on glibc keeps twice as much
    blocks = [b"x" * 100_000 for _ in range(100)]
    together.wait()
    del blocks

if sys.argv[1] == "small":
    keep_heap_small()
before, together = resident_mib(), threading.Barrier(4)
threads = [threading.Thread(target=work) for _ in range(together.parties)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
trim_heap()
print(resident_mib() - before)
"""


def kept_mib(how: str) -> int:
    return int(subprocess.check_output([sys.executable, "-c", _PROGRAM, how]))


def test_threads_do_not_keep_private_arenas() -> None:
    assert kept_mib("small") < 4
    assert kept_mib("as glibc has it") > 20, "the control"
