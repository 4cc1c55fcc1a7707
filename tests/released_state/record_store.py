"""Records a cluster store of a released version in tests/released_state/stores/RELEASE.json.

    .venv/bin/python -m tests.released_state.record_store RELEASE

Needs root, and boots a kernel with ESP if this one has none. The file holds the keys of a throwaway cluster.
Record each release once, and never replace its file.
"""

import json
import struct
import subprocess
import sys
import tempfile
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from bench.previous_release import install_release
from tests.e2e.store_releases import MixedHosts, running
from tests.kv.host import is_leased
from tests.support.waiting import eventually

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.cli.lab.kernel import has_esp

FOLDER: Final = Path(__file__).with_name("stores")
HOSTS: Final = ("h1", "h2")
_RANGES: Final = "--gateway 10.7.0.254 --ip-range 10.7.0.128/25 --aux-address printer=10.7.0.128"


@dataclass(frozen=True)
class Recording:
    """A cluster whose workers have stopped, and whose leases have expired."""

    key_file: bytes
    store: Mapping[str, bytes]
    saved_copies: Mapping[str, bytes]
    """Each host's file cluster-store/memory."""
    sa_keys: Mapping[str, bytes]
    """The keys in h1's kernel, numbered."""
    addresses: Mapping[str, str]
    """The addresses that `attach` printed, by name."""
    private_pair_keys: Mapping[str, bytes] = field(default_factory=dict)
    """The keys in h1's run directory by epoch, without which `sa_keys` cannot be derived. Since 0.8.0."""

    def save(self, release: str) -> None:
        text = json.dumps(asdict(self), indent=1, default=lambda value: {"base64": b64encode(value).decode()})
        (FOLDER / f"{release}.json").write_text(text + "\n")

    @classmethod
    def load(cls, release: str) -> Recording:
        text = (FOLDER / f"{release}.json").read_text()
        return cls(**json.loads(text, object_hook=lambda e: b64decode(e["base64"]) if "base64" in e else e))


def has_ranges_and_ipv6(release: str) -> bool:
    return release != "0.1.0"


def has_pair_keys(release: str) -> bool:
    """Report whether a new cluster of this release authenticates its records and uses pair keys."""
    return tuple(map(int, release.split("."))) >= (0, 8)


def _private_pair_keys(hosts: MixedHosts) -> dict[str, bytes]:
    (file,) = (hosts.lab.run_dir("h1") / "epoch-pair-keys").iterdir()
    return {str(epoch): key for epoch, key in struct.iter_unpack("!Q32s", file.read_bytes()[32:])}


def _record(release: str, hosts: MixedHosts) -> Recording:
    def run(words: str) -> str:
        return hosts.ok("h1", *words.split())

    hosts.start_workers(*HOSTS)
    more = f"{_RANGES} --ipv6 --subnet fd00:7::/64" if has_ranges_and_ipv6(release) else ""
    run(f"network create --label team=a --subnet 10.7.0.0/24 {more} open")
    run("network create --opt encrypted removed")
    run("network rm removed")
    run("network create --opt encrypted --internal private")
    web, db = hosts.attach("h1", "web", "open", "private"), hosts.attach("h2", "db", "open", "private")
    command = ["run", "--network", "open", "--name", "guest", "host", "sleep", "infinity"]
    hosts.start("guest", "h2", [hosts.cli("h2"), *command])
    eventually(lambda: "guest" in run("network inspect open"), "the command has an endpoint")
    before = hosts.sa_keys("h1")
    run("key rotate")
    eventually(lambda: before.isdisjoint(hosts.sa_keys("h1")), "the old SAs are gone")
    hosts.wait_for_contact("web", db)

    store = {key: value for key, value in hosts.copy_of_store().items() if not is_leased(key)}
    files = {e: hosts.lab.host_folder(hosts.lab.host(e)) / "state/worker/cluster-store/memory" for e in HOSTS}
    saved = [lambda file=file: shared.SharedMemory.FromString(file.read_bytes()) for file in files.values()]
    eventually(lambda: all(dict(each().entries) == store for each in saved), "the hosts have saved the store")
    return Recording(
        (hosts.folder / "keys").read_bytes(),
        store,
        {host: file.read_bytes() for host, file in files.items()},
        {str(number): key for number, key in enumerate(sorted(hosts.sa_keys("h1")))},
        {f"{name}-{e}": own[e] for name, own in (("web", web), ("db", db)) for e in own},
        _private_pair_keys(hosts) if has_pair_keys(release) else {},
    )


def main(release: str) -> None:
    install_release(release)  # before the boot: that kernel has no network
    if not has_esp():
        kernel = [str(Path(sys.executable).with_name("swarmnet")), "lab", "kernel", "--"]
        subprocess.run([*kernel, sys.executable, "-m", __spec__.name, release], check=True)
        return
    with tempfile.TemporaryDirectory() as folder, running(Path(folder), release) as hosts:
        _record(release, hosts).save(release)


if __name__ == "__main__":
    main(*sys.argv[1:])
