"""Benchmark of lanes: the instructions of each of four receiving CPUs, beside no lanes and WireGuard.

    make bench-lanes     ARGS="--boots 1"

CPU 0 sends, and two emulated igb NICs hash UDP ports with a new key at each boot. This needs qemu 9.1, so it
unpacks Debian 13's. bench/README.md has the method and its limits.
"""

import lzma
import re
import struct
import subprocess
import tempfile
from collections import defaultdict
from compression import zstd
from pathlib import Path
from typing import Final

from bench.overlays.measure import ROOT, Results, boot, build_guest
from bench.report import Report, Target, new_parser, parse, reporting

_CPUS: Final = 5
_ROUNDS: Final = 2
"""As in overlays_vm/load.c. The cheaper one counts, because periodic kernel work inflates some."""
_QEMU: Final = ROOT / "out/qemu"
_LIBRARIES: Final = _QEMU / "usr/lib/x86_64-linux-gnu"
_COMMAND: Final = (
    f"{_LIBRARIES}/ld-linux-x86-64.so.2 --library-path {_LIBRARIES} {_QEMU}/usr/bin/qemu-system-x86_64",
    f"-L {_QEMU}/usr/share/qemu -L {_QEMU}/usr/share/seabios -smp {_CPUS} -plugin ./count.so -kernel vmlinux",
    "-cpu max,-erms,-fsrm,-fsrs,-fzrm,-la57,-smap",
    *(f"-device pcie-root-port,id=p{n},chassis={n} -netdev hubport,id=n{n},hubid=0" for n in (1, 2)),
    *(f"-device igb,bus=p{n},netdev=n{n},romfile=" for n in (1, 2)),
)
_NAMES: Final = {
    "plain": "swarmnet",
    "lanes": "8 lanes",
    "plain-offload": "swarmnet with --esp-offload",
    "lanes-offload": "8 lanes with --esp-offload",
    "wireguard": "WireGuard",
}
_UNITS: Final = {
    "busiest": "instructions per TCP byte on the busiest receiving CPU, 64 flows",
    "flows": "instructions per TCP byte, 64 flows",
    "one": "instructions per TCP byte, one flow",
    "trips": "instructions per 64-byte round trip",
}
_TARGETS: Final = {"busiest": 0.5, "flows": 1.45, "one": 1.25, "trips": 1.08}
_COMPARISONS: Final[tuple[tuple[str, str, dict[str, float]], ...]] = (
    ("lanes", "plain", _TARGETS),
    ("lanes-offload", "plain-offload", _TARGETS),
    ("lanes", "wireguard", {}),
    ("lanes-offload", "wireguard", {"busiest": 1}),
)


def _unpack_kernel(folder: Path) -> None:
    """Write vmlinux, with a NOP for each PAUSE in its boot code and delay loop.

    With several CPUs under -icount, each PAUSE is a trip through qemu's scheduler, and a boot takes minutes.
    """
    image, vmlinux = (folder / "vmlinuz").read_bytes(), folder / "vmlinux"
    at, size = struct.unpack_from("<II", image, 0x248)  # the kernel's Documentation/arch/x86/boot.rst
    packed = image[512 * (image[0x1F1] + 1) + at :][: size - 4]
    is_xz = packed[0] == 0xFD
    elf = bytearray(lzma.decompress(packed) if is_xz else zstd.decompress(packed))
    vmlinux.write_bytes(elf)
    headers, code = (
        subprocess.check_output(["objdump", e, vmlinux], text=True) for e in ("-h", "-dj.init.text")
    )
    start, offset = (
        int(each, 16) for each in re.findall(r"\.init\.text +\w+ +(\w+) +\w+ +(\w+)", headers)[0]
    )
    places = [int(each, 16) - start + offset for each in re.findall(r"(\w+):\tf3 90 +\tpause", code)]
    delay_tsc = re.compile(rb"\xf3\x90\x65\xff\x05.{4}\x65.{1,16}\x0f\x31", re.DOTALL)
    for each in (*places, *(found.start() for found in delay_tsc.finditer(elf))):
        elf[each] = 0x66
    vmlinux.write_bytes(elf)


def _prepare(folder: Path) -> None:
    if not (_QEMU / "complete").exists():
        _QEMU.mkdir(parents=True, exist_ok=True)
        fetch = ["tests/setup/from-debian", "--with-dependencies", "trixie", str(_QEMU), "qemu-system-x86"]
        subprocess.run(fetch, cwd=ROOT, check=True)
        (_QEMU / "complete").touch()
    build_guest("trixie", "lanes.guest", folder)
    _unpack_kernel(folder)
    plugin = ["gcc", "-O2", "-shared", "-fPIC", "-o", str(folder / "count.so"), "bench/overlays/vm/count.c"]
    subprocess.run(plugin, cwd=ROOT, check=True)


def _measure(report: Report, folder: Path, results: Results) -> None:
    """Boot once, and add one value to each of the `results`. The guest prints each load's amount."""
    command = ["env", f"QEMU_MODULE_DIR={_LIBRARIES}/qemu", *" ".join(_COMMAND).split()]
    amounts = boot(command, folder, ["maxcpus=1", "--", *["smoke"] * report.smoke])
    if amounts.pop(("all", "done"), None) is None:
        report.fail("the guest ended early; see its console above")
    rounds = [list(map(int, each.split())) for each in (folder / "counts").read_text().splitlines()]
    for at, ((case, load), (amount,)) in enumerate(amounts.items()):
        sender, *receivers = min(rounds[at * _ROUNDS :][:_ROUNDS], key=sum)
        results[case, load].append((sender + sum(receivers)) / amount)
        if load == "flows":
            results[case, "busiest"].append(max(receivers) / amount)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--boots", type=int, default=3)
    options = parse(parser, boots=1)
    results: Results = defaultdict(list)
    with reporting("lanes", smoke=options.smoke) as report, tempfile.TemporaryDirectory() as folder:
        _prepare(Path(folder))
        for _ in range(options.boots):
            _measure(report, Path(folder), results)
        for case, peer, targets in _COMPARISONS:
            for load, unit in _UNITS.items():
                if (ours := results[case, load]) and (theirs := results[peer, load]):
                    target = Target(targets[load], of="ratio") if load in targets else None
                    report.figure(_NAMES[case], unit, ours, target, peer=theirs, peer_name=_NAMES[peer])


if __name__ == "__main__":
    main()
