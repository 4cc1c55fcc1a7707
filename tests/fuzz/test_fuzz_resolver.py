"""Fuzz the embedded DNS resolver: any query is either answered or ignored."""

import dns.message
import dns.rrset
from tests.fuzz.changes import damaged
from tests.fuzz.rounds import rounds
from tests.unit.worker.network.dns.samples import ForwardQuery, answer, web_zone

from swarmnet.core.network.dns.messages import SERVFAIL, Query, addresses_in, alias_response, with_name
from swarmnet.core.network.dns.names import View

VIEW = View("web-1", (), (web_zone(),))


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
            response = raw[:2] + Query(raw).error(SERVFAIL)
            outcomes["outside"] += 1
        outcomes["answered" if response else "ignored"] += 1
        assert not response or response[:2] == raw[:2]
    assert all(outcomes.values()), outcomes


def test_any_upstream_records_give_a_valid_alias_response() -> None:
    query = Query(dns.message.make_query("db", "A").to_wire())
    target = with_name(query, "db.corp.test")
    response = dns.message.make_response(dns.message.from_wire(target.raw))
    response.answer.append(dns.rrset.from_text("db.corp.test.", 5, "IN", "A", "192.0.2.1", "192.0.2.2"))
    raw = response.to_wire(want_shuffle=False)
    for rng in rounds():
        received = raw[: target.end] + damaged(raw[target.end :], rng)
        answer = dns.message.from_wire(b"id" + alias_response(query, target, received)).answer
        assert bool(answer) == bool(addresses_in(target, received))
