"""Local key-value store servers that run for the duration of a test or benchmark.

With `tls`, a directory from `write_certificates`, a server requires TLS and a client certificate. Set CONSUL
in the environment to use a real Consul binary, as `make test-nightly` does; by default a fake is used.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S

HOST: Final = "127.0.0.1"
KINDS: Final = ("etcd", "zk", "consul")
_ZOOKEEPER_JAR: Final = Path("/usr/share/java/zookeeper.jar")
_TLS_JAR: Final = _ZOOKEEPER_JAR.with_name("netty-codec.jar")
"""Needed for TLS; Debian's class path leaves it out."""
_CONSUL: Final = os.environ.get("CONSUL", "")
HAS_REAL_CONSUL: Final = bool(_CONSUL)
_STAND_IN: Final = Path(__file__).with_name("consul_stand_in.py")
_READY: Final = {"etcd": "serving client traffic", "consul": "Synced node info" if _CONSUL else ""}
"""The log line that shows readiness. Servers accept connections long before it."""


class Place(NamedTuple):
    """Where one of several servers listens: for clients, and on two ports for the other servers."""

    host: str
    port: int
    peer: int
    gossip: int


class Server(NamedTuple):
    url: str
    """The value for --cluster-store."""
    process: subprocess.Popen[bytes]


@contextmanager
def running(kind: str, folder: Path, *, tls: Path | None = None) -> Iterator[str]:
    """Run a server and yield its --cluster-store URL."""
    with started(kind, folder, tls=tls) as server:
        yield server.url


@contextmanager
def started(kind: str, folder: Path, *, tls: Path | None = None) -> Iterator[Server]:
    folder.mkdir(parents=True, exist_ok=True)
    port = free_port()
    with _process(command(kind, folder, HOST, port, tls=tls), folder) as process:
        is_up = _serves if kind == "zk" and tls is None else _accepts
        _wait(process, partial(is_up, port), folder / "log", _READY.get(kind, ""))
        yield Server(f"{kind}://{HOST}:{port}", process)


@contextmanager
def configured(kind: str, folder: Path, *options: str) -> Iterator[str]:
    """Run a plain etcd or real Consul with further command line options, and yield its URL.

    In an option, `{url}` stands for its HTTP address.
    """
    folder.mkdir(parents=True, exist_ok=True)
    port = free_port()
    options = tuple(each.replace("{url}", f"http://{HOST}:{port}") for each in options)
    with _process([*command(kind, folder, HOST, port), *options], folder) as process:
        _wait(process, partial(_accepts, port), folder / "log", _READY[kind])
        yield f"{kind}://{HOST}:{port}"


@contextmanager
def three(kind: str, folder: Path) -> Iterator[list[Server]]:
    """Run a cluster of three real servers, which may not have a leader yet."""
    places = [Place(HOST, free_port(), free_port(), free_port()) for _ in range(3)]
    with ExitStack() as stack:
        servers = []
        for number, place in enumerate(places):
            (own := folder / str(number)).mkdir(parents=True)
            process = stack.enter_context(_process(member(kind, own, number, places), own))
            servers.append(Server(f"{kind}://{HOST}:{place.port}", process))
        for number, server in enumerate(servers):
            is_up = partial(_serves if kind == "zk" else _accepts, places[number].port)
            _wait(server.process, is_up, folder / str(number) / "log", _READY.get(kind, ""))
        yield servers


def member(
    kind: str, folder: Path, number: int, places: Sequence[Place], *, tls: Path | None = None
) -> list[str]:
    """Return the command line of one of three servers. `tls` applies only to its clients."""
    own = places[number]
    alone = command(kind, folder, own.host, own.port, tls=tls)
    if kind == "etcd":  # the last of two equal options counts
        url = f"http://{own.host}:{own.peer}"
        members = ",".join(f"s{n}=http://{each.host}:{each.peer}" for n, each in enumerate(places))
        peers = (f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}")
        return [*alone, f"--name=s{number}", *peers, f"--initial-cluster={members}"]
    if kind == "zk":
        (folder / "data").mkdir(exist_ok=True)
        (folder / "data/myid").write_text(str(number))
        with (folder / "zoo.cfg").open("a") as config:
            config.write("initLimit=60\nsyncLimit=10\n")
            config.writelines(f"server.{n}={e.host}:{e.peer}:{e.gossip}\n" for n, e in enumerate(places))
        return alone
    assert _CONSUL, "three servers need a real Consul: set CONSUL to its path"
    return [
        *(each for each in alone if each != "-dev"),
        *("-server", "-bootstrap-expect=3", f"-node=s{number}", f"-data-dir={folder}/data"),
        *(f"-server-port={own.peer}", f"-serf-lan-port={own.gossip}"),
        "-hcl=performance { raft_multiplier = 2 }",
        *(f"-retry-join={each.host}:{each.gossip}" for each in places),
        "-retry-interval=1s",
        "-hcl=autopilot { cleanup_dead_servers = false }",  # so that a paused server returns as a voter
    ]


@contextmanager
def _process(argv: list[str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(argv, stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def pause(server: Server) -> None:
    """Stop the server with SIGSTOP and wait until it has stopped."""
    server.process.send_signal(signal.SIGSTOP)
    os.waitpid(server.process.pid, os.WUNTRACED)


def command(kind: str, folder: Path, host: str, port: int, *, tls: Path | None = None) -> list[str]:
    """Return the command line of a server that stores its data in `folder` and listens on `host`:`port`."""
    makers: dict[str, Callable[[Path | None, Path, str, int], list[str]]]
    makers = {"etcd": _etcd, "zk": _zookeeper, "consul": _consul}
    return makers[kind](tls, folder, host, port)


def _etcd(tls: Path | None, folder: Path, host: str, port: int) -> list[str]:
    program = shutil.which("etcd")
    assert program is not None, "`make setup` installs Debian's etcd-server"
    url, peers = f"{'https' if tls else 'http'}://{host}:{port}", f"http://{HOST}:{free_port()}"
    files = {"trusted-ca-file": "root", "cert-file": "certificate", "key-file": "key"} if tls else {}
    return [
        program,
        f"--data-dir={folder}/data",
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls={peers}",
        f"--initial-advertise-peer-urls={peers}",
        f"--initial-cluster=default={peers}",
        "--logger=zap",
        "--log-level=info",
        *(f"--{option}={tls}/{name}.pem" for option, name in files.items()),
        *(["--client-cert-auth"] if tls else []),
    ]


def _zookeeper(tls: Path | None, folder: Path, host: str, port: int) -> list[str]:
    assert _ZOOKEEPER_JAR.exists(), "`make setup` installs Debian's zookeeper"
    settings = {
        "tickTime": 500,
        "maxSessionTimeout": int(1000 * TIMEOUT_S),
        "dataDir": folder / "data",
        "secureClientPort" if tls else "clientPort": port,
        "secureClientPortAddress" if tls else "clientPortAddress": host,
        "admin.enableServer": "false",
    }
    if tls is not None:
        own = folder / "own.pem"
        own.write_bytes((tls / "key.pem").read_bytes() + (tls / "certificate.pem").read_bytes())
        settings["serverCnxnFactory"] = "org.apache.zookeeper.server.NettyServerCnxnFactory"
        settings |= {"ssl.keyStore.location": own, "ssl.trustStore.location": tls / "root.pem"}
    config = folder / "zoo.cfg"
    config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
    brief = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")  # starts faster
    return ["java", *brief, "-cp", f"{_ZOOKEEPER_JAR}:{_TLS_JAR}", "-Xmx256m", main, str(config)]


def _consul(tls: Path | None, folder: Path, host: str, port: int) -> list[str]:
    if not _CONSUL:
        return [sys.executable, str(_STAND_IN), host, str(port), *([str(tls)] if tls else [])]
    settings: dict[str, object] = {
        "bind_addr": host,
        "client_addr": host,
        "disable_update_check": True,
        "session_ttl_min": "100ms",
        "ports": {
            **dict.fromkeys(("dns", "grpc", "http", "https", "serf_wan"), -1),
            "https" if tls else "http": port,
            "server": free_port(),
            "serf_lan": free_port(),
        },
    }
    if tls is not None:
        files = {"ca_file": "root", "cert_file": "certificate", "key_file": "key"}
        settings |= {option: f"{tls}/{name}.pem" for option, name in files.items()}
        settings["verify_incoming_https"] = True
    config = folder / "consul.json"
    config.write_text(json.dumps(settings))
    return [_CONSUL, "agent", "-dev", f"-config-file={config}"]


def _wait(process: subprocess.Popen[bytes], is_up: Callable[[], bool], log: Path, ready: str) -> None:
    """Wait until the server has logged `ready` and passes the `is_up` check."""
    deadline = time.monotonic() + TIMEOUT_S
    while ready not in log.read_text() or not is_up():
        assert process.poll() is None, log.read_text()
        assert time.monotonic() < deadline, log.read_text()
        time.sleep(0.05)


def _serves(port: int) -> bool:
    """Report whether ZooKeeper serves requests. During startup it accepts connections and drops them."""
    with suppress(OSError), socket.create_connection((HOST, port), 1) as connection:
        connection.sendall(b"srvr")
        return b"Mode: " in connection.makefile("rb").read()
    return False


def _accepts(port: int) -> bool:
    try:
        socket.create_connection((HOST, port), 1).close()
    except OSError:
        return False
    return True
