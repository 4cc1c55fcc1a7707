"""Pure construction of DNS responses (RFC 1035) from the names that a sandbox can resolve.

A known name without a record of the requested type gets an empty answer, never NXDOMAIN (RFC 2308).
"""

from __future__ import annotations

import random
import struct
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.reversename
import dns.rrset

from swarmnet.core.network.dns_names import Address, View

_TTL_S: Final = 0
"""Records follow changes within a second, so clients must not cache them."""
_PLAIN_UDP_BYTES: Final = 512
_MAX_UDP_BYTES: Final = 4096
_MAX_TCP_BYTES: Final = 65_535
_OVERHEAD_BYTES: Final = 12 + 64 + 4 + 11
"""The size of the header, a question for a swarm name, and the EDNS record."""
_RECORD_BYTES: Final = 2 + 10 + 16
"""The size of an AAAA record with a compressed name. A response has at most one PTR record."""
_LOCAL: Final = "localhost"
"""Answered locally (RFC 6761), because many images have no /etc/hosts or an empty one."""
_LOOPBACK: Final = ip_address("127.0.0.1")
_TYPES: Final = {4: dns.rdatatype.A, 6: dns.rdatatype.AAAA}
_HEADER: Final = struct.Struct("!HHHHHH")
_RESPONSE: Final = 0x8000


class ForwardQuery(Exception):
    """Raised for a name that is unknown in the swarm: the query must be forwarded upstream."""


def answer(raw: bytes, view: View, rng: random.Random, *, tcp: bool = False) -> bytes:
    """Return the response to a DNS query, or b"" if the message must be ignored.

    Raise ForwardQuery if the name is unknown and the view allows forwarding.
    """
    if len(raw) < _HEADER.size or _HEADER.unpack_from(raw)[1] & _RESPONSE:
        return b""  # answering a response could start a loop
    try:
        query = dns.message.from_wire(raw, ignore_trailing=True)
    except dns.exception.DNSException:
        return _malformed(raw)
    if query.opcode() != dns.opcode.QUERY:
        return _error_response(query, dns.rcode.NOTIMP)
    if len(query.question) != 1:
        return _error_response(query, dns.rcode.FORMERR)
    if query.edns > 0:
        return _error_response(query, dns.rcode.BADVERS)
    if query.question[0].rdclass != dns.rdataclass.IN:
        return _error_response(query, dns.rcode.REFUSED)
    records = _records(query.question[0], view)
    if records is None:
        return _error_response(query, dns.rcode.NXDOMAIN)
    rng.shuffle(records)
    response = dns.message.make_response(query, recursion_available=True, our_payload=_MAX_UDP_BYTES)
    response.flags |= dns.flags.AA
    udp_bytes = min(max(query.payload, _PLAIN_UDP_BYTES), _MAX_UDP_BYTES)
    max_bytes = _MAX_TCP_BYTES if tcp else udp_bytes
    fitting = records[: (max_bytes - _OVERHEAD_BYTES) // _RECORD_BYTES]
    if len(fitting) < len(records):
        response.flags |= dns.flags.TC  # the partial answer still serves clients that do not retry over TCP
    if fitting:
        response.answer.append(dns.rrset.from_rdata_list(query.question[0].name, _TTL_S, fitting))
    return response.to_wire(max_size=max_bytes)


def server_failure(raw: bytes) -> bytes:
    """Return a SERVFAIL response for a query that no upstream server answered."""
    return _error_response(dns.message.from_wire(raw, ignore_trailing=True), dns.rcode.SERVFAIL)


def _records(question: dns.rrset.RRset, view: View) -> list[dns.rdata.Rdata] | None:
    """Return the records that answer a question, or None if the name does not exist."""
    if (address := _reverse_address(question.name)) is not None and (
        owner := view.name_of(address)
    ) is not None:
        return _records_of_type(question.rdtype, [(dns.rdatatype.PTR, f"{owner}.")]) if owner else None
    name = question.name.to_text(omit_final_dot=True).lower()
    addresses = view.find(name)
    if addresses is None and name == _LOCAL:
        addresses = (_LOOPBACK,)
    if addresses is None and view.forwards:
        raise ForwardQuery
    return (
        None
        if addresses is None
        else _records_of_type(question.rdtype, [(_TYPES[ip.version], str(ip)) for ip in addresses])
    )


def _records_of_type(
    wanted: dns.rdatatype.RdataType, records: Iterable[tuple[dns.rdatatype.RdataType, str]]
) -> list[dns.rdata.Rdata]:
    return [dns.rdata.from_text(dns.rdataclass.IN, kind, text) for kind, text in records if kind == wanted]


def _reverse_address(name: dns.name.Name) -> Address | None:
    """Return the address in a reverse lookup name, or None for any other name."""
    try:
        return ip_address(dns.reversename.to_address(name))
    except (dns.exception.DNSException, ValueError):
        return None


def _error_response(query: dns.message.Message, rcode: dns.rcode.Rcode) -> bytes:
    response = dns.message.make_response(query, recursion_available=True, our_payload=_MAX_UDP_BYTES)
    response.set_rcode(rcode)
    return response.to_wire(max_size=_MAX_TCP_BYTES)


def _malformed(raw: bytes) -> bytes:
    """Return a FORMERR response that carries only the query's id."""
    return _HEADER.pack(_HEADER.unpack_from(raw)[0], _RESPONSE | dns.rcode.FORMERR, 0, 0, 0, 0)
