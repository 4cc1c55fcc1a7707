"""Benchmark of CLI start-up: the CPU time from process start to exit, one command at a time.

    python -m bench.cli [--runs 30] [--beside RELEASE]

The list commands query a lab manager over its unix socket. Each command takes turns with that of the
release, or with itself if there is none.
"""

import os
import resource
import subprocess
import sys
from pathlib import Path
from typing import Final

from bench.previous_release import add_beside, install_release
from bench.report import new_parser, parse, reporting

SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
INSIDE: Final = "SWARMNET_LAB"
COMMANDS: Final = ("--help", "network --help", "network ls", "node ls", "service ls", "key ls")
LIBRARIES_ONLY: Final = """
import gc, os
gc.disable()
import click, grpc
from swarmnet.api.v1.control_pb2 import DESCRIPTOR
path = f"/{DESCRIPTOR.services_by_name['Control'].full_name}/ListKeys"
grpc.insecure_channel(os.environ["SWARMNET_HOST"]).unary_unary(path)(b"")
os._exit(0)
"""
"""The call of `key ls` without any of the CLI's code, which gives a lower bound for that command."""


def measure(*argv: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(argv, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=30)
    add_beside(parser)
    options = parse(parser, runs=1, beside="")
    release = str(install_release(options.beside)) if options.beside else SWARMNET
    if INSIDE not in os.environ:
        lab = [SWARMNET, "lab", "run", "--kernel", "host", "--managers", "1", "--workers", "1", "--"]
        rerun = [sys.executable, "-m", "bench.cli", *sys.argv[1:]]
        sys.exit(subprocess.run([*lab, *rerun], check=False, cwd=Path(__file__).parents[2]).returncode)
    cases = [
        *((f"swarmnet {each}", [SWARMNET, *each.split()], each) for each in COMMANDS),
        ("key ls, libraries only", [sys.executable, "-c", LIBRARIES_ONLY], "key ls"),
    ]
    with reporting("cli", smoke=options.smoke) as report:
        for case, argv, command in cases:
            turns = [(measure(*argv), measure(release, *command.split())) for _ in range(options.runs)]
            ours, theirs = zip(*turns, strict=True)
            report.figure(case, "s", ours, peer=theirs, peer_name=options.beside or "itself", in_turns=True)
