"""Sealing while keys, members and scopes change, and the reason that each refusal gives."""

from unittest.mock import Mock

import pytest
from tests.sim.cluster import pair_key, scope_epochs, shared_verifier, voucher

from swarmnet.core.network.gossip import pairing, seal
from swarmnet.core.network.gossip.seal import Refusal, Refused, Sealer, receiver
from swarmnet.core.network.gossip.signatures import Verifier
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.replay import WINDOW

SCOPE, CHALLENGE = "gossip", bytes(16)
TO_A, TO_B, TO_C = (receiver(each, 1) for each in "abc")


def node(name, knows="abc", epochs=None, **options):
    usual = {"pair_key": pair_key(name), "vouched": shared_verifier.vouched}
    made = Sealer(name, 1, **usual | options)
    made.voucher = voucher(name)
    made.set_epochs(epochs or scope_epochs(SCOPE, 1))
    for each in knows:
        made.add_member(each, 1, pair_key(each).public)
    return made


def request(sender):
    return sender.seal_request(SCOPE, b"", "b", CHALLENGE)


def refusal(call, *arguments):
    with pytest.raises(Refused) as caught:
        call(*arguments)
    assert str(caught.value) == caught.value.why.value
    return caught.value.why


def test_forgotten_scope_neither_seals_nor_opens():
    a, b = node("a"), node("b", epochs=scope_epochs(SCOPE, 1, 2))
    b.open(a.seal(SCOPE, b"", TO_B))
    assert (b.installed(SCOPE), b.can_seal(SCOPE)) == (((1, 2), 2), True)
    b.set_epochs(Epochs(SCOPE, ()))
    assert (b.installed(SCOPE), b.can_seal(SCOPE)) == (((), 0), False)
    b.set_epochs(scope_epochs(SCOPE, 1))
    b.forget(SCOPE)
    assert (b.installed(SCOPE), b.can_seal(SCOPE)) == (((), 0), False)
    assert refusal(b.open, a.seal(SCOPE, b"", TO_B)) is Refusal.UNKNOWN_SCOPE


@pytest.mark.parametrize("key", [b"", bytes(32)])
def test_peer_without_a_valid_pair_key_gets_no_message(key):
    a = node("a", knows="")
    a.add_member("b", 1, key)
    assert refusal(a.seal, SCOPE, b"", TO_B) is Refusal.UNVOUCHED


def test_replaced_pair_key_opens_nothing_more():
    a, b = node("a"), node("b")
    b.open(a.seal(SCOPE, b"", TO_B))
    b.add_member("a", 1, b"")
    a.open(b.seal(SCOPE, b"", TO_A))
    b.set_peer_key("a", pair_key("rebooted").public)
    assert refusal(b.open, a.seal(SCOPE, b"", TO_B)) is Refusal.FORGED
    assert refusal(a.open, b.seal(SCOPE, b"", TO_A)) is Refusal.FORGED


def test_only_a_replaced_pair_key_invalidates_ciphers():
    keys = node("a", knows="").pairing
    assert [keys.set_peer_key("b", each) for each in (b"1", b"1", b"", b"2")] == [False, False, False, True]


def test_receivers_share_a_counter_because_their_keys_differ():
    a = node("a")
    sent = [each for _ in range(2) for each in a.seal_for_all(SCOPE, b"body", [TO_B, TO_C]).values()]
    assert [int.from_bytes(each[20:28]) for each in sent] == [1, 1, 2, 2]
    assert len({each[28:] for each in sent}) == 4
    assert {node(name).open(each).body for name, each in zip("bcbc", sent, strict=True)} == {b"body"}


def test_receiver_without_a_key_does_not_stop_a_message_to_the_others():
    assert list(node("a", knows="c").seal_for_all(SCOPE, b"", [TO_B, TO_C])) == [TO_C]


def test_request_introduces_its_sender_for_the_reply():
    a, b = node("a", "b"), node("b", "")
    to = b.open_request(request(a), CHALLENGE).to
    replies = [b.seal_reply(SCOPE, b"", to, CHALLENGE) for _ in range(2)]
    assert a.open_reply(replies[0], "b", CHALLENGE).sender == "b"
    assert [int.from_bytes(each[20:28]) for each in replies] == [1, 2]


def test_request_may_name_a_sender_of_64_characters():
    sender = node("a" * 64)
    assert node("b").open_request(request(sender), CHALLENGE).sender == "a" * 64


def test_sync_needs_a_voucher_and_a_way_to_verify_it():
    b = Sealer("b", 1, pair_key=pair_key("b"), vouched=Verifier().vouched)
    b.set_epochs(scope_epochs(SCOPE, 1))
    b.add_member("a", 1, pair_key("a").public)
    assert refusal(b.seal_request, SCOPE, b"", "a", CHALLENGE) is Refusal.UNVOUCHED
    assert refusal(b.open_request, request(node("a")), CHALLENGE) is Refusal.UNVOUCHED
    without_voucher = request(node("a"))[: 2 + seal.OVERHEAD_BYTES]
    assert refusal(node("b").open_request, without_voucher, CHALLENGE) is Refusal.UNVOUCHED


def test_reply_needs_the_senders_pair_key():
    reply = node("b").seal_reply(SCOPE, b"", TO_A, CHALLENGE)
    assert refusal(node("a", knows="").open_reply, reply, "b", CHALLENGE) is Refusal.UNVOUCHED


def test_malformed_and_reflected_messages_are_refused_before_decryption():
    a, b = node("a"), node("b")
    good, reply = request(a), a.seal_reply(SCOPE, b"", TO_B, CHALLENGE)
    for start in (b"\1c\x22", b"\1!\x22", b"\1a\x23", b"\1a\x12"):  # the sender's id, then the kind
        assert refusal(b.open_request, start + good[3:], CHALLENGE) is Refusal.MALFORMED
    for short in (b"", good[: 1 + seal.OVERHEAD_BYTES]):
        assert refusal(b.open_request, short, CHALLENGE) is Refusal.MALFORMED
    assert refusal(b.open_reply, reply[:-1], "a", CHALLENGE) is refusal(b.open, reply) is Refusal.MALFORMED
    assert refusal(b.open_request, request(b), CHALLENGE) is Refusal.REFLECTED


def test_syncs_have_the_documented_wire_format():
    a, cipher = node("a"), node("b").pairing.inbound(scope_epochs(SCOPE, 1).current.secret, "a")
    for message, kind, shown, to in (
        (request(a)[2:], 0x22, voucher("a"), TO_B[:8]),
        (a.seal_reply(SCOPE, b"", TO_B, CHALLENGE), 0x23, b"", TO_B),
    ):
        assert (message[0], message[28:-16]) == (kind, shown)
        associated = message[:-16] + to + bytes(seal.CHALLENGE_BYTES)
        assert cipher.decrypt(message[16:28], message[-16:], associated) == b""


def test_key_reuse_is_remembered_until_the_node_takes_a_new_boot_id():
    impostor, b = node("a"), node("b")
    b.open([impostor.seal(SCOPE, b"", TO_B) for _ in range(WINDOW + 1)][-1])
    for name in "ac":
        b.open_request(request(node(name)), CHALLENGE)
    assert b.key_reused
    b.rebind(2)
    assert not b.key_reused
    assert refusal(node("a").open, b.seal(SCOPE, b"", TO_A)) is Refusal.ANOTHER_BOOT


def test_ciphers_are_derived_once_until_their_cache_is_full(monkeypatch):
    monkeypatch.setattr(seal, "MAX_CHANNELS", 2)
    monkeypatch.setattr(pairing, "gossip_pair_key", derive := Mock(wraps=pairing.gossip_pair_key))
    a = node("a")
    for _ in range(2):
        a.seal_for_all(SCOPE, b"", [TO_B])
        request(a)
    assert derive.call_count == 2
    a.seal_for_all(SCOPE, b"", [TO_C, TO_B])
    assert derive.call_count == 4


def test_oldest_pair_key_is_dropped_only_for_a_new_peer(monkeypatch):
    monkeypatch.setattr(pairing, "_MAX_NAMES", 2)
    message = node("a").seal(SCOPE, b"", TO_B)
    assert node("b", knows="acc").open(message).sender == "a"
    assert refusal(node("b", knows="acd").open, message) is Refusal.UNVOUCHED


def test_shared_secrets_are_precomputed_for_a_limited_number_of_peers(monkeypatch):
    monkeypatch.setattr(pairing, "MAX_DIRECT_PEERS", 2)
    node("a", pair_key=(key := Mock())).pairing.precompute_secrets(3)
    assert key.secret_with.call_count == 2
