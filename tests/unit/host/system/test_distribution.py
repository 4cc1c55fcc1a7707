"""Install commands for the os-release files of the supported systems."""

import pytest

from swarmnet.host.system.distribution import Distribution

DEBIAN_13 = {"ID": "debian", "VERSION_CODENAME": "trixie"}
UBUNTU_26 = {"ID": "ubuntu", "ID_LIKE": "debian", "UBUNTU_CODENAME": "resolute"}
MINT_21 = {"ID": "linuxmint", "ID_LIKE": "ubuntu", "VERSION_CODENAME": "vera", "UBUNTU_CODENAME": "jammy"}
ROCKY = {"ID": "rocky", "ID_LIKE": "rhel centos fedora"}
AMAZON = {"ID": "amzn", "ID_LIKE": "fedora"}


@pytest.mark.parametrize(
    ("release", "needs", "command"),
    [
        (DEBIAN_13, "ip tc tini-static qemu", "apt-get install iproute2 tini qemu-system-arm"),
        (UBUNTU_26, "tini-static virtiofsd", "apt-get install tini-static virtiofsd"),
        (MINT_21, "tini-static virtiofsd", "apt-get install tini qemu-system-common"),
        (ROCKY, "ip tc qemu", "dnf install iproute iproute-tc qemu-kvm-core"),
        (ROCKY, "tini-static", "dnf install epel-release && dnf install tini-static"),
        (AMAZON, "tini-static", "dnf install spal-release && dnf install tini-static"),
        ({"ID": "fedora"}, "tini-static", "dnf install tini-static"),
        ({"ID": "arch"}, "ip nft", "install ip, nft with this system's package manager"),
    ],
)
def test_command_names_the_distributions_packages(release: dict[str, str], needs: str, command: str) -> None:
    assert Distribution.from_os_release(release, "aarch64").install_command(*needs.split()) == command
