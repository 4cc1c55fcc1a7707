"""A DNS server with odd answers, and a client that prints what the C library makes of them.

odd_answers.py serve ADDRESS    answer over UDP and TCP, from a first line of output until the input ends
odd_answers.py                  look up every name; this needs only the standard library
"""

import socket
import sys
import threading

SEARCH = ("first.test", "second.test")
EMPTY = ""
"""An answer without records. A name that is not listed does not exist."""
V4, V6, OTHER = "A 192.0.2.1", "AAAA 2001:db8::1", "A 192.0.2.2"
ZONE = {
    "plain.second.test": V4,
    "after-empty.first.test": EMPTY,
    "after-empty.second.test": V4,
    "bare.first.test": EMPTY,
    "bare.second.test": EMPTY,
    "bare": V4,
    "nowhere.first.test": EMPTY,
    "only-four.first.test": V4,
    "only-four.second.test": f"{OTHER},{V6}",
    "only-six.first.test": V6,
    "only-six.second.test": OTHER,
    "after-failure.first.test": "SERVFAIL",
    "after-failure.second.test": V4,
    "alias.first.test": "CNAME middle.test.",
    "middle.test": "CNAME real.test.",
    "real.test": f"{V4},{V6}",
    "many.first.test": ",".join(f"A 192.0.2.{number}" for number in range(1, 41)),
    "only-tcp.first.test": f"TRUNCATED,{V4}",
    "only-tcp.second.test": OTHER,
    "under_score.second.test": V4,
    "with.dot.first.test": EMPTY,
    "with.dot.second.test": V4,
    "failing.test": "SERVFAIL",
}
NAMES = (
    *("plain", "PLAIN", "after-empty", "bare", "nowhere", "only-four", "only-six", "after-failure", "alias"),
    *(
        "many",
        "many.first.test",
        "only-tcp",
        "only-tcp.first.test",
        "under_score",
        "with.dot",
        "middle.test.",
    ),
    *("failing.test.", "missing", "missing.test"),
)


def respond(raw, *, is_tcp):
    import dns.flags
    import dns.message
    import dns.rcode
    import dns.rrset

    query = dns.message.from_wire(raw)
    response = dns.message.make_response(query, recursion_available=True)
    name, kind = query.question[0].name.to_text(), query.question[0].rdtype.name
    while (entry := ZONE.get(name.lower().rstrip("."), "NXDOMAIN")).startswith("CNAME"):
        response.answer.append(dns.rrset.from_text(name, 5, "IN", *entry.split()))
        name = entry.split()[1]
    if entry in ("NXDOMAIN", "SERVFAIL"):
        response.set_rcode(dns.rcode.from_text(entry))
    elif entry.startswith("TRUNCATED") and not is_tcp:
        response.flags |= dns.flags.TC
    elif values := [each.split()[1] for each in entry.split(",") if each.startswith(f"{kind} ")]:
        response.answer.append(dns.rrset.from_text(name, 5, "IN", kind, *values))
    return response.to_wire(max_size=65535 if is_tcp else max(query.payload, 512), prefer_truncation=True)


def serve_connection(connection):
    with connection, connection.makefile("rb") as stream:
        while size := stream.read(2):
            response = respond(stream.read(int.from_bytes(size)), is_tcp=True)
            connection.sendall(len(response).to_bytes(2) + response)


def serve(address):
    udp, tcp = socket.socket(type=socket.SOCK_DGRAM), socket.create_server((address, 53))
    udp.bind((address, 53))

    def accept():
        while True:
            threading.Thread(target=serve_connection, args=(tcp.accept()[0],), daemon=True).start()

    def answer():
        while True:
            raw, client = udp.recvfrom(4096)
            udp.sendto(respond(raw, is_tcp=False), client)

    for each in (accept, answer):
        threading.Thread(target=each, daemon=True).start()
    print("listening", flush=True)
    sys.stdin.read()


def look_up(name, family):
    try:
        found = socket.getaddrinfo(name, None, family, socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except socket.gaierror as error:
        return "try again" if error.errno == socket.EAI_AGAIN else "not found"
    return " ".join([found[0][3].lower(), *sorted(each[4][0] for each in found)])


if __name__ == "__main__":
    if sys.argv[1:]:
        serve(sys.argv[2])
    else:
        for name in NAMES:
            for family in (socket.AF_UNSPEC, socket.AF_INET, socket.AF_INET6):
                print(name, family.name, look_up(name, family))
