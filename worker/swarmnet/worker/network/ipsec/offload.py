"""ESP offload: the kernel modules with which a batch of packets shares one pass through the network stack.

Such a batch is encrypted after the firewall and tc, and copies made there repeat nonces. So offload is
opt-in, and without it VXLAN devices split batches wherever the kernel has the module. With it, the worker
tests the running kernel for further faults, whose fixes distributions backport. It never loads esp6_offload,
which on Linux 6.1 and 6.12 repeats nonces in ordinary traffic, and would do so for other programs' SAs too.
"""

import os
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final

from swarmnet.core.limits import ESP_KEY_BYTES, ESP_SALT_BYTES
from swarmnet.core.network.datapath.xfrm import Action, Direction, Policy, Sa
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, NETLINK_XFRM, Netlink, family_of
from swarmnet.worker.network.overlay.namespaces import in_temporary_namespace

_MODULES: Final = {4: "esp4_offload", 6: "esp6_offload"}
_LOADED: Final = Path("/sys/module")
_LOOPBACK: Final = {4: "127.0.0.1", 6: "::1"}
_SPI: Final = 0x1000
_ETH_P_ALL: Final = 3
_WRAP: Final = 1 << 32
_BEFORE_WRAP: Final = _WRAP - 4
_SEGMENT_BYTES, _BATCH_BYTES = 500, 2400
"""Five segments, the most that a new connection sends as one batch."""
_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 600.0


class Batches(Enum):
    """The kernel's treatment of a batch of ESP packets that spans the wrap."""

    NONE = auto()
    CORRECT = auto()
    FAULTY = auto()


class Offload:
    """The state of ESP offload on this host. `wanted` is true if the operator has opted in.

    `split` sets whether the VXLAN devices of encrypted networks split batches. It may raise OSError, and then
    so do the methods that call it.
    """

    def __init__(self, split: Callable[[bool], None], *, wanted: bool) -> None:
        self.wanted = wanted
        self.state = ""
        """The value of LocalInfo.esp_offload."""
        self._split = split
        self._version = 0
        """The underlay's IP version, from the first `update` on."""
        self._is_guarded = False
        self._tested: dict[tuple[int, bool], Batches] = {}
        self._retry_at = 0.0

    def adopt(self) -> None:
        """Stop the batches that a previous worker allowed, unless wanted. This needs no assignment."""
        if not self.wanted:
            self._split(True)

    def load(self, *, is_guarded: bool) -> None:
        """Load esp4_offload, if it is wanted and the firewall has the rule for the wrap (`is_guarded`)."""
        self._is_guarded = is_guarded
        if self.wanted and is_guarded and not _is_loaded(4):
            with suppress(OSError):  # under systemd the unit loads it; `state` shows the outcome
                subprocess.run(["modprobe", "-bq", _MODULES[4]], capture_output=True, check=False)

    def update(self, version: int) -> None:
        """Allow or split batches for an underlay's IP version. Another program may have loaded the module."""
        self._version, is_loaded = version, _is_loaded(version)
        if not (self.wanted and self._is_guarded):
            self.state = "no-firewall" if self.wanted else "off"
            # Only the test reveals a module that is built into the kernel.
            self._split(is_loaded or self._test(is_loaded=False) is not Batches.NONE)
            return
        batches = self._test(is_loaded=is_loaded)
        if batches is Batches.FAULTY or (is_loaded and batches is None):
            self.state = "faulty-kernel"
        elif is_loaded or batches is Batches.CORRECT:
            self.state = "active"
        else:
            self.state = "no-module" if version == 4 else "ipv6"
        self._split(batches in (Batches.FAULTY, None))

    @contextmanager
    def installing_sas(self, are_selected: bool) -> Iterator[None]:
        """Keep batches from a module that another program loads while the block installs SAs.

        An SA uses the module only if it was loaded at the SA's creation, so a check afterwards suffices.
        But SAs that policies already select (`are_selected`) send at once, and batches are split meanwhile.
        """
        if are_selected and self.state != "active":
            self._split(True)
        try:
            yield
        finally:
            if self._version:
                self.update(self._version)

    def _test(self, *, is_loaded: bool) -> Batches | None:
        """Return the kernel's treatment of batches, or None while the test cannot run."""
        key = self._version, is_loaded
        if key not in self._tested and time.monotonic() >= self._retry_at:
            try:
                self._tested[key] = send_across_wrap(self._version)
            except OSError:
                self._retry_at = time.monotonic() + _RETRY_S
        return self._tested.get(key)


def _is_loaded(version: int) -> bool:
    """Report whether the offload module is loaded. Without sysfs, it may be."""
    return (_LOADED / _MODULES[version]).exists() or not _LOADED.exists()


def send_across_wrap(version: int) -> Batches:
    """Send one TCP batch across the wrap, under a random key in an empty namespace. Raise OSError."""
    address, key = _LOOPBACK[version], SecretBytes(os.urandom(ESP_KEY_BYTES + ESP_SALT_BYTES))
    sa = Sa(address, address, _SPI, 0, 0, "", key=key)
    policy = Policy(Direction.OUT, address, address, 0, Action.ESP, 0, spi=_SPI)
    with (
        in_temporary_namespace(),
        closing(Netlink(NETLINK_ROUTE)) as links,
        closing(Netlink(NETLINK_XFRM)) as ipsec,
        socket.socket(family_of(address)) as listener,
        socket.socket(family_of(address)) as sender,
        socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETH_P_ALL)) as tap,
    ):
        Path("/proc/sys/net/ipv4/conf/lo/disable_xfrm").write_text("0")
        Path("/proc/sys/net/ipv4/tcp_min_tso_segs").write_text("10")
        links.execute(rt.set_up(rt.index_of(links, "lo")))
        listener.bind((address, 0))
        listener.listen()
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")  # BBR sizes batches itself
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SEGMENT_BYTES)
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sender.settimeout(_TIMEOUT_S)
        sender.connect(listener.getsockname())
        with listener.accept()[0] as receiver:
            ipsec.execute(xfrm.new_sa(sa, _BEFORE_WRAP), xfrm.put_policy(policy))
            sender.sendall(bytes(_BATCH_BYTES))
            receiver.settimeout(_TIMEOUT_S)
            receiver.recv(1)
            return classify(xfrm.read_use(ipsec, sa), list(_captured(tap, version)))


def _captured(tap: socket.socket, version: int) -> Iterator[tuple[int, int]]:
    """Yield the 32-bit sequence number and the IV of each ESP packet that the tap has queued."""
    with suppress(BlockingIOError):
        while True:
            packet = tap.recv(64, socket.MSG_DONTWAIT)
            spi, number, iv = struct.unpack_from("!IIQ", packet, 20 if version == 4 else 40)
            if spi == _SPI:
                yield number, iv


def classify(use: xfrm.SaUse, packets: Sequence[tuple[int, int]]) -> Batches:
    """Judge the test by its packets' IVs, and by its SA, which counts each when sent and when received.

    An IV must be the 64-bit number XOR a constant. The firewall guard covers one exception, at the wrap.
    """
    salts = {iv ^ (low if low > _BEFORE_WRAP else _WRAP + low) for low, iv in packets if low != _WRAP - 1}
    at_wrap = {iv ^ low for low, iv in packets if low == _WRAP - 1}
    if use.count.sent < _WRAP or len(salts) != 1 or at_wrap - salts - {each ^ _WRAP for each in salts}:
        return Batches.FAULTY
    return Batches.NONE if use.packets == 2 * (use.count.sent - _BEFORE_WRAP) else Batches.CORRECT
