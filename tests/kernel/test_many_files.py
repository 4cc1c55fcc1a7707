"""nftables updates in a worker with more open files than select(2) supports."""

import subprocess
import sys
from typing import Final

_MANY_FILES_SCRIPT: Final = """
import os, resource, socket, threading
from swarmnet.host.system.libc import check
from swarmnet.host.system.libc import libc
from swarmnet.worker.network.firewall.libnftables import run
from swarmnet.worker.network.firewall.namespace_tables import Ruleset
from swarmnet.worker.network.nat.nftables_nat import NftablesNat

_, most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
files = [os.open("/dev/null", os.O_RDONLY) for _ in range(1100)]
assert files[-1] > 1024

def work():
    check(libc.unshare(0x40000000), "unshare")
    for mark in ("one", "two"):
        run(f"add table inet some; add chain inet some {mark}")
        print(*NftablesNat(Ruleset(), print).names())

thread = threading.Thread(target=work)
thread.start()
thread.join()
print(*NftablesNat(Ruleset(), print).names(), "of the host")
assert all(os.fstat(each) for each in files)
"""


def test_nat_rules_are_installed_with_over_1024_open_files() -> None:
    """Runs in a subprocess, because the C library aborts on an out-of-range select(2) descriptor."""
    done = subprocess.run(
        [sys.executable, "-c", _MANY_FILES_SCRIPT], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    first, second, host = done.stdout.splitlines()
    assert "one" in first.split()
    assert "two" in second.split()
    assert "one" not in host
    assert "two" not in host


_SLOW_CLOSE_SCRIPT: Final = """
import os, threading
from concurrent.futures import Future
from swarmnet.worker.network.firewall import libnftables as nftables

free, result = threading.Event(), Future.result

def noting(future):
    if threading.current_thread() is not threading.main_thread():
        free.set()
    return result(future)

Future.result = noting
nftables._runner().submit(nftables._closing().submit, free.wait).result()
for _ in range(1100):
    nftables.run("add table inet some")
os._exit(0)
"""


def test_rules_are_installed_when_sockets_close_slowly() -> None:
    """No socket is closed until the writer blocks waiting for one."""
    command = ["unshare", "--net", sys.executable, "-c", _SLOW_CLOSE_SCRIPT]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


_ONE_THREAD_SCRIPT: Final = """
import os, threading
from swarmnet.worker.network.firewall import libnftables as nftables

library, callers = nftables._library(), set()

class Noting:
    def __getattr__(self, name):
        def call(*arguments):
            callers.add(threading.get_ident())
            return getattr(library, name)(*arguments)
        return call

def count_sockets():
    return sum(line.split()[1] == "12" and line.split()[2] != "0" for line in open("/proc/net/netlink"))

nftables._library, free = Noting, threading.Event()
nftables._runner().submit(nftables._closing().submit, free.wait).result()
for _ in range(3):
    nftables.run("table inet some { chain out { oif != 1 accept; }; }")
unclosed = count_sockets()
free.set()
nftables._closing().shutdown()
print(len(callers), unclosed, count_sockets())
"""


def test_only_one_thread_calls_the_library_and_another_closes_its_sockets() -> None:
    """All contexts share a cache of interfaces, which `oif` fills and the end of any context frees."""
    command = ["unshare", "--net", sys.executable, "-c", _ONE_THREAD_SCRIPT]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == "1 3 0\n", done.stderr


_SIGNAL_SCRIPT: Final = """
import os, signal
from swarmnet.worker.network.firewall.libnftables import run

reading, writing = os.pipe2(os.O_NONBLOCK)
signal.set_wakeup_fd(writing)
signal.signal(signal.SIGTERM, lambda *_: None)
run("add table inet some")
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getpid(), signal.SIGTERM)
run("add table inet some")
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
print(*os.read(reading, 10))
"""


def test_signal_reaches_the_event_loop_when_the_main_thread_cannot_take_it() -> None:
    """The kernel then picks another thread, and the library's threads lack the loop's descriptor."""
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", _SIGNAL_SCRIPT],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("15\n", "")


_PINNED_SCRIPT: Final = """
import os, socket, threading
from swarmnet.host.system.libc import CLONE_NEWNET, unshare
from swarmnet.worker.network.netlink.closing import close_later
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink

closed = threading.Event()

class Noting(Netlink):
    def close(self):
        print(os.readlink("/proc/thread-self/ns/net") == os.readlink("/proc/self/ns/net"))
        closed.set()

def work():
    unshare(CLONE_NEWNET)
    close_later(Noting(NETLINK_NETFILTER))

threading.Thread(target=work).start()
closed.wait()
"""


def test_closing_thread_does_not_keep_its_first_callers_namespace_alive() -> None:
    done = subprocess.run([sys.executable, "-c", _PINNED_SCRIPT], capture_output=True, text=True, check=False)
    assert done.stdout == "True\n", done.stderr
