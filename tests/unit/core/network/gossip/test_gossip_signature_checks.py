"""Which rumors and deltas need whose signature, and the limits on the work of verifying them."""

from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from swarmnet.core.network import endpoints
from swarmnet.core.network.gossip import signatures
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.seal import Sealer
from swarmnet.core.network.gossip.signatures import Statements, Verifier
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes

MANAGERS = SecretBytes(bytes(32))
PUBLIC = endpoints.public_key(MANAGERS)
KEYS = {each: PairKey(SecretBytes(each.encode() * 32)) for each in "abc"}
VOUCHERS = {each: vouch(MANAGERS, each, key.public, key.signing_key) for each, key in KEYS.items()}
ALIVE = Rumor("a", "192.0.2.1:7946", 5, State.ALIVE)


def verifier():
    made = Verifier()
    made.set_key(PUBLIC)
    return made


def member(name, *known, has_voucher=True):
    checks = verifier()
    made = Statements(KEYS[name], Sealer(name, 1, pair_key=KEYS[name], vouched=checks.vouched), checks)
    made.set_voucher(VOUCHERS[name] if has_voucher else b"")
    made.known = {each.node_id: each for each in known}.get
    return made


@pytest.mark.parametrize(("signed", "other"), [(State.ALIVE, State.LEFT), (State.LEFT, State.ALIVE)])
def test_only_a_member_can_say_that_it_is_alive_or_has_left(signed, other):
    rumor = member("a").sign(ALIVE.in_state(signed))
    assert [each for each in State if not verifier().is_signed_by_member(rumor.in_state(each))] == [other]
    assert not verifier().is_signed_by_member(member("c").sign(rumor))


@pytest.mark.parametrize(
    ("known", "state", "incarnation", "needs_signature"),
    [
        (None, State.ALIVE, 5, True),
        (None, State.SUSPECT, 5, False),
        (State.ALIVE, State.SUSPECT, 5, False),
        (State.ALIVE, State.SUSPECT, 6, True),
        (State.ALIVE, State.LEFT, 4, False),
        (State.ALIVE, State.LEFT, 5, True),
        (State.LEFT, State.LEFT, 5, False),
    ],
)
def test_new_incarnation_and_leave_need_the_members_signature(known, state, incarnation, needs_signature):
    receiver = member("b") if known is None else member("b", ALIVE.in_state(known))
    rumor = ALIVE._replace(state=state, incarnation=incarnation)
    assert receiver.accepts_rumor(member("a").sign(rumor), "c")
    assert receiver.accepts_rumor(rumor, "c") != needs_signature
    assert receiver.accepts_rumor(member("c").sign(rumor), "c") != needs_signature


def test_delta_that_cannot_be_verified_is_refused():
    owner = member("a")
    unknown, peer, delta = member("b"), member("b", owner.sign(ALIVE)), owner.sign_delta("net", b"delta")
    assert not unknown.is_signed_by_owner("net", "a", delta, "c")
    assert not peer.is_signed_by_owner("net", "a", b"delta", "c")
    assert not peer.is_signed_by_owner("other", "a", delta, "c")
    assert peer.is_signed_by_owner("net", "a", delta, "c")


@pytest.mark.parametrize("kind", ["RUMORS", "DELTAS"])
@pytest.mark.parametrize("limit", [1, 2])
def test_sender_of_invalid_signatures_is_refused_until_the_penalties_are_reset(kind, limit, monkeypatch):
    monkeypatch.setattr(signatures, f"MAX_INVALID_{kind}", limit)
    receiver = member("b", member("a").sign(ALIVE))

    def accepts(signer, sender="c"):
        if kind == "RUMORS":
            return receiver.accepts_rumor(member(signer).sign(ALIVE._replace(incarnation=6)), sender)
        return receiver.is_signed_by_owner("net", "a", member(signer).sign_delta("net", b"delta"), sender)

    assert [accepts(signer) for signer in "aac" * limit + "a"] == [True, True, False] * limit + [False]
    assert accepts("a", sender="a")
    receiver.reset_penalties()
    assert accepts("a")


def test_missing_signature_or_key_does_not_count_against_the_sender():
    """A member relays deltas before the receiver knows their owner, and has no voucher when it starts."""
    owner = member("a")
    receiver = member("b", owner.sign(ALIVE))
    for _ in range(max(signatures.MAX_INVALID_RUMORS, signatures.MAX_INVALID_DELTAS)):
        assert not receiver.accepts_rumor(ALIVE._replace(incarnation=6), "c")
        assert not receiver.is_signed_by_owner("net", "a", b"delta", "c")
        assert not receiver.is_signed_by_owner("net", "unknown", owner.sign_delta("net", b"delta"), "c")
    assert receiver.accepts_rumor(owner.sign(ALIVE._replace(incarnation=6)), "c")
    assert receiver.is_in_good_standing("c")


def test_member_signs_only_with_a_vouched_key():
    unable = member("a", has_voucher=False)
    assert (unable.sign(ALIVE), unable.sign_delta("net", b"delta")) == (ALIVE, b"delta")
    assert not unable.take_due()


def test_member_announces_itself_once_for_each_change_of_its_keys():
    node = member("a")
    assert [node.take_due(), node.take_due()] == [True, False]
    for change, is_due in (
        (lambda: node.set_voucher(b""), False),
        (lambda: node.set_voucher(VOUCHERS["a"]), False),
        (node.repeat, True),
    ):
        change()
        assert node.take_due() == is_due


def test_cached_signature_is_valid_only_for_its_own_message():
    checks, voucher = verifier(), VOUCHERS["a"]
    assert checks.vouched("a", voucher)
    assert not checks.vouched("b", voucher)
    assert not checks.vouched("a", voucher[:64] + bytes(64))
    assert not checks.vouched("a", voucher[:-1])


def test_valid_signature_is_not_verified_again_with_openssl(monkeypatch):
    monkeypatch.delattr(endpoints, "verify_claim")
    assert verifier().vouched("a", VOUCHERS["a"])


def test_signature_and_key_must_have_their_exact_sizes():
    """libsodium takes the signature and the message as one string, so their border could move."""
    key, signature = KEYS["a"].signing_key, KEYS["a"].sign(b"not allowed")
    assert not signatures.verify_claim(key, endpoints.Claim(b"allowed", signature + b"not "))
    assert not signatures.verify_claim(key + b"!", endpoints.Claim(b"not allowed", signature))


def test_endpoint_needs_a_signature_by_a_current_key_of_the_managers():
    checks, endpoint = verifier(), endpoints.Endpoint("net", "task", ip_address("10.0.0.2"), "02:42", "a")
    signature = endpoints.sign(MANAGERS, endpoint)
    assert checks.verify_endpoint(endpoint, signature)
    assert not checks.verify_endpoint(endpoint, signature[1:])
    assert checks.set_key(KEYS["a"].signing_key)
    assert not checks.verify_endpoint(endpoint, signature)


@pytest.mark.parametrize(("most", "in_use", "verified"), [(2, 9, "abcb"), (9, 0, "abacab"), (9, 1, "abcb")])
def test_cache_drops_the_least_recently_used_signature(most, in_use, verified, monkeypatch):
    monkeypatch.setattr(signatures, "MAX_CACHED_SIGNATURES", most)
    monkeypatch.setattr(signatures, "_MIN_CACHED", 0)
    monkeypatch.setattr(signatures, "verify_claim", verify := Mock(wraps=signatures.verify_claim))
    checks = verifier()
    for name in "abacab":
        assert checks.vouched(name, VOUCHERS[name])
        checks.forget_oldest(in_use)
    assert [each.args[1].ed25519 for each in verify.call_args_list] == [
        VOUCHERS[each][64:] for each in verified
    ]
