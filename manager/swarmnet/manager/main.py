"""The swarmnet-manager command."""

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvloop

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.limits import BOOTSTRAP_PORT, MANAGER_PORT, METRICS_PORT, RAFT_PORT
from swarmnet.core.text import hostport
from swarmnet.host.aio.grpc_loop import HasFileno, Ts, wrap_grpc_reader
from swarmnet.host.aio.ticks import call_every
from swarmnet.host.daemon import logs
from swarmnet.host.daemon.directories import claim, prepare
from swarmnet.host.daemon.metrics import parse_loopback_address
from swarmnet.host.daemon.options import add_common_options
from swarmnet.host.daemon.systemd import notify
from swarmnet.host.daemon.tracing import TRACING
from swarmnet.host.daemon.watchdog import WATCHDOG
from swarmnet.host.node import address_choice
from swarmnet.host.runtime.memory import disable_core_dumps, keep_heap_small
from swarmnet.host.runtime.switch_interval import set_switch_interval
from swarmnet.host.system import own_address
from swarmnet.manager.garbage_collection import COLLECTION_PERIOD_S, collect_garbage, freeze_startup_objects
from swarmnet.manager.settings import ADVERTISE, Settings

_NAME: Final = "swarmnet-manager"


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="swarmnet-manager",
        description="Run a swarm manager, which replicates the cluster state and distributes keys.",
    )
    parser.add_argument(
        "--state-dir",
        type=Path,
        default=Path("/var/lib/swarmnet/manager"),
        metavar="DIR",
        help="directory for the encrypted state and keys; default: %(default)s",
    )
    parser.add_argument(
        "--run-dir",
        type=Path,
        default=Path("/run/swarmnet"),
        metavar="DIR",
        help="directory for the unix socket that `swarmnet` connects to; default: %(default)s",
    )
    for option, port, callers in (
        ("--listen-addr", MANAGER_PORT, "workers, managers and clients"),
        ("--bootstrap-addr", BOOTSTRAP_PORT, "joining hosts"),
        ("--raft-addr", RAFT_PORT, "Raft between managers"),
    ):
        parser.add_argument(
            option,
            default=f"0.0.0.0:{port}",
            metavar="HOST:PORT",
            help=f"listen address for {callers}; default: %(default)s",
        )
    parser.add_argument(
        ADVERTISE,
        default="",
        metavar="ADDR",
        help="address or interface that other nodes and clients connect to; default: the address that "
        "reaches the manager when joining, or else that of the default route",
    )
    add_common_options(parser, METRICS_PORT)
    return parser


def settings_of(arguments: argparse.Namespace) -> Settings:
    """Validate the arguments, prepare the directories and return the settings.

    Raise InvalidArgument for a bad address, and FailedPrecondition for an unusable directory.
    """
    if named := arguments.advertise_addr:
        advertise, interface = own_address.resolve(named, ADVERTISE)
    else:
        advertise, interface, _ = address_choice.at_start(
            arguments.state_dir, partial(own_address.detect, ADVERTISE)
        )
    settings = Settings(
        state_dir=arguments.state_dir.absolute(),
        run_dir=arguments.run_dir.absolute(),
        listen=hostport.with_port(arguments.listen_addr, MANAGER_PORT),
        bootstrap=hostport.with_port(arguments.bootstrap_addr, BOOTSTRAP_PORT),
        raft=hostport.with_port(arguments.raft_addr, RAFT_PORT),
        advertise=advertise,
        metrics=parse_loopback_address(arguments.metrics_addr, METRICS_PORT),
        address_detected=not named or bool(interface),
        interface=interface,
        interface_named=bool(named and interface),
    )
    prepare(settings.state_dir, "state", 0o700, _NAME)
    prepare(settings.run_dir, "run", 0o755, _NAME)
    claim(settings.state_dir, _NAME)
    return settings


def prepare_grpc() -> None:
    """Configure gRPC through environment variables. Call this before importing grpc.

    gRPC's own log is disabled, because it records every failed handshake and junk traffic could fill the
    disk.

    gRPC has no setting for the minimum TLS version. The only TLS 1.2 cipher suite allowed here needs an RSA
    certificate, which no node has, so only TLS 1.3 remains. Admission checks the version again.

    gRPC's event engine is disabled for connections, because it passes each message through two more threads,
    which adds about 6% to a write.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
    os.environ["GRPC_SSL_CIPHER_SUITES"] = "ECDHE-RSA-AES256-GCM-SHA384"


class ManagerLoop(uvloop.Loop):
    """The manager's uvloop event loop. A write takes many loop iterations, which are
    cheaper than asyncio's."""

    def add_reader(self, fd: int | HasFileno, callback: Callable[[*Ts], Any], *args: *Ts) -> None:
        super().add_reader(fd, wrap_grpc_reader(fd, callback), *args)


async def _serve(settings: Settings) -> None:
    """Run the daemon until SIGTERM or SIGINT. Raise if one of its parts fails."""
    from swarmnet.manager.daemon import Daemon
    from swarmnet.manager.transitions.address_change import follow_host

    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    freeze_startup_objects()
    daemon = Daemon(settings)
    stopping = asyncio.create_task(stopped.wait())
    try:
        await daemon.start()
        collecting = asyncio.create_task(call_every(COLLECTION_PERIOD_S, collect_garbage))
        following = asyncio.create_task(follow_host(lambda: daemon.settings, daemon.move))
        WATCHDOG.report_ready(loop.call_soon_threadsafe)
        ended, _ = await asyncio.wait(
            (stopping, daemon.failed, collecting, following), return_when=asyncio.FIRST_COMPLETED
        )
        for each in ended:
            await each
    finally:
        stopping.cancel()
        notify("STOPPING=1")
        await daemon.stop()


def main() -> None:
    disable_core_dumps()
    keep_heap_small()
    set_switch_interval()
    WATCHDOG.start(os.environ)
    arguments = parser().parse_args()
    logs.configure(arguments.log_format, arguments.log_level)
    prepare_grpc()
    try:
        settings = settings_of(arguments)
        TRACING.start(_NAME, os.environ)
        with asyncio.Runner(loop_factory=ManagerLoop) as runner:
            runner.run(_serve(settings))
    except SwarmnetError as error:
        sys.exit(f"swarmnet-manager: {error}")


if __name__ == "__main__":
    main()
