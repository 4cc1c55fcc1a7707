"""Benchmark of the cost of traffic in guest instructions: swarmnet, VXLAN, Docker's setup and WireGuard.

    make bench-overlays     ARGS="--only swarmnet --only wireguard --profile"

It boots Debian's kernel in `qemu -icount`, where the clock counts instructions, so other load on this machine
does not affect the result. docs/performance.md has the method and its limits.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.report import Report, Target, new_parser, parse, reporting

ROOT: Final = Path(__file__).parents[2]
_TIMEOUT_S: Final = 3600
_CASES: Final = {
    "vxlan": "plain VXLAN",
    "wireguard": "WireGuard",
    "docker": "Docker as it ships",
    "docker-offload": "Docker with offload",
    "docker-equal": "Docker with iptables and swarmnet's cipher, tag and replay window",
    "docker-ufw": "Docker with iptables and ufw",
    "swarmnet": "swarmnet",
    "ufw": "swarmnet with ufw",
    "swarmnet-offload": "swarmnet with --esp-offload",
    "udp-offload": "swarmnet with --esp-offload, ESP in UDP",
    "floor": "swarmnet without the hosts' firewall and connection tracking",
    "tracking": "swarmnet without the hosts' firewall, with connection tracking",
    "udp": "swarmnet, ESP in UDP",
    "lanes": "swarmnet, 8 lanes on one CPU",
    "policy": "swarmnet, 1,000 policy rules",
    "networks": "swarmnet, the newest of 100 networks",
    "tap": "swarmnet, with the packet socket that a plain network adds",
}
_LATE: Final = "dropped by the replay window, 64 flows under fq_codel"
_UNITS: Final = {
    "bulk": "instructions per TCP byte",
    "trips": "instructions per 64-byte round trip",
    "requests": "instructions per byte of 4 KiB requests",
    "udp": "instructions per byte of 1,200-byte datagrams",
}
_COMPARISONS: Final = (
    ("swarmnet", "wireguard", {"bulk": 0.86, "trips": 0.93, "udp": 1.00}),
    ("swarmnet", "docker", {"bulk": 1.10}),
    ("swarmnet", "docker-equal", {"bulk": 1.00}),
    ("ufw", "docker-ufw", {}),
    ("swarmnet", "vxlan", {}),
    ("tracking", "docker", {}),
    ("floor", "docker", {}),
    ("udp", "wireguard", {}),
    ("udp", "swarmnet", {}),
    ("lanes", "swarmnet", {}),
    ("networks", "swarmnet", {"bulk": 1.05, "trips": 1.05}),
    ("policy", "swarmnet", {"bulk": 1.05}),
    ("tap", "swarmnet", {"bulk": 1.03, "trips": 1.03}),
    ("swarmnet-offload", "wireguard", {"bulk": 0.63}),
    ("swarmnet-offload", "docker", {}),
    ("swarmnet-offload", "docker-offload", {}),
    ("udp-offload", "wireguard", {}),
)
"""A case, its peer, and the highest allowed ratios."""
_MACHINE: Final = (
    "-M q35 -m 2048 -nodefaults -display none -no-reboot -serial stdio -icount shift=0,sleep=off"
)
_QEMU: Final = (
    "qemu-system-x86_64 -kernel vmlinuz",
    "-cpu max,-erms,-fsrm,-la57,-smap",  # with ERMS, qemu would count each copied byte as an instruction
    *(f"-netdev hubport,id={each},hubid=0 -device e1000e,netdev={each},romfile=" for each in "ab"),
)
_KERNEL_OPTIONS: Final = (
    "console=ttyS0 quiet panic=-1 mitigations=off nokaslr norandmaps cryptomgr.notests tsc=reliable "
    "tsc_early_khz=1000000 nowatchdog"
)
Results = dict[tuple[str, str], list[float]]


def build_guest(release: str, module: str, folder: Path) -> None:
    """Write a release's kernel to `folder`, and an initrd that runs a module of this package."""
    if not ((kernel := ROOT / f"out/kernels/{release}") / "vmlinuz").exists():
        subprocess.run([ROOT / "tests/vm/fetch-kernel", release, kernel], stdout=sys.stderr, check=True)
    subprocess.run(["bench/overlays/vm/build", sys.executable, kernel, folder, module], cwd=ROOT, check=True)


def boot(qemu: Sequence[str], folder: Path, arguments: Sequence[str]) -> Results:
    """Boot the guest, and return its values by case and measure. Its console goes to standard error."""
    command = ["timeout", "--foreground", str(_TIMEOUT_S), *qemu, *_MACHINE.split(), "-initrd", "initrd"]
    command += ["-append", " ".join([_KERNEL_OPTIONS, *arguments])]
    results = {}
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as running:
        for line in running.stdout or ():
            print(line.decode(errors="replace").rstrip(), file=sys.stderr)
            if line.startswith(b"@ "):
                case, measure, values = json.loads(line[2:])
                results[case, measure] = values
    return results


def print_figures(report: Report, results: Results) -> None:
    for case, peer, targets in _COMPARISONS:
        for measure, unit in _UNITS.items():
            if (ours := results.get((case, measure))) and (theirs := results.get((peer, measure))):
                target = Target(targets[measure], of="ratio") if measure in targets else None
                report.figure(_CASES[case], unit, ours, target, peer=theirs, peer_name=_CASES[peer])
    for measure, case, unit, bound in (
        ("idle", "idle kernel work of one host", "million instructions per second", 1),
        ("late", f"{_LATE}, bursts of 4 MiB", "% of packets", 0),
        ("deep", f"{_LATE}, bursts of 12 MiB", "% of packets", 0),
        ("ordered", f"{_LATE} with one queue, bursts of 12 MiB", "% of packets", 0),
    ):
        if values := results.get(("swarmnet", measure)):
            report.figure(case, unit, values, bound)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=_CASES, action="append")
    parser.add_argument("--release", choices=("bookworm", "trixie"), default="trixie", help="of the kernel")
    parser.add_argument("--profile", action="store_true", help="also list the busiest kernel functions")
    options = parse(parser, only=["swarmnet", "vxlan"])
    flags = [each for each in ("smoke", "profile") if getattr(options, each)]
    with reporting("overlays", smoke=options.smoke) as report, tempfile.TemporaryDirectory() as folder:
        build_guest(options.release, "overlays.guest", Path(folder))
        results = boot(" ".join(_QEMU).split(), Path(folder), ["--", *(options.only or _CASES), *flags])
        print_figures(report, results)
        if ("all", "done") not in results:
            report.fail("the guest ended early; see its console above")
