"""Detection and validation of the advertised address."""

import pytest
from tests.unit.fake_addresses import FakeAddresses

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import own_address

FLAG = "--advertise-addr"


@pytest.mark.parametrize("text", ["", "host", "0.0.0.0", "::", "224.0.0.1", "192.0.2.1:1"])
def test_only_a_unicast_ip_address_can_be_advertised(text: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        own_address.validate(text, FLAG)
    assert FLAG in caught.value.hint


@pytest.mark.parametrize(
    ("has", "default", "wanted"),
    [
        ({"10.0.0.7": "eth0"}, "", "10.0.0.7"),
        ({"10.0.0.7": "eth0", "10.1.0.7": "eth1"}, "10.1.0.7", "10.1.0.7"),
        ({"10.0.0.7": "eth0", "172.17.0.1": "docker0"}, "", "10.0.0.7"),
        ({"fd00::7": "eth0", "172.17.0.1": "docker0"}, "", "fd00::7"),
        ({"172.17.0.1": "docker0"}, "", "172.17.0.1"),
        ({"fd00::7": "eth0"}, "", "fd00::7"),
        ({"fd00::7": "eth0", "10.0.0.7": "eth1"}, "fd00::7", "10.0.0.7"),
        ({"fd00::7": "eth0", "172.17.0.1": "docker0"}, "fd00::7", "fd00::7"),
    ],
)
def test_detection(has: dict[str, str], default: str, wanted: str, monkeypatch: pytest.MonkeyPatch) -> None:
    FakeAddresses(monkeypatch, has, default)
    assert own_address.detect(FLAG) == wanted


@pytest.mark.parametrize("seen", [[], ["10.0.0.7", "10.0.0.8"], ["fd00::7", "fd00::8"]])
def test_detection_fails_without_exactly_one_candidate(
    seen: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeAddresses(monkeypatch, dict.fromkeys(seen, "eth0"))
    with pytest.raises(InvalidArgument, match=f"addresses are: {', '.join(seen) or 'none'}") as caught:
        own_address.detect(FLAG)
    assert FLAG in caught.value.hint


def test_interface_name_gives_its_ipv4_address() -> None:
    assert own_address.resolve("lo", FLAG) == ("127.0.0.1", "lo")
