"""A fake of the host's addresses and routes."""

from ipaddress import ip_address, ip_network

import pytest

from swarmnet.host.system import own_address


class FakeAddresses:
    """`has` holds interface names by address. `default` is the source address of the default route."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, has: dict[str, str], default: str = "") -> None:
        self.has, self.default = has, default
        monkeypatch.setattr(own_address, "addresses", self.addresses)
        monkeypatch.setattr(own_address, "source_towards", self._source_towards)

    def addresses(self) -> dict[str, str]:
        return {"127.0.0.1": "lo"} | self.has

    def _source_towards(self, address: str) -> str:
        target = ip_address(address)
        for each in self.has:
            if target in ip_network(f"{each}/24", strict=False):
                return each
        is_routed = self.default in self.has and ip_address(self.default).version == target.version
        return self.default if is_routed else ""
