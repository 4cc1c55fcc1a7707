"""What a task is answered to a DNS message (RFC 1035), from the names that it may look up. No sockets here.

A name that is known and has no record of the type asked for is an empty answer, never NXDOMAIN (RFC 2308).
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
"""Names follow what happens within a second, so nobody is to keep them."""
_PLAIN_UDP_BYTES: Final = 512
_MAX_UDP_BYTES: Final = 4096
_MAX_TCP_BYTES: Final = 65_535
_OVERHEAD_BYTES: Final = 12 + 64 + 4 + 11
"""The bytes of the header, a question for a name of ours, and EDNS."""
_RECORD_BYTES: Final = 2 + 10 + 16
"""The bytes of an AAAA record whose name is a pointer; there is only one PTR."""
_LOCAL: Final = "localhost"
"""Whoever has no /etc/hosts, as many images have none or an empty one, asks for it here (RFC 6761)."""
_LOOPBACK: Final = ip_address("127.0.0.1")
_TYPES: Final = {4: dns.rdatatype.A, 6: dns.rdatatype.AAAA}
_HEADER: Final = struct.Struct("!HHHHHH")
_RESPONSE: Final = 0x8000


class NotHere(Exception):
    """Nobody in the swarm has the name that was asked for: it is a question for outside."""


def answer(raw: bytes, view: View, rng: random.Random, *, tcp: bool = False) -> bytes:
    """The response; empty if the message deserves none. NotHere unless the names are the swarm's own."""
    if len(raw) < _HEADER.size or _HEADER.unpack_from(raw)[1] & _RESPONSE:
        return b""  # to answer an answer is how loops begin
    try:
        query = dns.message.from_wire(raw, ignore_trailing=True)
    except dns.exception.DNSException:
        return _malformed(raw)
    if query.opcode() != dns.opcode.QUERY:
        return _refuse(query, dns.rcode.NOTIMP)
    if len(query.question) != 1:
        return _refuse(query, dns.rcode.FORMERR)
    if query.edns > 0:
        return _refuse(query, dns.rcode.BADVERS)
    if query.question[0].rdclass != dns.rdataclass.IN:
        return _refuse(query, dns.rcode.REFUSED)
    records = _records(query.question[0], view)
    if records is None:
        return _refuse(query, dns.rcode.NXDOMAIN)
    rng.shuffle(records)
    response = dns.message.make_response(query, recursion_available=True, our_payload=_MAX_UDP_BYTES)
    response.flags |= dns.flags.AA
    udp_bytes = min(max(query.payload, _PLAIN_UDP_BYTES), _MAX_UDP_BYTES)
    most_bytes = _MAX_TCP_BYTES if tcp else udp_bytes
    fitting = records[: (most_bytes - _OVERHEAD_BYTES) // _RECORD_BYTES]
    if len(fitting) < len(records):
        response.flags |= dns.flags.TC  # some are of use to whoever does not ask again by TCP
    if fitting:
        response.answer.append(dns.rrset.from_rdata_list(query.question[0].name, _TTL_S, fitting))
    return response.to_wire(max_size=most_bytes)


def failure(raw: bytes) -> bytes:
    """SERVFAIL to a query that could not be answered outside."""
    return _refuse(dns.message.from_wire(raw, ignore_trailing=True), dns.rcode.SERVFAIL)


def _records(asked: dns.rrset.RRset, view: View) -> list[dns.rdata.Rdata] | None:
    """None: there is no such name."""
    if (address := _reversed(asked.name)) is not None and (owner := view.name_of(address)) is not None:
        return _of_type(asked.rdtype, [(dns.rdatatype.PTR, f"{owner}.")]) if owner else None
    name = asked.name.to_text(omit_final_dot=True).lower()
    addresses = view.find(name)
    if addresses is None and name == _LOCAL:
        addresses = (_LOOPBACK,)
    if addresses is None and view.forwards:
        raise NotHere
    return (
        None
        if addresses is None
        else _of_type(asked.rdtype, [(_TYPES[ip.version], str(ip)) for ip in addresses])
    )


def _of_type(
    wanted: dns.rdatatype.RdataType, records: Iterable[tuple[dns.rdatatype.RdataType, str]]
) -> list[dns.rdata.Rdata]:
    return [dns.rdata.from_text(dns.rdataclass.IN, kind, text) for kind, text in records if kind == wanted]


def _reversed(name: dns.name.Name) -> Address | None:
    """The address that a PTR query asks for the name of; None if it is none."""
    try:
        return ip_address(dns.reversename.to_address(name))
    except (dns.exception.DNSException, ValueError):
        return None


def _refuse(query: dns.message.Message, rcode: dns.rcode.Rcode) -> bytes:
    response = dns.message.make_response(query, recursion_available=True, our_payload=_MAX_UDP_BYTES)
    response.set_rcode(rcode)
    return response.to_wire(max_size=_MAX_TCP_BYTES)


def _malformed(raw: bytes) -> bytes:
    """FORMERR, with the id and nothing else of it."""
    return _HEADER.pack(_HEADER.unpack_from(raw)[0], _RESPONSE | dns.rcode.FORMERR, 0, 0, 0, 0)
