"""The `swarmnet lab` commands that control hosts and daemons, and inject disk and network faults."""

from typing import Final, get_args

import click
from google.protobuf.duration_pb2 import Duration

from swarmnet.cli.lab import disks
from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.instance import DaemonKind
from swarmnet.cli.output.durations import duration_option
from swarmnet.cli.parsing.groups import CommandGroup

group: Final = CommandGroup()
_DAEMON_OPTION: Final = click.option(
    "--daemon", type=click.Choice(get_args(DaemonKind)), help="Daemon to act on (default: the host's own)."
)
_KEEP_SOCKETS_OPTION: Final = click.option(
    "--keep-sockets", is_flag=True, help="Keep a worker's DNS sockets for its next start, as systemd does."
)


@group.command()
@_DAEMON_OPTION
@_KEEP_SOCKETS_OPTION
@click.argument("host")
def kill(host: str, daemon: DaemonKind | None, keep_sockets: bool) -> None:
    """Kill a host's daemon with SIGKILL, and wait until it has ended.

    \b
    Example:
      swarmnet lab kill w1
    """
    Lab.load().kill(host, daemon=daemon, keep_sockets=keep_sockets)


@group.command()
@_DAEMON_OPTION
@_KEEP_SOCKETS_OPTION
@click.argument("host")
def stop(host: str, daemon: DaemonKind | None, keep_sockets: bool) -> None:
    """Stop a host's daemon with SIGTERM, and wait until it has ended.

    \b
    Example:
      swarmnet lab stop --daemon worker m1
    """
    Lab.load().stop(host, daemon=daemon, keep_sockets=keep_sockets)


@group.command()
@_DAEMON_OPTION
@click.argument("host")
def pause(host: str, daemon: DaemonKind | None) -> None:
    """Freeze a host's daemon with SIGSTOP.

    \b
    Example:
      swarmnet lab pause m1
    """
    Lab.load().pause(host, daemon=daemon)


@group.command()
@_DAEMON_OPTION
@click.argument("host")
def resume(host: str, daemon: DaemonKind | None) -> None:
    """Let a paused daemon continue.

    \b
    Example:
      swarmnet lab resume m1
    """
    Lab.load().resume(host, daemon=daemon)


@group.command()
@_DAEMON_OPTION
@click.option("--no-wait", is_flag=True, help="Return before the daemon answers.")
@click.argument("host")
@click.argument("options", nargs=-1, metavar="[-- OPTION...]")
def start(host: str, options: tuple[str, ...], daemon: DaemonKind | None, no_wait: bool) -> None:
    """Start a host's daemon, and wait until it answers on its socket.

    \b
    Example:
      swarmnet lab start w1
      swarmnet lab start w2 -- --network-only
    """
    Lab.load().start(host, daemon=daemon, options=options, wait=not no_wait)


@group.command()
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
def shutdown(hosts: tuple[str, ...]) -> None:
    """Shut down hosts, and wait until they are off.

    Tasks, container runtimes and daemons stop in the same order as under systemd.

    \b
    Example:
      swarmnet lab shutdown w1
    """
    Lab.load().shutdown(*hosts)


@group.command()
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
def poweroff(hosts: tuple[str, ...]) -> None:
    """Cut the power of hosts.

    All their processes end, without a last packet or write.

    \b
    Example:
      swarmnet lab poweroff m1 w1 w2
    """
    Lab.load().power_off(*hosts)


@group.command()
@click.option("--no-wait", is_flag=True, help="Return before the daemons answer.")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
def boot(hosts: tuple[str, ...], no_wait: bool) -> None:
    """Boot hosts that are off, and wait until their daemons answer.

    A host keeps its disk and address, and loses its kernel state and /run/swarmnet. Its daemons get the
    options and environment of their last start.

    \b
    Example:
      swarmnet lab boot m1 w1 w2
    """
    Lab.load().boot(*hosts, wait=not no_wait)


@group.command()
@click.argument("host")
@click.argument("action", type=click.Choice(get_args(disks.Action)), metavar="ACTION")
def disk(host: str, action: disks.Action) -> None:
    """Fill, freeze or write-protect a host's disk.

    ACTION is attach, fill, freeze, protect or heal. The faults need `attach` or `lab run --disk`, which put
    /var/lib/swarmnet on a file system of 256 MiB. `attach` reboots a host that runs anything.

    \b
    Example:
      swarmnet lab disk w1 attach
      swarmnet lab disk w1 freeze
      swarmnet lab disk w1 heal
    """
    disks.apply(Lab.load(), host, action)


@group.command()
@click.option("--one-way", is_flag=True, help="Drop only the packets from HOSTS to OTHERS.")
@click.argument("hosts")
@click.argument("others", required=False)
def partition(hosts: str, others: str | None, one_way: bool) -> None:
    """Drop the packets between two sets of hosts.

    Each set is a comma-separated list, in which `managers` and `workers` name all such hosts. OTHERS defaults
    to all other hosts. Partitions add up until `lab heal`, and do not affect the lab's own shell.

    \b
    Example:
      swarmnet lab partition m1,w1
      swarmnet lab partition --one-way w1 managers
    """
    Lab.load().partition(hosts.split(","), [] if others is None else others.split(","), one_way=one_way)


@group.command()
@click.option("--loss", type=float, default=0.0, metavar="FRACTION", help="Share of packets to drop: 0 to 1.")
@click.option("--delay", callback=duration_option, metavar="TIME", help="Delay of each packet: 1ms to 2s.")
@click.option("--port", "ports", type=int, multiple=True, metavar="PORT",
              help="Impair only TCP and UDP packets from or to this port.")  # fmt: skip
@click.argument("host")
def impair(host: str, loss: float, delay: Duration | None, ports: tuple[int, ...]) -> None:
    """Drop or delay the packets between a host and the other hosts.

    The impairment applies in each direction, and lasts until the host's next one or `lab heal`.

    \b
    Example:
      swarmnet lab impair w1 --loss 0.2 --delay 50ms --port 7946
    """
    delay_s = 0.0 if delay is None else delay.ToNanoseconds() / 1e9
    Lab.load().impair(host, loss=loss, delay_s=delay_s, ports=ports)


@group.command()
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
def disconnect(hosts: tuple[str, ...]) -> None:
    """Disconnect hosts from the lab's network.

    Their packets are dropped silently, as if the cable were unplugged.

    \b
    Example:
      swarmnet lab disconnect m1 m2
    """
    here = Lab.load()
    for host in [here.host(each) for each in hosts]:
        here.disconnect(host.name)


@group.command()
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
def connect(hosts: tuple[str, ...]) -> None:
    """Reconnect hosts to the lab's network.

    \b
    Example:
      swarmnet lab connect m1 m2
    """
    here = Lab.load()
    for host in [here.host(each) for each in hosts]:
        here.connect(host.name)


@group.command()
def heal() -> None:
    """End all partitions, impairments and disconnections.

    Hosts, disks and daemons stay as they are.

    \b
    Example:
      swarmnet lab heal
    """
    Lab.load().heal()
