"""The public `Lab`: a running lab with the operations that start daemons and inject faults."""

import signal
from collections.abc import Sequence
from typing import TYPE_CHECKING

from swarmnet.cli.lab import disks, faults, power
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.instance import DaemonKind, Instance
from swarmnet.core.errors import FailedPrecondition

if TYPE_CHECKING:
    from swarmnet.client.blocking import BlockingClient


class Lab(Instance):
    """A running lab. An operation that cannot apply raises a SwarmnetError and changes nothing.

    `daemon` selects one of a host's two daemons. The default is the host's own kind, or the first daemon that
    was started on a bare host. `keep_sockets` keeps a worker's DNS sockets open for its next start, as
    systemd does during a restart, and `stop` then lets the worker announce that restart.
    """

    def client(self) -> BlockingClient:
        """Return a client for the managers' Unix sockets, which network faults do not affect."""
        from swarmnet.client.blocking import BlockingClient

        if not (managers := self.of_kind("manager")):
            raise FailedPrecondition("this lab has no managers", hint="Start a lab with at least one.")
        return BlockingClient([f"unix:{self.socket(host)}" for host in managers])

    def start(
        self, host: str, *, daemon: DaemonKind | None = None, options: Sequence[str] = (), wait: bool = True
    ) -> None:
        """Start a daemon with further command-line `options`, and wait until it answers on its socket."""
        chosen = Daemon.on(self, host, daemon)
        chosen.start(options)
        if wait:
            chosen.wait_until_answering()

    def kill(self, host: str, *, daemon: DaemonKind | None = None, keep_sockets: bool = False) -> None:
        """Send SIGKILL to a daemon, and wait until it has ended."""
        Daemon.on(self, host, daemon).end(signal.SIGKILL, keep_sockets=keep_sockets)

    def stop(self, host: str, *, daemon: DaemonKind | None = None, keep_sockets: bool = False) -> None:
        """Send SIGTERM to a daemon, resume it if it is paused, and wait until it has ended."""
        Daemon.on(self, host, daemon).end(signal.SIGTERM, keep_sockets=keep_sockets)

    def pause(self, host: str, *, daemon: DaemonKind | None = None) -> None:
        """Freeze a daemon with SIGSTOP. Its connections stay open, and its tasks keep running."""
        Daemon.on(self, host, daemon).pause()

    def resume(self, host: str, *, daemon: DaemonKind | None = None) -> None:
        """Let a paused daemon continue."""
        Daemon.on(self, host, daemon).resume()

    def shutdown(self, *hosts: str) -> None:
        """Stop the hosts' tasks, container runtimes and daemons in systemd's order, and then power off."""
        power.shutdown(self, hosts)

    def power_off(self, *hosts: str) -> None:
        """Cut the hosts' power: all their processes end, without a last packet or write."""
        power.power_off(self, hosts)

    def boot(self, *hosts: str, wait: bool = True) -> None:
        """Boot hosts that are off, and wait until their daemons answer.

        Every daemon that was ever started on a host starts as it last did. Other programs do not.
        """
        power.boot(self, hosts, wait=wait)

    def attach_disk(self, host: str) -> None:
        """Move the host's /var/lib/swarmnet to a small disk of its own, with a reboot if anything runs."""
        disks.apply(self, host, "attach")

    def fill_disk(self, host: str) -> None:
        """Take all free space of an attached disk. Another call takes what has been freed since."""
        disks.apply(self, host, "fill")

    def freeze_disk(self, host: str) -> None:
        """Block every write to an attached disk. A blocked process outlives SIGKILL."""
        disks.apply(self, host, "freeze")

    def protect_disk(self, host: str) -> None:
        """Make every write to an attached disk fail, also to files that are already open."""
        disks.apply(self, host, "protect")

    def heal_disk(self, host: str) -> None:
        """End the fault of an attached disk, if it has one."""
        disks.apply(self, host, "heal")

    def partition(self, hosts: Sequence[str], others: Sequence[str] = (), *, one_way: bool = False) -> None:
        """Drop the packets between two sides, or with `one_way` only those from `hosts` to `others`.

        "managers" and "workers" name all such hosts. `others` defaults to the rest. Partitions add up.
        """
        faults.partition(self, hosts, others, one_way=one_way)

    def impair(
        self, host: str, *, loss: float = 0.0, delay_s: float = 0.0, ports: Sequence[int] = ()
    ) -> None:
        """Drop and delay the packets between `host` and the other hosts, in each direction.

        `ports` selects TCP and UDP packets from or to these ports. This replaces the host's last impairment.
        """
        faults.impair(self, host, loss, delay_s, ports)

    def disconnect(self, host: str) -> None:
        """Drop all packets of `host`, including those of the lab's own shell."""
        faults.disconnect(self, host)

    def connect(self, host: str) -> None:
        """Undo `disconnect`."""
        faults.connect(self, host)

    def heal(self) -> None:
        """End all partitions, impairments and disconnections. Hosts, disks and daemons stay as they are."""
        faults.heal(self)
