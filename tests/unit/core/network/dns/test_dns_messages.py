"""DNS responses to valid and malformed queries."""

import random
from ipaddress import ip_address

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import pytest
from tests.unit.worker.network.dns.samples import ForwardQuery, answer, put_service, web_zone

from swarmnet.core.network.dns.names import View

TASKS = tuple(ip_address(f"10.0.1.{n}") for n in range(3, 203))
ZONE = put_service(web_zone(len(TASKS)), "old")
VIEW = View("web.1", (TASKS[0],), (ZONE,))
RNG = random.Random(1)


def ask(
    name: str, kind: str = "A", view: View = VIEW, *, tcp: bool = False, **edns: int
) -> dns.message.Message:
    query = dns.message.make_query(name, kind, **edns)  # type: ignore[arg-type]
    response = dns.message.from_wire(answer(query.to_wire(), view, RNG, tcp=tcp))
    assert query.is_response(response)
    return response


def texts(response: dns.message.Message) -> list[str]:
    return [record.to_text() for each in response.answer for record in each]


@pytest.mark.parametrize(
    ("name", "kind", "rcode", "records"),
    [
        ("web", "A", dns.rcode.NOERROR, ["10.0.1.2"]),
        ("WEB.Net.", "A", dns.rcode.NOERROR, ["10.0.1.2"]),
        ("web", "AAAA", dns.rcode.NOERROR, []),
        ("web", "MX", dns.rcode.NOERROR, []),
        ("old", "A", dns.rcode.NOERROR, []),
        ("2.1.0.10.in-addr.arpa", "PTR", dns.rcode.NOERROR, ["web.net."]),
        ("2.1.0.10.in-addr.arpa", "A", dns.rcode.NOERROR, []),
        ("250.1.0.10.in-addr.arpa", "PTR", dns.rcode.NXDOMAIN, []),
        ("localhost", "A", dns.rcode.NOERROR, ["127.0.0.1"]),
        ("localhost", "AAAA", dns.rcode.NOERROR, []),
    ],
)
def test_swarm_names_are_answered(name: str, kind: str, rcode: dns.rcode.Rcode, records: list[str]) -> None:
    response = ask(name, kind)
    assert (response.rcode(), texts(response)) == (rcode, records)


@pytest.mark.parametrize("name", ["example.org", "db", "8.8.8.8.in-addr.arpa"])
def test_unknown_names_are_forwarded_unless_the_view_forbids_it(name: str) -> None:
    query = dns.message.make_query(name, "PTR").to_wire()
    with pytest.raises(ForwardQuery):
        answer(query, VIEW, RNG)
    inside = View("web.1", (), (ZONE,), forwards=False)
    assert ask(name, view=inside).rcode() == dns.rcode.NXDOMAIN


def test_long_answer_is_complete_over_tcp_and_truncated_over_udp() -> None:
    wanted = {str(each) for each in TASKS}
    plain, wider, whole = ask("tasks.web"), ask("tasks.web", payload=1232), ask("tasks.web", tcp=True)
    assert plain.flags & wider.flags & dns.flags.TC
    assert not whole.flags & dns.flags.TC
    assert 30 == len(texts(plain)) < len(texts(wider)) < len(texts(whole))
    assert set(texts(plain)) < wanted == set(texts(whole))
    assert texts(whole) != texts(ask("tasks.web", tcp=True)), "the first one is not always the same"


def test_invalid_queries_are_refused_or_ignored() -> None:
    query = dns.message.make_query("web", "A")
    assert answer(query.to_wire()[:11], VIEW, RNG) == b""
    assert answer(dns.message.make_response(query).to_wire(), VIEW, RNG) == b""
    cut = dns.message.from_wire(answer(query.to_wire()[:-3], VIEW, RNG))
    assert (cut.id, cut.rcode()) == (query.id, dns.rcode.FORMERR)
    query.set_opcode(dns.opcode.STATUS)
    assert dns.message.from_wire(answer(query.to_wire(), VIEW, RNG)).rcode() == dns.rcode.NOTIMP
    assert ask("web", use_edns=1).rcode() == dns.rcode.BADVERS
