"""Which kernel a lab gets, with scripts in place of the installed programs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmnet.cli.doctor import programs
from swarmnet.cli.lab import kernel, prepare, qemu, stock_kernel, uml
from swarmnet.core.errors import InvalidArgument, NotSupportedHere
from swarmnet.host.system import distribution


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def list_modules(folder, names):
    write(folder / "modules.dep", "".join(f"kernel/{name}.ko.xz: kernel/other.ko.xz\n" for name in names))


@pytest.fixture(autouse=True)
def install(tmp_path, monkeypatch):
    """A machine without ESP, user-mode-linux and qemu."""

    def install(name, script=""):
        name = f"qemu-system-{distribution.current().machine}" if name == "qemu" else name
        write(tmp_path / "bin" / name, f"#!/bin/sh\n{script}\n")

    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("SWARMNET_LAB_KERNEL", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(kernel, "SYSTEM_PATH", ())
    monkeypatch.setattr(kernel, "missing_privilege", lambda: "")
    monkeypatch.setattr(qemu, "_LIBEXEC", str(tmp_path))
    monkeypatch.setattr(uml, "_RELEASES", tmp_path / "uml")
    monkeypatch.setattr(uml, "_may_trace", lambda: True)
    list_modules(tmp_path / "uml/6.1", uml.MODULES)
    for name in (*programs.PACKAGES, "busybox", "cc", "iptables", "modprobe", "nft", "tar"):
        install(name, "exit 1")
    return install


def test_auto_prefers_the_host_then_user_mode_linux_then_qemu(install):
    with pytest.raises(NotSupportedHere, match="no ESP") as refused:
        kernel.choose("auto")
    assert "install qemu-system" in refused.value.hint
    for program, chosen in (("qemu", "qemu"), ("linux.uml", "uml"), ("unshare", "host")):
        install(program)
        assert kernel.choose("auto") == chosen


def test_user_mode_linux_without_netfilter_is_not_used(install, tmp_path):
    install("qemu")
    install("linux.uml")
    list_modules(tmp_path / "uml/6.1", set(uml.MODULES) - {"iptable_nat"})
    assert kernel.choose("auto") == "qemu"
    with pytest.raises(NotSupportedHere, match="lacks the modules iptable_nat"):
        kernel.choose("uml")


@pytest.mark.slow
def test_user_mode_linux_is_not_used_where_seccomp_forbids_ptrace(tmp_path):
    code = f"""
import ctypes, pathlib
from swarmnet.cli.lab import uml
uml._RELEASES = pathlib.Path({str(tmp_path / "uml")!r})
seccomp, ALLOW, EPERM = ctypes.CDLL("libseccomp.so.2"), 0x7FFF0000, 0x50001
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
seccomp.seccomp_rule_add(rules, EPERM, seccomp.seccomp_syscall_resolve_name(b"ptrace"), 0)
seccomp.seccomp_load(rules)
print(uml.obstacle())"""
    assert "ptrace" in subprocess.check_output([sys.executable, "-c", code], text=True)


def test_variable_replaces_only_auto(install, monkeypatch):
    install("qemu")
    install("linux.uml")
    monkeypatch.setenv("SWARMNET_LAB_KERNEL", "qemu")
    assert (kernel.choose("auto"), kernel.choose("host")) == ("qemu", "host")
    monkeypatch.setenv("SWARMNET_LAB_KERNEL", "xen")
    with pytest.raises(InvalidArgument, match="xen"):
        kernel.choose("auto")


def test_prepare_installs_nothing_with_esp_and_otherwise_only_available_packages(install, capfd):
    install("installer", 'if [ $1 = --available ]; then [ $2 != user-mode-linux ]; else echo "$@"; fi')
    with pytest.raises(NotSupportedHere):
        prepare.prepare("installer")
    assert capfd.readouterr().out.split() == distribution.current().packages("qemu")
    install("unshare")
    prepare.prepare("installer")
    assert capfd.readouterr().out == ""


def test_newest_installed_kernel_with_an_image_and_the_modules_is_used(tmp_path):
    for release, modules in {"6.9": ["9p"], "6.10": ["9p"], "6.11-cloud": [], "6.12": ["9p"]}.items():
        list_modules(tmp_path / "lib/modules" / release, modules)
        write(tmp_path / f"boot/vmlinuz-{release}")
    (tmp_path / "boot/vmlinuz-6.12").unlink()
    assert stock_kernel.find(["9p"], tmp_path).image.name == "vmlinuz-6.10"


def test_failed_download_gives_the_package_managers_reason(install, tmp_path):
    install("apt-get", "echo no mirror >&2; exit 100")
    with pytest.raises(NotSupportedHere, match="no mirror"):
        stock_kernel.find(["9p"], tmp_path)


def test_kvm_that_hangs_is_not_tried_again(install, monkeypatch):
    def works(script, limit_s):
        install("qemu", script)
        monkeypatch.setattr(qemu, "_KVM_BOOT_S", limit_s)
        return qemu.kvm_works(Path("vmlinuz"), Path(os.devnull))

    assert not works("exit 1", None)
    assert works("echo Unable to mount root", None)
    assert not works("exec /bin/sleep infinity", 0.01)
    assert not works("echo Unable to mount root", None)
