"""Parsing of HOST[:PORT] addresses."""

import pytest

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("192.0.2.1", ("192.0.2.1", 2378)),
        ("192.0.2.1:99", ("192.0.2.1", 99)),
        ("m1.example", ("m1.example", 2378)),
        ("m1.example.:99", ("m1.example.", 99)),
        ("::1", ("::1", 2378)),
        ("2001:db8::1", ("2001:db8::1", 2378)),
        ("[2001:db8::1]", ("2001:db8::1", 2378)),
        ("[2001:db8::1]:99", ("2001:db8::1", 99)),
    ],
)
def test_port_is_optional(text: str, parts: tuple[str, int]) -> None:
    assert hostport.split(text, 2378) == parts
    joined = hostport.with_port(text, 2378)
    assert hostport.split(joined, 0) == parts
    assert hostport.host_of(joined) == parts[0]


INVALID = ["", ":1", "h:0", "h:65536", "h:x", "h:", "h:-1", "h:٣", "a b", "a b:1", "unix:/x", "a,b", "[]:1"]


@pytest.mark.parametrize("text", [*INVALID, "x" * 64, "h]:1"])
def test_error_quotes_the_invalid_address(text: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid address") as caught:
        hostport.split(text, 2378)
    assert repr(text) in caught.value.message


def test_port_is_required_without_a_default() -> None:
    with pytest.raises(InvalidArgument, match="invalid address"):
        hostport.split("m1", 0)
