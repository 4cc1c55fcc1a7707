"""The options of the swarmnet-worker command, and its startup errors."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.unit.fake_addresses import FakeAddresses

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
