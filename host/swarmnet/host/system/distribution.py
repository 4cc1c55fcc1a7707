"""Package names and install commands of this Linux distribution, for remedies and for make."""

import os
import platform
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

Manager = Literal["apt-get", "dnf"]

_PACKAGES: Final = {
    # What is needed: (apt's packages, dnf's packages).
    "busybox": ("busybox-static", "busybox"),
    "cc": ("gcc libc6-dev", "gcc glibc-devel"),
    "charon": ("strongswan-charon", "strongswan"),
    "cmp": ("diffutils", "diffutils"),
    "depmod": ("kmod", "kmod"),
    "find": ("findutils", "findutils"),
    "ip": ("iproute2", "iproute"),
    "iptables": ("iptables", "iptables-nft"),
    "libseccomp": ("libseccomp2", "libseccomp"),
    "linux.uml": ("user-mode-linux", "user-mode-linux"),
    "modprobe": ("kmod", "kmod"),
    "mount": ("mount", "util-linux"),
    "nft": ("nftables", "nftables"),
    "nsenter": ("util-linux", "util-linux"),
    "ping": ("iputils-ping", "iputils"),
    "ps": ("procps", "procps-ng"),
    "setpriv": ("util-linux", "util-linux"),
    "Python.h": ("python3-dev", "python3-devel"),
    "rpmbuild": ("rpm", "rpm-build"),
    "tc": ("iproute2", "iproute-tc"),
    "unshare": ("util-linux", "util-linux"),
    "xz": ("xz-utils", "xz"),
}
_WHOLE_TINI: Final = frozenset(
    {"bullseye", "bookworm", "trixie", "jammy", "noble", "oracular", "plucky", "questing"}
)
"""The releases whose package tini contains tini-static, which later became a package of its own."""
_IN_EPEL: Final = frozenset({"busybox", "strongswan", "tini-static"})


@dataclass(frozen=True)
class Distribution:
    """A Linux distribution on one processor architecture."""

    family: Literal["debian", "ubuntu", "rhel", "amzn", "fedora", "other"]
    codename: str = ""
    machine: str = "x86_64"

    @classmethod
    def from_os_release(cls, fields: Mapping[str, str], machine: str) -> Distribution:
        names = {fields.get("ID", ""), *fields.get("ID_LIKE", "").split()}
        codename = (
            fields.get("UBUNTU_CODENAME")
            or fields.get("DEBIAN_CODENAME")
            or fields.get("VERSION_CODENAME", "")
        )
        for family in ("ubuntu", "debian", "amzn", "rhel", "fedora"):  # derivatives first
            if family in names:
                return cls(family, codename, machine)
        return cls("other", codename, machine)

    @property
    def manager(self) -> Manager | None:
        if self.family == "other":
            return None
        return "apt-get" if self.family in ("debian", "ubuntu") else "dnf"

    def packages(self, *needs: str) -> list[str]:
        """Return the packages of the programs or libraries. An unknown name is taken as a package's."""
        return list(dict.fromkeys(package for need in needs for package in self._provider(need).split()))

    def repository_package(self, *needs: str) -> str:
        """Return the package that must be installed first, to add the repository of the others, or ""."""
        if _IN_EPEL.isdisjoint(self.packages(*needs)):
            return ""
        return {"rhel": "epel-release", "amzn": "spal-release"}.get(self.family, "")

    def install_command(self, *needs: str) -> str:
        if self.manager is None:
            return f"install {', '.join(needs)} with this system's package manager"
        steps = self.repository_package(*needs), " ".join(self.packages(*needs))
        return " && ".join(f"{self.manager} install {step}" for step in steps if step)

    def _provider(self, need: str) -> str:
        if need == "tini-static" and self.codename in _WHOLE_TINI:
            return "tini"
        if need == "virtiofsd" and self.codename in ("bullseye", "bookworm", "jammy"):
            return "qemu-system-common"
        if need == "qemu":
            if self.manager == "dnf":
                return "qemu-kvm-core"
            return "qemu-system-arm" if self.machine == "aarch64" else "qemu-system-x86"
        apt, dnf = _PACKAGES.get(need, (need, need))
        return dnf if self.manager == "dnf" else apt


def current() -> Distribution:
    try:
        fields = platform.freedesktop_os_release()
    except OSError:
        fields = {}
    return Distribution.from_os_release(fields, os.uname().machine)


def install_command(*needs: str) -> str:
    """Return the command that installs programs or libraries, such as "nft", on this host."""
    return current().install_command(*needs)
