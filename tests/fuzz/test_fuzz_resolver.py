"""Fuzz the embedded DNS resolver: any query is either answered or ignored."""

from __future__ import annotations

from ipaddress import ip_address
from random import Random

import dns.message
from tests.fuzz.rounds import rounds

from swarmnet.core.network.dns_names import View, Zone
from swarmnet.worker.network.dns.answers import ForwardQuery, answer, server_failure

ADDRESS = ip_address("10.0.1.2")
VIEW = View("web.1", (), (Zone("net", ("10.0.1.0/24",), {"web": (ADDRESS,)}, {ADDRESS: "web.net"}),))


def damaged(raw: bytes, rng: Random) -> bytes:
    """Return `raw` with up to five short runs of bytes replaced, removed or inserted."""
    out = bytearray(raw)
    for _ in range(rng.randrange(6)):
        at = rng.randrange(len(out) + 1)
        out[at : at + rng.randrange(4)] = rng.randbytes(rng.randrange(4))
    return bytes(out)


def test_any_bytes_are_answered_or_ignored() -> None:
    names = ("web", "2.1.0.10.in-addr.arpa", "example.org")
    queries = [
        dns.message.make_query(name, kind, use_edns=edns).to_wire()
        for name in names
        for kind in ("A", "PTR", "ANY")
        for edns in (True, False)
    ]
    outcomes = {"answered": 0, "ignored": 0, "outside": 0}
    for rng in rounds():
        raw = damaged(rng.choice(queries), rng) if rng.random() < 0.9 else rng.randbytes(rng.randrange(64))
        try:
            response = answer(raw, VIEW, rng, tcp=rng.random() < 0.5)
        except ForwardQuery:
            response = server_failure(raw)
            outcomes["outside"] += 1
        outcomes["answered" if response else "ignored"] += 1
        assert not response or response[:2] == raw[:2]
    assert all(outcomes.values()), outcomes
