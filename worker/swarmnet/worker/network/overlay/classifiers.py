"""Programs that see all frames at a link: clsact and cls_bpf of linux/pkt_sched.h and pkt_cls.h.

Tasks' ports at our bridges have that of core/network/datapath/frames.py, their guard. A link can also have
one
filter in each direction, a classic program that is replaced as a whole.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from enum import IntEnum
from functools import cache
from typing import Final, NamedTuple

from swarmnet.core.network.datapath import ebpf, frames
from swarmnet.host.system import bpf
from swarmnet.worker.network.netlink.netlink import (
    CREATE,
    EXCL,
    REPLACE,
    Message,
    Netlink,
    NetlinkError,
    attribute,
    attributes,
    nested,
    text,
    u32,
)

NEW_QDISC: Final = 36
NEW_FILTER: Final = 44
DELETE_FILTER: Final = 45
GET_FILTER: Final = 46

_HEADER: Final = struct.Struct("=B3xiIII")
"""tcmsg: family, link, handle, parent, info."""
_QDISC_HANDLE: Final = 0xFFFF0000
_QDISC_PARENT: Final = 0xFFFFFFF1
_PRIORITY: Final = 1
_FILTER_PRIORITY, _FILTER_HANDLE = 2, 1
"""The place of a link's filter (`put_filter`): behind the guard of a port."""
_EVERY_PROTOCOL: Final = socket.htons(3)
_KIND, _OPTIONS = 1, 2
_OPS_COUNT, _OPS, FD, NAME, _FLAGS, _TAG = 4, 5, 6, 7, 8, 10
_DIRECT: Final = 1
"""The program's answer is the verdict."""


class Direction(IntEnum):
    """The direction of a frame, as the link's network namespace sees it."""

    IN = 0xFFFFFFF2
    OUT = 0xFFFFFFF3


class Guard(NamedTuple):
    """What `ebpf.program` takes: subnets that nothing may go to, the one MAC that frames may have, and the
    link that they are handed to."""

    blocked: tuple[str, ...] = ()
    owner: str = ""
    host: int = 0


_PLAIN: Final = Guard()


def guard_port(
    netlink: Netlink, index: int, direction: Direction, guard: Guard = _PLAIN, replaced: int = 0
) -> None:
    """Put the program at a new link, or in the place of the filter with that handle. NetlinkError, which
    names what the kernel has to have."""
    try:
        loaded = _loaded() if guard == _PLAIN else bpf.load(ebpf.program(*guard))
    except OSError:  # slower, and as good but for br_netfilter at the way out
        _guard_port(netlink, index, direction, _classic(frames.program(guard.blocked, guard.owner)), replaced)
        return
    try:
        _guard_port(netlink, index, direction, u32(FD, loaded), replaced)
    finally:
        if guard != _PLAIN:
            os.close(loaded)


@cache
def _loaded() -> int:
    """A descriptor of the program that every task has a port with: the kernel looks at it once."""
    return bpf.load(ebpf.program())


def _guard_port(netlink: Netlink, index: int, direction: Direction, program: bytes, replaced: int) -> None:
    try:
        attach(netlink, index, direction, program + text(NAME, "swarmnet"), replaced)
    except NetlinkError as error:
        needs = "forged addresses cannot be kept out without the kernel's sch_ingress and cls_bpf"
        raise NetlinkError(error.errno or 0, f"{error.strerror} ({needs})") from error


def _classic(code: bytes) -> bytes:
    count = struct.pack("=H", len(code) // frames.INSTRUCTION.size)
    return attribute(_OPS_COUNT, count) + attribute(_OPS, code)


def port_is_guarded(netlink: Netlink, index: int, direction: Direction, guard: Guard = _PLAIN) -> bool:
    """Whether this program stands there, in either language. Those of earlier workers are replaced by it, so
    that an upgrade leaves tasks as they are."""
    current = _programs(guard)
    legacy = {frames.program(legacy=True), bpf.tag(ebpf.legacy_program())}
    for handle, options in _handled(netlink, index, direction):
        there = bytes(options[_OPS] if _OPS in options else options.get(_TAG, b""))
        if there and there in current:
            return True
        ours = _OPS in options or bytes(options.get(NAME, b"")) == b"swarmnet\0"
        if there and (there in legacy or (guard.host and ours)):  # at the way out, each task has another one
            guard_port(netlink, index, direction, guard, replaced=handle)
            return True
    return False


def _programs(guard: Guard) -> set[bytes]:
    """As the kernel lists it: in whole, or by its tag."""
    return {frames.program(guard.blocked, guard.owner), bpf.tag(ebpf.program(*guard))}


def attach(netlink: Netlink, index: int, direction: Direction, program: bytes, replaced: int = 0) -> None:
    """`program`: the attributes of cls_bpf that say which. NetlinkError, also if the link has one that is not
    to be `replaced`."""
    place = _HEADER.pack(0, index, replaced, direction, _PRIORITY << 16 | _EVERY_PROTOCOL)
    _attach(netlink, index, place, program, REPLACE if replaced else CREATE | EXCL)


def _attach(netlink: Netlink, index: int, place: bytes, program: bytes, flags: int) -> None:
    qdisc = _HEADER.pack(0, index, _QDISC_HANDLE, _QDISC_PARENT, 0) + text(_KIND, "clsact")
    options = nested(_OPTIONS, program, u32(_FLAGS, _DIRECT))
    netlink.execute(
        Message(NEW_QDISC, qdisc, CREATE), Message(NEW_FILTER, place + text(_KIND, "bpf") + options, flags)
    )


def put_filter(netlink: Netlink, index: int, direction: Direction, code: bytes) -> None:
    """Install or atomically replace the link's filter. Empty `code` removes the filter. NetlinkError."""
    place = _filter_place(index, direction, _FILTER_HANDLE)
    if code:
        _attach(netlink, index, place, _classic(code), CREATE | REPLACE)
    elif read_filter(netlink, index, direction):
        netlink.execute(Message(DELETE_FILTER, _filter_place(index, direction, 0)))


def read_filter(netlink: Netlink, index: int, direction: Direction) -> bytes:
    """Return the code of the link's filter, or nothing if the link has none."""
    found = _handled(netlink, index, direction, _FILTER_PRIORITY)
    return next((bytes(options.get(_OPS, b"")) for _, options in found), b"")


def _filter_place(index: int, direction: Direction, handle: int) -> bytes:
    return _HEADER.pack(0, index, handle, direction, _FILTER_PRIORITY << 16 | _EVERY_PROTOCOL)


def filters(netlink: Netlink, index: int, direction: Direction) -> Iterator[dict[int, memoryview]]:
    """The attributes of each program there whose answer is the verdict."""
    return (options for _, options in _handled(netlink, index, direction))


def _handled(
    netlink: Netlink, index: int, direction: Direction, priority: int = _PRIORITY
) -> Iterator[tuple[int, dict[int, memoryview]]]:
    for body in netlink.dump(GET_FILTER, _HEADER.pack(0, index, 0, direction, priority << 16)):
        found = attributes(body[_HEADER.size :])
        options = attributes(found[_OPTIONS]) if _OPTIONS in found else {}
        if bytes(options.get(_FLAGS, b"")) == struct.pack("=I", _DIRECT):
            yield _HEADER.unpack_from(body)[2], options
