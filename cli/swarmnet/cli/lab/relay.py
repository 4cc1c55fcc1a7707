"""A process that delays the frames that faults.py has marked. Unlike netem, it works on any kernel.

    bridge ── port ── tc filter ── host
                          └── lab-delay ── lab-delayed ── this process, which sends to the port later

A mark holds the sender's delay, the receiver's delay and the port, so the relay has no configuration to
reload. Unmarked frames never pass through it. It runs from the first delay until the lab ends.

    python -m swarmnet.cli.lab.relay PORT...
"""

import ctypes
import fcntl
import heapq
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NoReturn

MIN_DELAY_S: Final = 0.001
MAX_DELAY_S: Final = 2.0
_DELAY_BITS: Final = 11
_DELAY_MASK: Final = (1 << _DELAY_BITS) - 1

_ENTRY: Final = "lab-delay"
_EXIT: Final = "lab-delayed"
_LOCK: Final = "/run/lab-relay.lock"
_IF_MARKED: Final = "4,32 0 0 4294963220,21 0 1 0,6 0 0 0,6 0 0 4294967295"
"""Classic BPF that matches a mark other than 0. Some kernels lack tc's other ways to match a mark."""
_FRAME_BYTES: Final = 65535
_BUFFER_BYTES: Final = 16 << 20
_MAX_WAITING: Final = 100_000
_ETH_P_ALL: Final = 3
_SO_RCVBUFFORCE: Final = 33
_SO_RCVMARK: Final = 75
_SIOCETHTOOL: Final = 0x8946
_ETHTOOL_STXCSUM: Final = 0x17


def sender_mark(delay_s: float) -> int:
    return round(delay_s * 1000)


def receiver_mark(delay_s: float) -> int:
    return sender_mark(delay_s) << _DELAY_BITS


def port_mark(position: int) -> int:
    """Return the mark of the port at `position` in the relay's arguments."""
    return position << 2 * _DELAY_BITS


def main(ports: Sequence[str]) -> None:
    """Return once a relay is ready in the background."""
    with open(f"{_LOCK}.start", "w") as starting, open(_LOCK, "w") as running:
        fcntl.flock(starting, fcntl.LOCK_EX)
        try:
            fcntl.flock(running, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        frames = _divert(ports)
        if os.fork() == 0:
            starting.close()
            os.setsid()
            for stream in (0, 1, 2):
                os.dup2(os.open(os.devnull, os.O_RDWR), stream)
            _relay(frames, ports)


def _divert(ports: Sequence[str]) -> socket.socket:
    """Redirect the ports' marked frames, and return the socket that receives them."""
    if _ENTRY not in (name for _, name in socket.if_nameindex()):
        size = f"mtu {_FRAME_BYTES}"
        _batch("ip", [f"link add {_ENTRY} {size} type veth peer name {_EXIT} {size}"])
    _batch("ip", [f"link set {_ENTRY} up", f"link set {_EXIT} up"])
    frames = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    frames.setsockopt(socket.SOL_SOCKET, _SO_RCVMARK, 1)
    frames.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    frames.bind((_EXIT, _ETH_P_ALL))
    # Without checksum offload, the kernel segments the frames and completes their checksums on the way in.
    setting = ctypes.create_string_buffer(struct.pack("II", _ETHTOOL_STXCSUM, 0))
    fcntl.ioctl(frames, _SIOCETHTOOL, struct.pack("16sP16x", _ENTRY.encode(), ctypes.addressof(setting)))
    rule = f'pref 1 handle 1 bpf bytecode "{_IF_MARKED}" action mirred egress redirect dev {_ENTRY}'
    _batch("tc", [f"filter replace dev {port} egress {rule}" for port in ports])
    return frames


def _relay(frames: socket.socket, ports: Sequence[str]) -> NoReturn:
    waiting: list[tuple[float, str, bytes]] = []
    while True:
        pause_s = max(waiting[0][0] - time.monotonic(), 0.0) if waiting else None
        if select.select([frames], [], [], pause_s)[0]:
            frame, ancillary, _, _ = frames.recvmsg(_FRAME_BYTES, socket.CMSG_SPACE(4))
            mark = int.from_bytes(ancillary[0][2], sys.byteorder)
            delay_ms = (mark & _DELAY_MASK) + (mark >> _DELAY_BITS & _DELAY_MASK)
            if mark and len(waiting) < _MAX_WAITING:
                due = time.monotonic() + delay_ms / 1000
                heapq.heappush(waiting, (due, ports[mark >> 2 * _DELAY_BITS], frame))
        while waiting and waiting[0][0] <= time.monotonic():
            _, port, frame = heapq.heappop(waiting)
            with suppress(OSError):  # too large for the port, or the port is down
                frames.sendto(frame, (port, int.from_bytes(frame[12:14])))


def _batch(program: str, lines: Sequence[str]) -> None:
    subprocess.run([program, "-batch", "-"], input="\n".join(lines), text=True, check=True)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))
