"""Encoding and decoding of XFRM and netlink messages."""

import struct
from dataclasses import replace
from typing import Any

import pytest
from tests.unit.datapath_cases import desired, network

from swarmnet.core.network.datapath.layout import layout
from swarmnet.core.network.datapath.xfrm import ANY, Action, Direction, Policy, Sa, fingerprint, guards
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.ipsec.expiry import EXPIRE, expired
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink.netlink import Message, NetlinkError, attribute, attributes, nested
from swarmnet.worker.network.netlink.reader import Reader

KEY = bytes(range(36))
SA = Sa("10.133.0.1", "10.133.0.2", 0x0010_0011, 1, 20001, fingerprint(KEY), key=SecretBytes(KEY))
POLICY = Policy(Direction.OUT, "10.133.0.1", "10.133.0.2", 20001, Action.ESP, 1000, 1, 0x0010_0011)
NO_LIMIT = "ff" * 8

SELECTOR = (
    "0a850002" + "00" * 12 + "0a850001" + "00" * 12  # daddr, saddr
    + "4e21" + "ffff" + "0000" + "0000"  # dport 20001 and its mask, sport
    + "0200" + "20" + "20" + "11" + "000000" + "00000000" + "00000000"  # AF_INET, /32, /32, UDP, no interface
)  # fmt: skip
GOLDEN_SA = (
    SELECTOR
    + "0a850002" + "00" * 12 + "00100011" + "32" + "000000"  # id: daddr, SPI, ESP
    + "0a850001" + "00" * 12  # saddr
    + "0000000000010000" + NO_LIMIT + "0000008000000000" + NO_LIMIT + "00" * 32  # soft limits
    + "00" * 32  # current lifetime
    + "00" * 12 + "00000000" + "01000000" + "0200" + "00" + "00" + "80" + "00" * 7  # stats, reqid 1, ESN
    + "7000" + "1200" + b"rfc4106(gcm(aes))".hex() + "00" * 47 + "20010000" + "80000000" + KEY.hex()
    + "1c02" + "1700" + "80000000" + "00" * 16 + "00100000" + "00" * 512  # window of 4096 in 128 words
    + "0800" + "1d00" + "74100000"  # the mark of decrypted packets
)  # fmt: skip
GOLDEN_POLICY = (
    SELECTOR
    + NO_LIMIT * 4 + "00" * 32 + "00" * 32
    + "e8030000" + "00000000" + "01" + "00" + "00" + "00" + "00000000"  # priority 1000, out, allow
    + "4400" + "0500"
    + "0a850002" + "00" * 12 + "00100011" + "32" + "000000" + "0200" + "0000"
    + "0a850001" + "00" * 12 + "01000000" + "00" * 4 + "ff" * 12
)  # fmt: skip


def test_sa_encoding() -> None:
    message = xfrm.new_sa(SA)
    assert (message.type, message.flags) == (0x10, 0x600)
    assert message.body.hex() == GOLDEN_SA


def test_policy_encoding() -> None:
    message = xfrm.put_policy(POLICY)
    assert (message.type, message.flags) == (0x19, 0x400)
    assert message.body.hex() == GOLDEN_POLICY


def test_sas_and_policies_round_trip() -> None:
    wanted = layout(desired(network(phase="switched"), network(2)), 1500)
    for sa in wanted.sas.values():
        decoded = xfrm.read_sa(memoryview(xfrm.new_sa(sa).body))
        assert decoded is not None
        assert decoded[0] == sa
        assert decoded[0].key is None
    for policy in wanted.policies.values():
        assert xfrm.read_policy(memoryview(xfrm.put_policy(policy).body)) == policy


@pytest.mark.parametrize(
    "change",
    [{"port": 4500}, {"reqid": 0}, {"reqid": 2}, {"spi": 0x1234}],
    ids=["port", "no reqid", "reqid and SPI disagree", "foreign SPI"],
)
def test_foreign_sa_is_ignored(change: dict[str, int]) -> None:
    assert xfrm.read_sa(memoryview(xfrm.new_sa(replace(SA, **change)).body)) is None  # type: ignore[arg-type]


@pytest.mark.parametrize("changes", [{"encap": True}, {"source": "fd00::1", "destination": "fd00::2"}])
def test_ipv6_and_esp_in_udp_round_trip(changes: dict[str, Any]) -> None:
    sa = replace(SA, **changes)
    decoded = xfrm.read_sa(memoryview(xfrm.new_sa(sa).body))
    assert decoded is not None
    assert decoded[0] == sa
    assert decoded[0] != replace(sa, encap=not sa.encap)


def test_sa_with_another_udp_port_has_no_fingerprint() -> None:
    body = xfrm.new_sa(replace(SA, encap=True)).body.replace(b"\x11\x94", b"\x11\x95")
    decoded = xfrm.read_sa(memoryview(body))
    assert decoded is not None
    assert decoded[0].fingerprint == ""


@pytest.mark.parametrize(("window", "is_kept"), [(4096, True), (1024, False)])
def test_an_sa_with_another_replay_window_is_not_kept(window: int, is_kept: bool) -> None:
    body = bytearray(xfrm.new_sa(SA).body)
    body[360:364] = window.to_bytes(4, "little")
    assert (xfrm.read_sa(memoryview(bytes(body)))[0] == SA) is is_kept


def test_ipv6_policy_round_trips() -> None:
    policy = replace(POLICY, source="fd00::1", destination="fd00::2")
    assert xfrm.read_policy(memoryview(xfrm.put_policy(policy).body)) == policy
    for guard in guards(replace(desired(), address="fd00::1"), network()):
        assert xfrm.read_policy(memoryview(xfrm.put_policy(guard).body)) == guard


def test_foreign_policy_is_ignored() -> None:
    assert xfrm.read_policy(memoryview(xfrm.put_policy(replace(POLICY, port=500)).body)) is None


def test_sa_with_another_window_or_cipher_has_no_fingerprint() -> None:
    body = xfrm.new_sa(SA).body
    for weaker in (body[: 224 + 112], body.replace(b"rfc4106(gcm(aes))", b"rfc4309(ccm(aes))")):
        decoded = xfrm.read_sa(memoryview(weaker))
        assert decoded is not None
        assert decoded[0].fingerprint == ""
        assert decoded[0] != SA


def test_policy_that_allows_plaintext_equals_no_desired_policy() -> None:
    for policy in (POLICY, guards(desired(), network())[1]):
        passing = xfrm.put_policy(policy).body[:168]
        assert xfrm.read_policy(memoryview(passing)) not in (None, policy)


@pytest.mark.parametrize(
    ("offset", "value"), [(20, 51), (48, 1), (50, 1)], ids=["AH", "tunnel mode", "level use"]
)
def test_policy_with_an_altered_template_equals_no_desired_policy(offset: int, value: int) -> None:
    """The offsets are those of proto, mode and optional in xfrm_user_tmpl, which ends the message."""
    for policy in (POLICY, guards(desired(), network())[1]):
        body = bytearray(xfrm.put_policy(policy).body)
        body[offset - 64] = value
        assert xfrm.read_policy(memoryview(bytes(body))) not in (None, policy)


def test_a_blocking_guard_has_no_template() -> None:
    out, _ = guards(desired(), network())
    body = xfrm.put_policy(out).body
    assert len(body) == 168
    assert body[161] == 1
    assert out.source == out.destination == ANY


def test_sa_without_a_key_cannot_be_encoded() -> None:
    with pytest.raises(ValueError, match="no key"):
        xfrm.new_sa(replace(SA, key=None))


def test_message_repr_contains_no_key() -> None:
    assert KEY.hex() not in repr(xfrm.new_sa(SA))
    assert str(KEY)[2:-1] not in repr(Message(1, KEY))


def test_sa_is_exhausted_at_the_soft_limits() -> None:
    assert xfrm.SaUse(1 << 31, 0, 0, 0, 0).exhausted
    assert xfrm.SaUse(0, 1 << 40, 0, 0, 0).exhausted
    assert not xfrm.SaUse((1 << 31) - 1, (1 << 40) - 1, 9, 9, 9).exhausted


def test_attributes_round_trip_and_truncation_is_rejected() -> None:
    raw = attribute(1, b"abc") + nested(2, attribute(3, b"x"))
    decoded = attributes(memoryview(raw))
    assert {kind: bytes(data) for kind, data in decoded.items()} == {1: b"abc", 2: attribute(3, b"x")}
    with pytest.raises(ValueError, match="only 8 are left"):
        attributes(memoryview(struct.pack("=HHI", 40, 1, 0)))


def test_missing_is_true_only_for_not_found_errors() -> None:
    assert NetlinkError(3, text="").missing
    assert NetlinkError(2, text="").missing
    assert not NetlinkError(17, text="").missing
    assert str(NetlinkError(22, "Invalid key length")) == "[Errno 22] Invalid key length"


def test_a_remote_mac_goes_to_the_device_and_to_its_bridge() -> None:
    body = entries.new_remote_mac(5, "02:42:0a:00:01:02", "10.133.0.2").body
    assert body.hex() == "07000000" + "05000000" + "4200" + "06" + "00" + (
        "0a000200" + "02420a000102" + "0000" + "08000100" + "0a850002"
    )


def expiry(body: bytes, kind: int = EXPIRE) -> bytes:
    """Return an expiry message: an xfrm_usersa_info and the flag `hard`, padded to 8 bytes."""
    whole = body[: xfrm.SA_INFO_BYTES] + bytes(8)
    return struct.pack("=IHHII", 16 + len(whole), kind, 0, 0, 0) + whole


def test_expired_returns_the_spis_of_own_sas() -> None:
    ours, foreign = xfrm.new_sa(SA).body, xfrm.new_sa(replace(SA, reqid=SA.reqid + 1)).body
    assert expired(memoryview(expiry(ours) + expiry(foreign) + expiry(ours))) == [SA.spi, SA.spi]
    assert expired(memoryview(expiry(ours, kind=xfrm.NEW_SA))) == []
    for length in range(len(expiry(ours))):
        assert expired(memoryview(expiry(ours)[:length])) in ([], [SA.spi])
    assert expired(memoryview(bytes(64))) == []


def test_reader_finds_attributes_at_any_position() -> None:
    """The two messages have the same length but different layouts."""
    read = Reader(struct.Struct("=I"), 1, 2)
    one = struct.pack("=I", 7) + attribute(1, b"abcd") + attribute(2, b"wxyz") + attribute(9, b"")
    two = struct.pack("=I", 8) + attribute(9, b"") + nested(2, attribute(1, b"")) + attribute(1, b"efgh")
    for _ in range(2):
        assert read(memoryview(one)) == (7, b"abcd", b"wxyz")
        assert read(memoryview(two)) == (8, b"efgh", attribute(1, b""))
    assert read(memoryview(one[:12])) == (7, b"abcd", b"")
    with pytest.raises(ValueError, match="8 bytes, but only 6 are left"):
        read(memoryview(one[:10]))
