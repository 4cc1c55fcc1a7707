"""Attack the data path of three workers, on a kernel with ESP.

    make attack COUNT=50

Prints one JSON object per row on standard output, and a table on standard error. The exit status is 1 if
anything is wrongly delivered or leaked, or if a control shows that this would have gone undetected.

  sent       the attacker's packets. Each is written directly to the wire or to a task's interface, bypassing
             the XFRM and firewall of the attacker's kernel. Where a row tests one defect (a flipped bit, a
             wrong length, a wrong SPI), the rest of the packet is correctly encrypted.
  delivered  frames that arrived at a task's interface and that no other task had sent.
  leaked     packets that left a worker with a task's payload readable, or in plaintext to the VXLAN port of
             an encrypted network. A packet with a reused nonce counts as readable, because the plaintext of
             the earlier packet reveals it.
  control    the same attack without the protection, or with a genuine packet. It must be delivered or leak;
             otherwise the rows above it prove nothing. The count may exceed the packets sent, because
             tasks that accept forged ARP then send to the wrong task.

During each attack, tasks send packets on two encrypted networks. All of these must arrive, except where XFRM
is flushed or a host is restored from a snapshot.
"""

import argparse
import json
import logging
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog
from tests.attack.row import Result, Row
from tests.attack.rows import ROWS
from tests.attack.testbed import Testbed

_HEAD: Final = ("attack", "network", "sent", "delivered", "leaked", "ok")


def attack(directory: Path, rows: Sequence[Row], count: int, ip_version: int = 4) -> list[Result]:
    """Run the rows in order on one testbed, and print the figure of each."""
    results = []
    with Testbed(directory, ip_version) as testbed:
        for row in rows:
            result = row.run(testbed, count)
            print(json.dumps(result.figure() | {"underlay": f"IPv{ip_version}"}), flush=True)
            results.append(result)
    return results


def table(results: Sequence[Result]) -> str:
    """Format the results as a Markdown table."""
    lines = [_HEAD, tuple("---" for _ in _HEAD), *(_cells(each) for each in results)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _cells(result: Result) -> tuple[str, ...]:
    figure = result.figure()
    verdict = {True: "yes", False: "**no**", None: "-"}[result.ok]
    numbers = [str(figure[name]) for name in ("sent", "delivered", "leaked")]
    return (figure["case"], figure["network"], *numbers, verdict)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--count", type=int, default=50, help="packets of each kind")
    parser.add_argument(
        "--underlay", type=int, choices=(4, 6), action="append", help="IP version (default: both)"
    )
    parser.add_argument("--only", action="append", help="run rows whose name contains this; repeatable")
    arguments = parser.parse_args()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    started, results = time.monotonic(), []
    for version in arguments.underlay or (4, 6):
        rows = [row for row in ROWS[version] if any(each in row.case for each in arguments.only or ("",))]
        with tempfile.TemporaryDirectory(prefix="attack-") as directory:
            outcomes = attack(Path(directory), rows, arguments.count, version)
        print(f"\nOn an IPv{version} underlay:\n\n{table(outcomes)}", file=sys.stderr)
        results += outcomes
    print(f"{len(results)} rows in {time.monotonic() - started:.0f} s", file=sys.stderr)
    sys.exit(1 if not results or any(each.ok is False for each in results) else 0)


if __name__ == "__main__":
    main()
