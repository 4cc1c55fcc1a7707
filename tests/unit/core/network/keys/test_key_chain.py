"""The key ratchet of a dispatcher session: each key is used once, in order, and then erased."""

import pytest

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import Internal
from swarmnet.core.network.keys.key_chain import KeyChain, KeyOffer, Opener


def ends() -> tuple[KeyChain, KeyChain]:
    worker, manager = KeyOffer(b"w" * 32), KeyOffer(b"m" * 32)
    return manager.managers_end(worker.public), worker.workers_end(manager.public)


def test_peer_decrypts_messages_in_order() -> None:
    manager, worker = ends()
    sealed = [manager.seal(b"keys"), manager.seal(b"keys"), manager.seal(b"")]
    assert len(set(sealed)) == 3
    assert [worker.open(each) for each in sealed] == [b"keys", b"keys", b""]


def test_message_decrypts_only_once() -> None:
    manager, worker = ends()
    sealed = manager.seal(b"keys")
    worker.open(sealed)
    with pytest.raises(ValueError, match="out of order"):
        worker.open(sealed)


def test_other_key_pair_cannot_decrypt() -> None:
    manager, _ = ends()
    outsider = KeyOffer(b"x" * 32).workers_end(KeyOffer(b"m" * 32).public)
    with pytest.raises(ValueError, match="not encrypted by this session's peer"):
        outsider.open(manager.seal(b"keys"))


def test_chain_link_is_erased_after_use() -> None:
    manager, _ = ends()
    link = manager._link
    before = link.reveal()
    manager.seal(b"keys")
    assert link.reveal() == bytes(len(before))
    assert manager._link.reveal() != before
    assert any(manager._link.reveal())


@pytest.mark.parametrize("public", [b"", bytes(31), bytes(32)])
def test_invalid_public_key_is_rejected(public: bytes) -> None:
    """An all-zero key would give a publicly known secret (RFC 7748, section 6.1)."""
    with pytest.raises(ValueError):
        KeyOffer(b"m" * 32).managers_end(public)


def session() -> tuple[Opener, KeyChain, bytes]:
    """Return a worker's opener, the manager's end of its chain, and the manager's offer."""
    opener, offer = Opener(b"w" * 32), KeyOffer(b"m" * 32)
    return opener, offer.managers_end(opener.public), offer.public


def test_only_the_first_offer_of_a_session_starts_a_chain() -> None:
    opener, chain, offer = session()
    keys = dispatcher.Keys(scopes=[{}])
    opener.opened(dispatcher.Assignment(kept_images=["nginx"]))
    for _ in range(2):
        sent = dispatcher.Assignment(
            key_offer=offer, sealed_keys=chain.seal(keys.SerializeToString()), delta=True
        )
        opened = opener.opened(sent)
        assert (opened.keys, opened.kept_images) == (keys.scopes, ["nginx"])


def test_secret_is_forgotten_once_an_assignment_omits_it() -> None:
    opener, chain, offer = session()
    sealed = chain.seal(dispatcher.AssignedBlob(id="db", data=b"password").SerializeToString())
    opener.take(dispatcher.SealedBlob(key_offer=offer, sealed=sealed))
    sent = [dispatcher.Assignment(blobs=[{"id": each}]) for each in ("db", "db", "other", "db")]
    assert [opener.opened(each).blobs[0].data for each in sent] == [b"password", b"password", b"", b""]


@pytest.mark.parametrize("has_offer", [False, True])
def test_secret_that_does_not_decrypt_is_an_error(has_offer: bool) -> None:
    opener, _, offer = session()
    with pytest.raises(Internal, match="cannot decrypt a secret or config: "):
        opener.take(dispatcher.SealedBlob(key_offer=offer if has_offer else b"", sealed=bytes(32)))
