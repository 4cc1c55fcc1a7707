"""A qemu VM that boots the image of `build-image` and runs commands through qemu's guest agent."""

import base64
import json
import shlex
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmnet.cli.lab.qemu import EMULATION_OPTIONS, KVM, kvm_works

TIMEOUT_S = 900
"""The limit of every wait. Under emulation on a busy host, installing the package takes minutes."""
_QEMU = ("setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64", "-nodefaults", "-display", "none")
EMULATION = ("-accel", "tcg,tb-size=1024", "-cpu", "Westmere")  # the simplest model with AES-NI


def choose_accelerator(image: Path) -> tuple[str, ...]:
    return KVM if kvm_works(image / "vmlinuz") else EMULATION


@dataclass(frozen=True)
class Result:
    status: int
    output: str


class Machine:
    """VM `number`, at 192.0.2.NUMBER. `folder` has its disk and console log; `packages` is its /packages."""

    def __init__(
        self,
        number: int,
        image: Path,
        folder: Path,
        packages: Path,
        wire_port: int,
        accelerator: tuple[str, ...],
    ) -> None:
        self.number, self.name, self.address = number, f"vm{number}", f"192.0.2.{number}"
        self.disk = folder / f"{self.name}.img"
        subprocess.run(["cp", "--sparse=always", "--reflink=auto", image / "root.img", self.disk], check=True)
        kernel_options = "root=/dev/vda rw console=ttyS0 quiet fsck.mode=skip"
        if accelerator == EMULATION:
            kernel_options += f" {EMULATION_OPTIONS}"
            kernel_options += f" systemd.default_timeout_start_sec={TIMEOUT_S}"
        kernel_options += f" systemd.hostname={self.name} systemd.default_device_timeout_sec={TIMEOUT_S}"
        self._command = [
            *(*_QEMU, *accelerator, "-m", "2048", "-device", "virtio-rng-pci"),
            *("-kernel", image / "vmlinuz", "-initrd", image / "initrd.img", "-append", kernel_options),
            *("-chardev", f"file,id=console,path={folder / self.name}.console,append=on"),
            *("-serial", "chardev:console"),
            *("-drive", f"file={self.disk},if=virtio,format=raw,cache=unsafe"),
            *("-virtfs", f"local,path={packages},mount_tag=packages,security_model=none,readonly=on"),
            *("-netdev", f"socket,id=wire,udp=127.0.0.1:{wire_port},localaddr=127.0.0.1:0"),
            *("-device", f"virtio-net-pci,netdev=wire,mac=52:54:00:00:00:0{number},romfile="),
            *(
                "-device",
                "virtio-serial",
                "-device",
                "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
            ),
        ]
        self._qemu: subprocess.Popen[bytes] | None = None
        self._boot_id = ""
        self._requests = 0

    def power_on(self) -> None:
        self._agent, qemu_end = socket.socketpair()
        self._received = b""
        with qemu_end:
            channel = ["-chardev", f"socket,id=agent,fd={qemu_end.fileno()}"]
            self._qemu = subprocess.Popen([*self._command, *channel], pass_fds=[qemu_end.fileno()])

    def cut_power(self) -> None:
        """Kill qemu: whatever the guest has not written to its disk is lost."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()
            self._agent.close()
            self._qemu = None

    def wait_for_boot(self) -> None:
        """Return when the guest answers in a boot later than the last one seen."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                boot_id = self._execute("cat /proc/sys/kernel/random/boot_id", timeout_s=5).output
            except TimeoutError, ChildProcessError:
                continue  # the agent is not running, or was restarted
            if boot_id and boot_id != self._boot_id:
                self._boot_id = boot_id
                self.until("mountpoint -q /packages && ip route | grep -q default")
                return
        raise TimeoutError(f"{self.name} did not boot; see its console log")

    def reboot(self) -> None:
        self.run("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot")
        self.wait_for_boot()

    def attempt(self, script: str) -> Result:
        """Run a bash script as root in /packages, and return its status and output."""
        limited = f"cd /packages; exec timeout {TIMEOUT_S} bash -e -o pipefail -c {shlex.quote(script)} 2>&1"
        began = time.monotonic()
        result = self._execute(limited, timeout_s=TIMEOUT_S)
        took = f"[status {result.status}, {time.monotonic() - began:.0f} s]"
        print(f"{self.name}# {script.strip()}  {took}\n{result.output[-4000:]}".rstrip(), flush=True)
        return result

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        result = self.attempt(script)
        assert result.status == 0, f"{self.name}: {script}: status {result.status}\n{result.output}"
        return result.output

    def until(self, script: str) -> str:
        """Repeat a script until it succeeds, and return the output of that run."""
        once = f"bash -e -o pipefail -c {shlex.quote(script)}"
        return self.run(f'until out=$({once} 2>&1); do sleep $((++n < 5 ? n : 5)); done; echo "$out"')

    def write(self, path: str, text: str) -> None:
        result = self._execute(f"umask 022; cat >{path}", timeout_s=TIMEOUT_S, stdin=text)
        assert result.status == 0, result.output

    def journal(self) -> str:
        return self._execute("journalctl --no-pager --output short-monotonic", timeout_s=60).output

    def _execute(self, script: str, timeout_s: float, stdin: str = "") -> Result:
        arguments = {
            "path": "/bin/sh",
            "arg": ["-c", script],
            "env": ["HOME=/root", "LANG=C.UTF-8", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"],
            "input-data": base64.b64encode(stdin.encode()).decode(),
            "capture-output": True,
        }
        process = self._call("guest-exec", arguments, timeout_s)
        pause_s = 0.05
        while not (ended := self._call("guest-exec-status", process, timeout_s))["exited"]:
            time.sleep(pause_s)  # the agent has no way to announce the end
            pause_s = min(1.3 * pause_s, 2)
        output = b"".join(base64.b64decode(ended.get(each, "")) for each in ("out-data", "err-data"))
        return Result(ended.get("exitcode", -1), output.decode(errors="replace").strip())

    def _call(self, command: str, arguments: dict[str, Any], timeout_s: float) -> dict[str, Any]:
        """Send one request. Answers to earlier requests, which a boot may deliver late, are skipped."""
        self._requests += 1
        self._agent.settimeout(timeout_s)
        request = {"execute": command, "arguments": arguments, "id": self._requests}
        self._agent.sendall(json.dumps(request).encode() + b"\n")
        while True:
            while b"\n" not in self._received:
                chunk = self._agent.recv(1 << 16)
                assert chunk, f"qemu of {self.name} has ended"
                self._received += chunk
            line, _, self._received = self._received.partition(b"\n")
            if (answer := json.loads(line)).get("id") == self._requests:
                if "error" in answer:
                    raise ChildProcessError(answer["error"]["desc"])
                return answer["return"]
