from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.sim.cluster import pair_key, scope_epochs, shared_verifier, voucher

from swarmnet.core.network.gossip import pairing
from swarmnet.core.network.gossip.limits import MAX_BOOTS, MAX_CHANNELS
from swarmnet.core.network.gossip.seal import OVERHEAD_BYTES, Kind, Refusal, Refused, Sealer, receiver
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role
from swarmnet.core.network.keys.replay import WINDOW
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes

SCOPE = "gossip"
CHALLENGE = bytes(16)


def sealer(node_id: str, boot: int = 1, keys: Epochs | None = None, *, keys_of: str = "") -> Sealer:
    """Return a sealer that knows a, b and c with boot id 1. It has the pair key of `keys_of`, or its own."""
    made = Sealer(node_id, boot, pair_key=pair_key(keys_of or node_id), vouched=shared_verifier.vouched)
    made.voucher = voucher(keys_of or node_id)
    made.set_epochs(keys or scope_epochs(SCOPE, 1))
    for other in "abc":
        made.add_member(other, 1, pair_key(other).public)
    return made


def sealed(sender: Sealer, body: bytes = b"body", to: str = "b", boot: int = 1, scope: str = SCOPE) -> bytes:
    return sender.seal(scope, body, receiver(to, boot))


def refusal(opener: Sealer, message: bytes) -> Refusal:
    with pytest.raises(Refused) as refused:
        opener.open(message)
    return refused.value.why


def test_sealed_message_opens_at_its_receiver() -> None:
    message = sealed(sealer("a"))
    opened = sealer("b").open(message)
    assert (opened.scope, opened.sender, opened.body) == (SCOPE, "a", b"body")
    assert opened.to == receiver("a", 1)
    assert len(message) == len(b"body") + OVERHEAD_BYTES
    assert b"body" not in message


@given(st.integers(0, 60), st.integers(1, 255))
def test_modified_message_is_refused(position: int, change: int) -> None:
    message = bytearray(sealed(sealer("a")))
    message[position % len(message)] ^= change
    with pytest.raises(Refused):
        sealer("b").open(bytes(message))


def test_forgery_does_not_advance_the_replay_window() -> None:
    message = sealed(sealer("a"))
    opener = sealer("b")
    assert refusal(opener, message[:-1] + bytes([message[-1] ^ 1])) is Refusal.FORGED
    assert opener.open(message).body == b"body"


def test_replay_is_refused() -> None:
    message, opener = sealed(sealer("a")), sealer("b")
    opener.open(message)
    assert refusal(opener, message) is Refusal.REPLAYED


def test_replay_is_refused_by_a_restarted_or_different_receiver() -> None:
    message = sealed(sealer("a"))
    assert refusal(sealer("b", boot=2), message) is Refusal.FORGED
    assert refusal(sealer("c"), message) is Refusal.FORGED


def test_only_the_senders_current_boot_is_accepted() -> None:
    opener, before, after = sealer("b"), sealer("a", boot=1), sealer("a", boot=2)
    for _ in range(3 * WINDOW):
        last = sealed(before)
    opener.open(last)
    assert refusal(opener, sealed(after)) is Refusal.ANOTHER_BOOT
    opener.add_member("a", 2, pair_key("a").public)
    assert opener.open(sealed(after, b"after")).body == b"after"
    assert refusal(opener, last) is Refusal.ANOTHER_BOOT
    opener.add_member("a", 1, pair_key("a").public)  # a forged rumor restores the old boot id
    assert refusal(opener, last) is Refusal.REPLAYED


def test_replay_window_survives_removal_of_the_member() -> None:
    opener, sender = sealer("b"), sealer("a")
    message = sealed(sender)
    opener.open(message)
    opener.remove_member("a")
    assert refusal(opener, sealed(sender)) is Refusal.ANOTHER_BOOT
    opener.add_member("a", 1, pair_key("a").public)
    assert refusal(opener, message) is Refusal.REPLAYED
    assert opener.open(sealed(sender, b"new")).body == b"new"


def test_unknown_sender_is_refused() -> None:
    assert refusal(sealer("b"), sealed(sealer("x"))) is Refusal.UNKNOWN_SENDER


def test_reflected_message_is_refused() -> None:
    node = sealer("a")
    assert refusal(node, sealed(node)) is Refusal.REFLECTED


def test_message_of_an_unknown_scope_is_refused() -> None:
    other = sealer("a", keys=scope_epochs("net", 1))
    assert refusal(sealer("b"), sealed(other, scope="net")) is Refusal.UNKNOWN_SCOPE


def test_every_live_epoch_is_accepted_and_only_the_current_one_used() -> None:
    opener = sealer("b", keys=scope_epochs(SCOPE, 1, 2, 3, current=2))
    for number in (1, 2, 3):
        sender = sealer("a", number, scope_epochs(SCOPE, number))
        opener.add_member("a", number, pair_key("a").public)
        assert opener.open(sealed(sender, b"x")).body == b"x"
    only_two = sealer("c", keys=scope_epochs(SCOPE, 2))
    assert only_two.open(sealed(opener, b"y", to="c")).body == b"y"


def test_epochs_are_distinguished_by_their_low_bits() -> None:
    opener = sealer("b", keys=scope_epochs(SCOPE, 255, 256, 257, current=256))
    for number in (255, 256, 257):
        sender = sealer("a", number, scope_epochs(SCOPE, number))
        opener.add_member("a", number, pair_key("a").public)
        assert opener.open(sealed(sender, b"x")).body == b"x"


def test_dropped_epoch_is_refused() -> None:
    opener, late = sealer("b"), sealer("a")
    opener.open(sealed(late))
    opener.set_epochs(scope_epochs(SCOPE, 2))
    assert refusal(opener, sealed(late)) is Refusal.UNKNOWN_EPOCH


def test_rotation_derives_each_cipher_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pairing, "gossip_pair_key", derive := Mock(wraps=pairing.gossip_pair_key))
    node, peer = sealer("b"), sealer("a")
    for live, current in (((1,), 1), ((1, 2), 1), ((1, 2), 2), ((2,), 2)):
        for each in (node, peer):
            each.set_epochs(scope_epochs(SCOPE, *live, current=current))
        assert node.open(sealed(peer)).body == peer.open(sealed(node, to="a")).body
    derived = [(each.args[0].epoch, each.args[1]) for each in derive.call_args_list]
    assert derived == [(epoch, sender) for epoch in (1, 2) for sender in "aabb"]  # once at each end


@pytest.mark.parametrize("number", [1, 257])
def test_another_secret_behind_the_same_epoch_byte_replaces_the_ciphers(number: int) -> None:
    node, outdated = sealer("b"), sealer("a")
    assert node.open(sealed(outdated)).body == outdated.open(sealed(node, to="a")).body
    replaced = Epochs(SCOPE, (Epoch(EpochSecret(SCOPE, number, SecretBytes(bytes(32))), Role.CURRENT),))
    node.set_epochs(replaced)
    assert refusal(node, sealed(outdated)) is Refusal.FORGED
    assert sealer("a", keys=replaced).open(sealed(node, to="a")).body == b"body"


def test_without_a_current_epoch_nothing_is_sealed() -> None:
    node = sealer("a", keys=scope_epochs(SCOPE, 1, current=2))
    assert not node.can_seal(SCOPE)
    with pytest.raises(KeyError):
        sealed(node)
    node.forget(SCOPE)
    with pytest.raises(KeyError):
        sealed(node)
    with pytest.raises(KeyError):
        node.seal_request(SCOPE, b"x", "b", CHALLENGE)


def test_request_is_bound_to_listener_and_challenge() -> None:
    request = sealer("a").seal_request(SCOPE, b"ask", "b", CHALLENGE)
    opened = Sealer("b", 7, pair_key=pair_key("b"), vouched=shared_verifier.vouched)
    opened.set_epochs(scope_epochs(SCOPE, 1))
    assert opened.open_request(request, CHALLENGE).body == b"ask"  # even from an unknown member
    for node, challenge in (("b", b"other challenge."), ("c", CHALLENGE)):
        with pytest.raises(Refused) as refused:
            sealer(node).open_request(request, challenge)
        assert refused.value.why is Refusal.FORGED


def test_reply_is_bound_to_the_callers_boot() -> None:
    caller, listener = sealer("a"), sealer("b")
    opened = listener.open_request(caller.seal_request(SCOPE, b"ask", "b", CHALLENGE), CHALLENGE)
    reply = listener.seal_reply(SCOPE, b"reply", opened.to, CHALLENGE)
    assert caller.open_reply(reply, "b", CHALLENGE).body == b"reply"
    for node, sender, challenge in (
        (sealer("a", boot=2), "b", CHALLENGE),
        (sealer("a"), "c", CHALLENGE),
        (sealer("a"), "b", b"other challenge."),
    ):
        with pytest.raises(Refused):
            node.open_reply(reply, sender, challenge)


def test_key_reuse_is_detected_and_rebinding_invalidates_old_messages() -> None:
    """A thief of a's keys sends counters far ahead, so that a's own datagrams look like replays."""
    victim, opener, impostor = sealer("a"), sealer("b"), sealer("a")
    recorded = sealed(victim)
    opener.open(recorded)
    for _ in range(2 * WINDOW):
        forged = sealed(impostor)
    opener.open(forged)
    assert refusal(opener, sealed(victim)) is Refusal.REPLAYED
    opener.open_request(victim.seal_request(SCOPE, b"", "b", CHALLENGE), CHALLENGE)
    assert opener.key_reused
    opener.rebind(5)
    assert opener.open(sealed(victim, b"fresh", boot=5)).body == b"fresh"
    for old in (recorded, forged):
        assert refusal(opener, old) in {Refusal.REPLAYED, Refusal.FORGED}


def test_honest_sender_is_not_taken_for_key_reuse() -> None:
    sender, opener = sealer("a"), sealer("b")
    for _ in range(WINDOW // 2):
        opener.open(sealed(sender))
    opener.open_request(sender.seal_request(SCOPE, b"", "b", CHALLENGE), CHALLENGE)
    assert not opener.key_reused


def test_caches_are_bounded() -> None:
    opener = sealer("b")
    for boot in range(5 * MAX_BOOTS):
        opener.add_member("a", boot, pair_key("a").public)
    sender = opener._channels._senders[next(iter(opener._channels._senders))]
    assert len(sender._windows) == MAX_BOOTS
    for number in range(MAX_CHANNELS + 9):
        opener._channels.make(number.to_bytes(6, "big") + receiver("a", 1)[:8], "any")
    assert len(opener._channels._channels) == MAX_CHANNELS


@given(st.binary(max_size=200))
def test_junk_is_refused(junk: bytes) -> None:
    for open_message in (
        sealer("b").open,
        lambda each: sealer("b").open_request(each, CHALLENGE),
        lambda each: sealer("b").open_reply(each, "a", CHALLENGE),
    ):
        with pytest.raises(Refused):
            open_message(junk)


@pytest.mark.parametrize("length", [0, 1, 28, 43])
def test_truncated_message_is_malformed(length: int) -> None:
    assert refusal(sealer("b"), sealed(sealer("a"))[:length]) is Refusal.MALFORMED


# Each promise for every kind of message

every_kind = pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.name.lower())


def send(kind, sender):
    """Seal a message for b."""
    return {
        Kind.DATAGRAM: lambda: sealed(sender),
        Kind.SYNC_REQUEST: lambda: sender.seal_request(SCOPE, b"body", "b", CHALLENGE),
        Kind.SYNC_REPLY: lambda: sender.seal_reply(SCOPE, b"body", receiver("b", 1), CHALLENGE),
    }[kind]()


def accepts(kind, opener, message, challenge=CHALLENGE):
    """Report whether a message from a is accepted."""
    try:
        opened = {
            Kind.DATAGRAM: lambda: opener.open(message),
            Kind.SYNC_REQUEST: lambda: opener.open_request(message, challenge),
            Kind.SYNC_REPLY: lambda: opener.open_reply(message, "a", challenge),
        }[kind]()
    except Refused:
        return False
    assert (opened.sender, opened.body) == ("a", b"body")
    return True


def test_no_nonce_repeats_across_datagrams_syncs_and_restarts():
    headers = []
    for sender in (sealer("a", 1), sealer("a", 2)):
        for kind in (*Kind, *reversed(Kind)):
            for message in (send(kind, sender), send(kind, sender)):
                headers.append(message[1 + message[0] :] if kind is Kind.SYNC_REQUEST else message)
            headers += sender.seal_for_all(SCOPE, b"body", [receiver("b", 1)]).values()
            sender.set_epochs(sender.epochs(SCOPE))
    assert len({each[16:28] for each in headers}) == len(headers)


@every_kind
def test_every_byte_is_authenticated_and_the_body_is_hidden(kind):
    message, opener = send(kind, sealer("a")), sealer("b")
    assert b"body" not in message
    for at in range(len(message)):
        assert not accepts(kind, opener, message[:at] + bytes([message[at] ^ 1]) + message[at + 1 :]), at
    assert accepts(kind, opener, message)


@every_kind
def test_message_is_accepted_once_by_its_receiver_and_as_its_kind(kind):
    message, opener = send(kind, sealer("a")), sealer("b")
    assert not any(accepts(kind, sealer(other), message) for other in "ac")
    assert {each for each in Kind if accepts(each, opener, message)} == {kind}
    assert not accepts(kind, opener, message, b"next connection.")
    if kind is not Kind.SYNC_REQUEST:  # its sender may not know the boot id, and relies on the challenge
        assert not accepts(kind, sealer("b", 2), message)


@every_kind
def test_message_of_a_retired_epoch_is_refused(kind):
    sender, opener = sealer("a"), sealer("b")
    assert accepts(kind, opener, send(kind, sender))
    opener.set_epochs(scope_epochs(SCOPE, 2))
    assert not accepts(kind, opener, send(kind, sender))


VOUCHERS = {
    "its own": voucher("c"),
    "the victim's": voucher("a"),
    "self-signed": vouch(SecretBytes(b"c" * 32), "a", pair_key("c").public, pair_key("c").signing_key),
    "its keys with the victim's signature": voucher("c")[:64] + voucher("a")[64:],
}


@every_kind
@pytest.mark.parametrize("shown", VOUCHERS)
def test_member_cannot_pose_as_another_or_replace_its_pair_key(kind, shown):
    impostor, opener = sealer("a", keys_of="c"), sealer("b")
    impostor.voucher = VOUCHERS[shown]
    assert not accepts(kind, opener, send(kind, impostor))
    assert not accepts(Kind.DATAGRAM, opener, sealed(impostor))
    assert accepts(Kind.DATAGRAM, opener, sealed(sealer("a")))
