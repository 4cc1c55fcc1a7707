"""Benchmark of pg_dump through `swarmnet port-forward`, compared with a port published in host mode.

    python -m bench.port_forward [--megabytes N] [--runs N]

The lab has a manager, a worker and an operator's machine. The ways alternate. A last dump's reader pauses,
and then each process's peak memory is read. The database takes about 1.2 times the dump's size in TMPDIR.
"""

import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest
from bench.report import Report, new_parser, parse, reporting
from tests.applications import images
from tests.e2e.labs import Swarm
from tests.support import registries
from tests.support.port_forwarding import forwarding, remote_operator

from swarmnet.cli.lab.daemons import Daemon
from swarmnet.lab import Lab, running

_PAUSE_S: Final = 30.0
_FILL: Final = (
    "create unlogged table t as select repeat(md5(n::text), 31) || '1234567' from generate_series(1, {}) n"
)
"""Rows of 1,000 bytes in a dump."""


def _dump(lab: Lab, command: list[str], megabytes: int, pause_s: float = 0.0) -> float:
    """Run pg_dump, and return its rate in MB/s."""
    began = time.monotonic()
    with lab.popen("laptop", command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        time.sleep(pause_s)
        size = sum(map(len, iter(partial(process.stdout.read, 1 << 20), b""))) / 1e6
    if process.returncode or size < megabytes:
        sys.exit(f"pg_dump ended with status {process.returncode} after {size} MB")
    return size / (time.monotonic() - began)


def _peak_mib(process: Path) -> float:
    return int((process / "status").read_text().split("VmHWM:")[1].split()[0]) / 1024


def measure(report: Report, lab: Lab, folder: Path, megabytes: int, runs: int) -> None:
    swarm, client = Swarm(lab), images.PostgresClient(folder / "client")
    (folder / "data").mkdir()
    swarm.ask("swarm update --dispatcher-heartbeat 30s")  # unpacking keeps a CPU busy
    swarm.ask(
        "service create --name db --publish mode=host,published=5432,target=5432 "
        f"--mount type=bind,source={folder}/data,target=/var/lib/postgresql/data postgres"
    )
    direct = partial(client.command, host=lab.host("w1").address, port=5432)
    fill = [*direct("psql"), "-c", _FILL.format(1000 * megabytes), "-c", "vacuum freeze t"]
    lab.run("laptop", fill, timeout_s=1800).check_returncode()
    with forwarding(lab, "laptop", "db", 5432, remote_operator(swarm, folder / "operator", "m1")) as forward:
        processes = {
            "CLI": Path(f"/proc/{forward.pid}"),
            "manager": Daemon.on(lab, "m1").process(),
            "worker": Daemon.on(lab, "w1").process(),
        }
        for each in processes.values():
            (each / "clear_refs").write_text("5")  # resets the peak
        before = {name: _peak_mib(each) for name, each in processes.items()}
        forwarded = client.command("pg_dump", forward.port)
        rates = [_dump(lab, each, megabytes) for _ in range(runs) for each in (forwarded, direct("pg_dump"))]
        report.figure(
            f"pg_dump of {megabytes} MB",
            "MB/s",
            rates[::2],
            peer=rates[1::2],
            peer_name="direct",
            in_turns=True,
        )
        _dump(lab, forwarded, megabytes, report.wait_s(_PAUSE_S))
        for name, each in processes.items():
            report.figure(
                f"peak memory of the {name}",
                "MiB",
                [_peak_mib(each)],
                peer=[before[name]],
                peer_name="before",
            )


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the dump")
    parser.add_argument("--runs", type=int, default=3, help="dumps each way")
    arguments = parse(parser, megabytes=2, runs=1)
    subprocess.run(
        ["make", "-s", "out/applications/built"], cwd=Path(__file__).parents[2], stdout=sys.stderr, check=True
    )
    with TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        images.store(Path(folder), "postgres")
        mirror = registries.use_lab_mirror(patch)
        with (
            reporting("port_forward", smoke=arguments.smoke) as report,
            running(managers=1, workers=1, hosts=["laptop"]) as lab,
            registries.serving(Path(folder), mirror, partial(lab.popen, "m1")),
        ):
            measure(report, lab, Path(folder), arguments.megabytes, arguments.runs)


if __name__ == "__main__":
    main()
