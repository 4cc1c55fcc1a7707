"""The real firewalld, ufw and systemd-networkd on a lab host.

`make test-nightly` unpacks them without installing them. Each host runs them in its own namespaces, in a
writable copy of that root, so they reach neither this machine's network nor its files or its D-Bus.
"""

import json
from pathlib import Path
from typing import Final

from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.lab import Lab

REPOSITORY: Final = Path(__file__).parents[2]
_UNPACKED: Final = REPOSITORY / ".venv/host-programs"
_ROOT: Final = "/run/programs/root"
_MOUNT: Final = """
mkdir -p /run/programs; mount -t tmpfs programs /run/programs; cd /run/programs
mkdir root upper work package
mount -t overlay root -o "lowerdir=$1,upperdir=upper,workdir=work" root; cd root
mkdir -p dev proc sys tmp run/dbus run/systemd var/log
mount --bind /dev dev; mount --bind /proc proc
mount --bind -o ro /sys sys  # read-only, so that networkd does not wait for udev
ln -s /run var/run
printf '%s::/:/bin/sh\\n' root:x:0:0 messagebus:x:100:100 systemd-network:x:101:101 >etc/passwd
printf '%s:\\n' root:x:0 messagebus:x:100 systemd-network:x:101 >etc/group
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
cp usr/share/ufw/iptables/*.rules usr/share/ufw/ufw.conf etc/ufw
for each in iptables ip6tables; do
  for suffix in "" -save -restore; do ln -s xtables-nft-multi usr/sbin/$each$suffix; done
done
"""
_DOCTOR: Final = """
mount -t overlay package -o lowerdir=/run/programs/package:/usr/lib /usr/lib
exec swarmnet doctor --host-only --format json
"""


class HostPrograms:
    def __init__(self, lab: Lab, host: str) -> None:
        assert _UNPACKED.exists(), "`make test-nightly` unpacks these programs"
        self._lab, self._host = lab, host
        self.on_host(_MOUNT, str(_UNPACKED.resolve()))

    def on_host(self, script: str, *arguments: str) -> str:
        """Run a script with the host's own programs, and return its output."""
        done = self._lab.run(self._host, ["sh", "-ec", script, "sh", *arguments], timeout_s=3 * TIMEOUT_S)
        assert done.returncode == 0, f"{self._host}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def run(self, script: str) -> str:
        """Run a script with the unpacked programs, and return its output."""
        return self.on_host(f'env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot {_ROOT} sh -ec "$1"', script)

    def install(self, source: str, directory: str) -> None:
        """Copy a directory of packaging/ to a directory of /usr/lib, as the packages do."""
        for lib in (f"{_ROOT}/usr/lib", "/run/programs/package"):
            files = f"{REPOSITORY}/packaging/{source}/."
            self.on_host('mkdir -p "$2"; cp -r "$1" "$2"', files, f"{lib}/{directory}")

    def start_firewalld(self) -> None:
        self.run("dbus-daemon --system --fork; firewalld --nofork --log-target console >/tmp/log 2>&1 &")
        eventually(
            lambda: self.run("cat /tmp/log; firewall-cmd --state"),
            "firewalld runs",
            ignoring=(AssertionError,),
        )

    def firewall_fixes(self) -> list[str]:
        """Return the distinct commands that `doctor` gives for blocked traffic."""
        argv = ["unshare", "--mount", "sh", "-ec", _DOCTOR]
        done = self._lab.run(self._host, argv, timeout_s=3 * TIMEOUT_S)
        rows = [row for row in map(json.loads, done.stdout.splitlines()) if row["Subject"] == "firewall"]
        assert rows, done.stdout + done.stderr
        return list(dict.fromkeys(row["Fix"] for row in rows if row["Fix"]))
