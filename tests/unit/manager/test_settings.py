from pathlib import Path

import pytest

from swarmnet.manager.settings import Settings


@pytest.mark.parametrize(
    ("host", "address"), [("192.0.2.1", "192.0.2.1:12377"), ("2001:db8::1", "[2001:db8::1]:12377")]
)
def test_advertised_host_is_combined_with_each_listeners_port(host: str, address: str) -> None:
    given = Settings(Path("s"), Path("r"), "0.0.0.0:12377", "0.0.0.0:12378", "0.0.0.0:12374", host)
    assert given.address == address
    assert given.bootstrap_address == address.replace("12377", "12378")
    assert given.raft_address == address.replace("12377", "12374")
