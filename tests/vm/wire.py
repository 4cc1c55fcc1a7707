"""The only link of the two VMs: a relay of Ethernet frames on loopback that records and injects frames."""

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from swarmnet.core.limits import ENCRYPTED_PORT_FIRST, ENCRYPTED_PORT_LAST

_IPV4 = b"\x08\x00"
_UDP, _ESP = 17, 50


def is_esp(frame: bytes) -> bool:
    return frame[12:14] == _IPV4 and frame[23] == _ESP


def is_plaintext(frame: bytes) -> bool:
    """Report whether the frame is a VXLAN packet of an encrypted network without ESP."""
    if frame[12:14] != _IPV4 or frame[23] != _UDP:
        return False
    udp = frame[14 + 4 * (frame[14] & 15) :]
    return (
        ENCRYPTED_PORT_FIRST <= int.from_bytes(udp[2:4]) <= ENCRYPTED_PORT_LAST and udp[8:12] == b"\x08\0\0\0"
    )


class Wire:
    """Two UDP ports, one for each VM. A VM's own port is learned from its frames, so it may be restarted."""

    def __init__(self) -> None:
        self._ends = {number: socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for number in (1, 2)}
        for end in self._ends.values():
            end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
            end.bind(("127.0.0.1", 0))
        self._vms: dict[int, tuple[str, int]] = {}
        self._captures: list[list[bytes]] = []
        self._stop, self._stopped = socket.socketpair()
        self._thread = threading.Thread(target=self._relay, daemon=True)
        self._thread.start()

    def port(self, number: int) -> int:
        return self._ends[number].getsockname()[1]

    def send(self, number: int, frame: bytes) -> None:
        """Deliver a frame to that VM, after all frames relayed so far."""
        if number in self._vms:
            self._ends[number].sendto(frame, self._vms[number])

    @contextmanager
    def capture(self) -> Iterator[list[bytes]]:
        """Collect the frames that the VMs send, in both directions."""
        frames: list[bytes] = []
        self._captures = [*self._captures, frames]
        try:
            yield frames
        finally:
            self._captures = [each for each in self._captures if each is not frames]

    def close(self) -> None:
        self._stop.close()
        self._thread.join()
        for each in (self._stopped, *self._ends.values()):
            each.close()

    def _relay(self) -> None:
        while self._stopped not in (ready := select.select([self._stopped, *self._ends.values()], [], [])[0]):
            for number, end in self._ends.items():
                if end in ready:
                    frame, self._vms[number] = end.recvfrom(1 << 16)
                    for frames in self._captures:
                        frames.append(frame)
                    self.send(3 - number, frame)
