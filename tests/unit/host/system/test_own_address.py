"""Detection and validation of the advertised address."""

from __future__ import annotations

import pytest

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import own_address

FLAG = "--advertise-addr"


@pytest.mark.parametrize("text", ["", "host", "0.0.0.0", "::", "224.0.0.1", "192.0.2.1:1"])
def test_only_a_unicast_ip_address_can_be_advertised(text: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        own_address.validate(text, FLAG)
    assert FLAG in caught.value.hint


@pytest.fixture
def no_route(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the route lookup fail."""
    monkeypatch.setattr(own_address, "_ROUTE_PROBE", ("255.255.255.255", 9))


@pytest.mark.usefixtures("no_route")
def test_without_a_route_the_only_address_is_advertised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_address, "addresses", lambda: {"127.0.0.1", "192.0.2.7"})
    assert own_address.detect(FLAG) == "192.0.2.7"


@pytest.mark.usefixtures("no_route")
@pytest.mark.parametrize("seen", [[], ["192.0.2.7", "192.0.2.8"]])
def test_detection_fails_without_exactly_one_candidate(
    seen: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own_address, "addresses", lambda: {"127.0.0.1", *seen})
    with pytest.raises(InvalidArgument, match=f"addresses are: {', '.join(seen) or 'none'}") as caught:
        own_address.detect(FLAG)
    assert FLAG in caught.value.hint


def test_loopback_is_among_the_addresses_of_this_host() -> None:
    assert "127.0.0.1" in own_address.addresses()
