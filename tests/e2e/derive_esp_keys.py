"""Print a worker's ESP keys, derived from its run directory as docs/wire-formats.md specifies.

    python3 -I -S derive_esp_keys.py /run/swarmnet

Each line has an SPI and a key as `ip xfrm state` shows them, the direction, the peer's address, the epoch and
the transport. This program checks the product, so it uses only the standard library.
"""

import hmac
import struct
import sys
from collections import defaultdict
from pathlib import Path

PRIME = 2**255 - 19


def x25519(private, public):
    """Compute the function of RFC 7748, section 5."""
    k = int.from_bytes(private, "little") & (2**254 - 8) | 2**254
    u = int.from_bytes(public, "little") % 2**255
    points = [(1, 0), (u, 1)]
    for bit in (k >> n & 1 for n in reversed(range(255))):
        (x2, z2), (x3, z3) = points[bit], points[1 - bit]
        aa, bb, da, cb = (x2 + z2) ** 2, (x2 - z2) ** 2, (x3 - z3) * (x2 + z2), (x3 + z3) * (x2 - z2)
        points[bit] = aa * bb % PRIME, (aa - bb) * (aa + 121665 * (aa - bb)) % PRIME
        points[1 - bit] = (da + cb) ** 2 % PRIME, u * (da - cb) ** 2 % PRIME
    x, z = points[0]
    return (x * pow(z, -1, PRIME) % PRIME).to_bytes(32, "little")


def hkdf(secret, info, size):
    key, output = hmac.digest(bytes(32), secret, "sha256"), b""
    while len(output) < size:
        output += hmac.digest(key, output[-32:] + info + bytes([len(output) // 32 + 1]), "sha256")
    return output[:size]


def counted(text):
    return struct.pack("!H", len(text)) + text


def varints(octets):
    number = shift = 0
    for octet in octets:
        number, shift = number | (octet & 127) << shift, shift + 7
        if octet < 128:
            yield number
            number = shift = 0


def fields(message):
    """Return the values of a Protocol Buffers message by field number."""
    found, octets = defaultdict(list), iter(message)
    for tag in (numbers := varints(octets)):
        value = {1: 8, 5: 4}.get(tag & 7) or next(numbers)
        found[tag >> 3].append(bytes(next(octets) for _ in range(value)) if tag & 7 else value)
    return found


def transports(network):
    """Yield each transport's name, label, addition to the route, index and SPI mask."""
    yield "esp", b"swarmnet/1 esp pair", b"", network[6][0], 0
    yield "udp", b"swarmnet/1 udp esp pair", b"", network[6][0], 8
    for lane, index in enumerate(varints(b"".join(network[160]))):
        yield f"lane{lane}", b"swarmnet/1 lane esp pair", counted(b"%d" % lane), index, 0


def print_keys(network, scope, me, peer, epoch, private):
    number, other = epoch[1][0], (peer[1][0], peer[2][0])
    public = dict(struct.iter_unpack("!H32s", b"".join(epoch[82]))).get(other[1], peer[80][0])
    secret = epoch[3][0] + x25519(private, public)
    for direction, (sender, sender_index), (receiver, _) in (("to", me, other), ("from", other, me)):
        route = struct.pack("!Q", number) + counted(scope) + counted(sender) + counted(receiver)
        for name, label, lane, index, mask in transports(network):
            spi = (index << 20 | sender_index << 4 | number % 16) ^ mask
            key = hkdf(secret, label + route + lane, 36)
            print(f"{spi:#010x} 0x{key.hex()}", direction, peer[3][0].decode(), number, name)


def main(run_dir):
    boot_key = (run_dir / "pair.key").read_bytes()[:32]

    def read(path):
        content = path.read_bytes()
        assert content[:32] == x25519(boot_key, b"\x09"), f"{path} belongs to another boot key"
        return content[32:]

    assignment = fields(read(run_dir / "assignment"))
    me = assignment[2][0], assignment[3][0]
    epochs = {each[1][0]: each[2] for each in map(fields, assignment[9])}
    for assigned in map(fields, assignment[8]):
        network = fields(assigned[1][0])
        scope = fields(network[1][0])[1][0]
        if (file := run_dir / f"epoch-pair-keys/{scope.decode()}.keys").exists():
            own = dict(struct.iter_unpack("!Q32s", read(file)))
            for epoch in map(fields, epochs[scope]):
                for peer in map(fields, assigned[2]):
                    print_keys(network, scope, me, peer, epoch, own.get(epoch[1][0], boot_key))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
