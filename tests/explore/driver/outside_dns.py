"""The DNS server of the workers' hosts. Its standard input is the bound socket.

It has its own process, because the explorer's busy threads would delay its answers by seconds.
"""

import socket
from functools import lru_cache
from ipaddress import ip_network
from itertools import cycle, islice

import dns.message
import dns.name
import dns.rcode
import dns.rrset
from tests.explore.model.state import OUTSIDE_ADDRESS, OUTSIDE_NAME, ROTATING_NAME, ROTATING_POOL


def _serve_dns(sock: socket.socket) -> None:
    pool, rotating = (
        cycle(islice(ip_network(ROTATING_POOL).hosts(), 1, None)),
        dns.name.from_text(ROTATING_NAME),
    )
    while True:
        query, client = sock.recvfrom(4096)
        if rotating.to_wire() in query:
            response = dns.message.make_response(dns.message.from_wire(query), recursion_available=True)
            response.answer.append(dns.rrset.from_text(rotating, 5, "IN", "A", *map(str, islice(pool, 8))))
            sock.sendto(response.to_wire(), client)
        else:
            sock.sendto(query[:2] + _response(query[2:]), client)


@lru_cache(maxsize=4096)
def _response(query: bytes) -> bytes:
    """Answer a query. Both messages lack the ID, so that the answer can be cached."""
    response = dns.message.make_response(dns.message.from_wire(bytes(2) + query), recursion_available=True)
    name = response.question[0].name
    if name.to_text().lower() == f"{OUTSIDE_NAME}.":
        response.answer.append(dns.rrset.from_text(name, 5, "IN", "A", OUTSIDE_ADDRESS))
    else:
        response.set_rcode(dns.rcode.NXDOMAIN)
    return response.to_wire()[2:]


if __name__ == "__main__":
    _serve_dns(socket.socket(fileno=0))
