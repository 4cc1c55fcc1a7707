"""Signatures in gossip: the managers' of endpoints and of members' keys, and the members' own of their
statements. Others pass a statement on, and it is believed for its signature alone.

To verify one takes 100 us. So the managers' are remembered, and a member's is looked at only where a rumor
changes what is known of the member itself: a new incarnation, or that it leaves. The rest is opinion, and
nobody is given up by opinions.
"""

from __future__ import annotations

import struct
from collections import Counter, OrderedDict
from collections.abc import Callable
from hashlib import sha256
from typing import Final

from swarmnet.core.network.endpoints import Claim, Endpoint, claim, verify_claim
from swarmnet.core.network.gossip.limits import MAX_FALSE_DELTAS, MAX_FALSE_RUMORS, MAX_REMEMBERED_SIGNATURES
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.messages import split_signature, with_signature
from swarmnet.core.network.gossip.seal import Sealer
from swarmnet.core.network.keys import vouchers
from swarmnet.core.network.keys.pair_key import PairKey

_LABEL: Final = b"swarmnet/1 gossip member"
_LABEL_DELTA: Final = b"swarmnet/1 gossip delta"
_FIXED: Final = struct.Struct("!QI?")
_FEW: Final = 1024
"""Signatures that may always be remembered."""


def statement(rumor: Rumor, *, left: bool) -> bytes:
    """What a member signs of itself: the label, then id, address and meta with their length (u16) before
    them, then incarnation (u64), boot (u32), and whether it leaves."""
    parts = [_LABEL]
    for part in (rumor.node_id.encode(), rumor.address.encode(), rumor.meta):
        parts += (len(part).to_bytes(2, "big"), part)
    return b"".join((*parts, _FIXED.pack(rumor.incarnation, rumor.boot, left)))


def delta_statement(network_id: str, content: bytes) -> bytes:
    """What an owner signs of its endpoints on a network: the label, the network's id with its length (u16)
    before it, and the delta as it travels, without the signature."""
    network = network_id.encode()
    return _LABEL_DELTA + len(network).to_bytes(2, "big") + network + content


class Verifier:
    """Without a key nothing is believed. Only what was found genuine is remembered: junk takes no memory."""

    def __init__(self) -> None:
        self._public_keys: frozenset[bytes] = frozenset()
        self._genuine: OrderedDict[bytes, bytes] = OrderedDict()
        """What was found genuine, and the key that signed it."""

    def set_key(self, *public_keys: bytes) -> bool:
        """Believe these: several while the managers replace theirs. True if one went, with all it has
        signed."""
        lost = self._public_keys - set(public_keys)
        if lost:
            for mark in [mark for mark, key in self._genuine.items() if key in lost]:
                del self._genuine[mark]
        self._public_keys = frozenset(filter(None, public_keys))
        return bool(lost)

    def believes(self, endpoint: Endpoint, signature: bytes) -> bool:
        said = claim(endpoint, signature)
        return said is not None and self._holds(said)

    def vouched(self, node_id: str, voucher: bytes) -> bool:
        """Whether the managers say that these are the node's keys."""
        return len(voucher) == vouchers.VOUCHER_BYTES and self._holds(vouchers.claim(node_id, voucher))

    def is_signed_by_member(self, rumor: Rumor) -> bool:
        """Whether the member itself signed that, whoever sent it. Of a suspected or dead member, that is its
        last statement: also that it leaves."""
        if not self.vouched(rumor.node_id, rumor.voucher):
            return False
        key = vouchers.signing_key(rumor.voucher)
        said = (
            (False,)
            if rumor.state is State.ALIVE
            else (True,)
            if rumor.state is State.LEFT
            else (False, True)
        )
        return any(verify_claim(key, Claim(statement(rumor, left=left), rumor.signature)) for left in said)

    def forget_oldest(self, in_use: int) -> None:
        """Called now and then: of tasks that come and go, most signatures are never asked about again."""
        for _ in range(len(self._genuine) - 2 * in_use - _FEW):
            self._genuine.popitem(last=False)

    def _holds(self, signed: Claim) -> bool:
        mark = sha256(signed.ed25519 + signed.message).digest()
        if mark in self._genuine:
            self._genuine.move_to_end(mark)
            return True
        key = next((each for each in self._public_keys if verify_claim(each, signed)), None)
        if key is None:
            return False
        self._genuine[mark] = key
        if len(self._genuine) > MAX_REMEMBERED_SIGNATURES:
            self._genuine.popitem(last=False)
        return True


class Statements:
    """Signs the statements of this node, and verifies those of other members."""

    def __init__(self, pair_key: PairKey | None, sealer: Sealer, verifier: Verifier) -> None:
        self._pair_key = pair_key
        self._sealer = sealer
        self._verifier = verifier
        self._expected = False
        self._liars: Counter[str] = Counter()
        self._false_deltas: Counter[str] = Counter()
        self._due = False
        self.known: Callable[[str], Rumor | None] = lambda _: None
        """What is known of a member so far."""

    def set_voucher(self, voucher: bytes) -> None:
        """The managers' of this node's keys; empty: they have none, and that of before stays."""
        if voucher and voucher != self._sealer.voucher:
            self._sealer.voucher = voucher
            self._due = True

    def epochs_changed(self) -> None:
        """With the first one that has pairs, everybody is to know everybody's keys before it is used: what
        went round until then may have lost its signature at a 0.1.0 worker."""
        expected = self._sealer.pairing.expected
        self._due = self._due or (expected and not self._expected and bool(self._sealer.voucher))
        self._expected = expected

    def repeat(self) -> None:
        """What was said with the managers' former signatures nobody takes any more."""
        self._due = bool(self._sealer.voucher)

    def take_due(self) -> bool:
        """Whether all have to hear anew who this node is, and what it has; once."""
        due, self._due = self._due, False
        return due

    def sign(self, rumor: Rumor) -> Rumor:
        """The rumor of this node about itself, with its signature."""
        if self._pair_key is None or not self._sealer.voucher:
            return rumor
        signature = self._pair_key.sign(statement(rumor, left=rumor.state is State.LEFT))
        return rumor._replace(voucher=self._sealer.voucher, signature=signature)

    def sign_delta(self, network_id: str, raw: bytes) -> bytes:
        """The delta of this node's endpoints, with its signature."""
        if self._pair_key is None or not self._sealer.voucher:
            return raw
        return with_signature(raw, self._pair_key.sign(delta_statement(network_id, raw)))

    def is_signed_by_owner(self, network_id: str, owner: str, raw: bytes, sender: str) -> bool:
        """Whether the owner of these endpoints signed the delta, whoever sent it. A sender of many false ones
        is ignored for a while, as in `believes`."""
        content, signature = split_signature(raw)
        known = self.known(owner)
        if not signature or known is None or not known.voucher:
            return not self._sealer.pairing.only(owner)
        if self._false_deltas[sender] >= MAX_FALSE_DELTAS:
            return False
        said = Claim(delta_statement(network_id, content), signature)
        return verify_claim(vouchers.signing_key(known.voucher), said) or self.refuse_delta(sender)

    def refuse_delta(self, sender: str) -> bool:
        """Count a delta with a false signature against its sender. Returns False."""
        self._false_deltas[sender] += 1
        return False

    def forgive(self) -> None:
        """No sender is ignored any more."""
        self._liars.clear()
        self._false_deltas.clear()

    def believes(self, rumor: Rumor, sender: str) -> bool:
        """A sender of many rumors with false signatures is ignored for a while: else one bad member could
        keep the others busy."""
        known = self.known(rumor.node_id)
        if known is None and rumor.state is not State.ALIVE:
            return True  # nothing follows from it, and the managers may have replaced their key since
        if known is not None and rumor.incarnation <= known.incarnation:
            says_goodbye = rumor.state is State.LEFT and known.state is not State.LEFT
            if not says_goodbye or rumor.incarnation < known.incarnation:
                return True
        if rumor.signature:
            if self._liars[sender] >= MAX_FALSE_RUMORS:
                return False
            genuine = self._verifier.is_signed_by_member(rumor)
            self._liars[sender] += not genuine
            return genuine
        return not self._sealer.pairing.only(rumor.node_id)
