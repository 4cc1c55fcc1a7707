"""The options of the swarmnet-worker command, and its startup errors."""

import base64
import subprocess
import sys
from pathlib import Path

import pytest
from tests.unit.fake_addresses import FakeAddresses

from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.worker import command
from swarmnet.worker.command import config_of


@pytest.fixture(autouse=True)
def addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    FakeAddresses(monkeypatch, {"192.0.2.7": "eth0"})


def parsed(tmp_path: Path, *more: str) -> list[str]:
    return ["--state-dir", str(tmp_path / "state"), "--run-dir", str(tmp_path / "run"), *more]


def test_advertise_address_is_the_default_for_all_addresses(tmp_path: Path) -> None:
    arguments = command.parser().parse_args(parsed(tmp_path, "--advertise-addr", "192.0.2.7"))
    config = config_of(arguments)
    assert (config.advertise, config.data_path) == ("192.0.2.7", "192.0.2.7")
    assert (config.gossip_listen, config.gossip_advertise) == ("0.0.0.0:7946", "192.0.2.7:7946")
    assert config.image_store == tmp_path / "state/store"
    assert config.state_dir.stat().st_mode & 0o777 == 0o700


def test_data_path_and_gossip_may_have_addresses_of_their_own(tmp_path: Path) -> None:
    more = (
        "--advertise-addr",
        "192.0.2.7",
        "--data-path-addr",
        "198.51.100.7",
        "--gossip-addr",
        "192.0.2.7:8000",
    )
    config = config_of(command.parser().parse_args(parsed(tmp_path, *more)))
    assert (config.data_path, config.gossip_advertise) == ("198.51.100.7", "192.0.2.7:8000")
    assert (config.data_path_advertise, config.data_path_udp) == ("198.51.100.7", False)


@pytest.mark.parametrize("encap", ["", "auto", "none", "udp"])
def test_only_automatic_encapsulation_falls_back(tmp_path: Path, encap: str) -> None:
    more = ["--advertise-addr", "192.0.2.7", "--data-path-addr", "192.0.2.7"]
    more += ["--data-path-encap", encap] if encap else []
    config = config_of(command.parser().parse_args(parsed(tmp_path, *more)))
    assert (config.esp_fallback, config.data_path_udp) == (encap in ("", "auto"), encap == "udp")


@pytest.mark.parametrize("options", [(), ("--no-esp-offload",), ("--esp-offload",)])
def test_offload_is_opt_in(tmp_path: Path, options: tuple[str, ...]) -> None:
    more = ("--advertise-addr", "192.0.2.7", "--data-path-addr", "192.0.2.7", *options)
    config = config_of(command.parser().parse_args(parsed(tmp_path, *more)))
    assert config.esp_offload == ("--esp-offload" in options)


def test_contradicting_offload_options_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        command.parser().parse_args(["--esp-offload", "--no-esp-offload"])
    assert "not allowed with" in capsys.readouterr().err


def test_data_path_address_can_be_advertised_through_nat(tmp_path: Path) -> None:
    more = (
        "--advertise-addr",
        "192.0.2.7",
        "--data-path-advertise-addr",
        "203.0.113.7",
        "--data-path-encap",
        "udp",
    )
    config = config_of(command.parser().parse_args(parsed(tmp_path, *more)))
    assert (config.data_path, config.data_path_advertise) == ("192.0.2.7", "203.0.113.7")
    assert config.data_path_udp


@pytest.mark.parametrize(
    ("more", "text"),
    [
        (("--state-dir", "/proc/no"), "the state directory /proc/no is not writable: "),
        (("--run-dir", "/proc/no"), "the run directory /proc/no is not writable: "),
        (
            ("--advertise-addr", "0.0.0.0"),
            "other nodes cannot reach this host at 0.0.0.0\nUse --advertise-addr ADDR.",
        ),
        (("--data-path-addr", "w1"), "'w1' is not an IP address, nor an interface that has one\nUse --data-"),
        (("--gossip-addr", "x:y"), "invalid address 'x:y'"),
    ],
)
def test_invalid_options_exit_with_one_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: tuple[str, ...], text: str
) -> None:
    # logging and umask are process-wide,
    monkeypatch.setattr("swarmnet.host.daemon.logs.configure", lambda *_: None)
    monkeypatch.setattr("os.umask", lambda _: 0)  # and other tests share this process
    with pytest.raises(SystemExit) as caught:
        command.main(parsed(tmp_path, "--advertise-addr", "192.0.2.7", *more))
    assert str(caught.value.code).startswith(f"swarmnet-worker: {text}")


REPORT_AT_EXIT = """
import atexit, ctypes, os
from swarmnet.%s.main import main

dumpable = lambda: ctypes.CDLL(None).prctl(3, 0, 0, 0, 0)
atexit.register(lambda: print(f"dumpable={dumpable()} umask={os.umask(0):o}", os.getenv("PYTHONMALLOC")))
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("daemon", "settings"), [("worker", "dumpable=0 umask=77 malloc"), ("manager", "dumpable=0")]
)
def test_process_is_protected_before_it_reads_its_options(daemon, settings):
    command = [sys.executable, "-c", REPORT_AT_EXIT % daemon, "--help"]
    assert subprocess.check_output(command, text=True, umask=0).splitlines()[-1].startswith(settings)


def test_store_keys_need_a_client_certificate_and_a_private_file(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "check_client", lambda _: None)
    monkeypatch.setattr("swarmnet.worker.network.kvstore.stores.address.Tls.context", lambda _: None)
    (file := tmp_path / "keys").write_bytes(base64.b64encode(b"k" * 32))
    store = [
        "--advertise-addr=192.0.2.7",
        "--cluster-store=etcd://127.0.0.1:2379",
        f"--cluster-store-keys={file}",
    ]
    tls = [f"--cluster-store-opt=kv.{each}file={file}" for each in ("cacert", "cert", "key")]

    def keys(mode, *more):
        file.chmod(mode)
        return config_of(command.parser().parse_args(parsed(tmp_path, *store, *more))).cluster_store_keys

    assert [each.reveal() for each in keys(0o600, *tls)] == [b"k" * 32]
    with pytest.raises(InvalidArgument, match="requires TLS with a client certificate"):
        keys(0o600, tls[0])
    for mode in (0o640, 0o604):
        with pytest.raises(FailedPrecondition, match="accessible to other users"):
            keys(mode, *tls)


def test_state_of_a_newer_release_is_refused(tmp_path):
    (tmp_path / "state").mkdir()
    (tmp_path / "state/release.json").write_text('{"format": 999, "release": "99.0"}')
    with pytest.raises(FailedPrecondition, match="format 999"):
        config_of(command.parser().parse_args(parsed(tmp_path, "--advertise-addr", "192.0.2.7")))


@pytest.mark.parametrize("address", ["eth0:2376", "192.0.2.7:2376", "[2001:db8::7]:2376"])
def test_dockers_port_in_cluster_advertise_is_named(tmp_path, address):
    options = parsed(tmp_path, "--cluster-store=etcd://127.0.0.1:2379", f"--cluster-advertise={address}")
    with pytest.raises(InvalidArgument, match="it takes no port"):
        config_of(command.parser().parse_args(options))
