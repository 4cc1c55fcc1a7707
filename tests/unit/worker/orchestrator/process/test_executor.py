"""Tests of the process executor with real namespaces. They need root."""

import asyncio
import ctypes
import os
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from tests.support.timeouts import NEVER_S
from tests.support.waiting import until, until_notified

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition, InUse
from swarmnet.core.text.timestamps import duration
from swarmnet.worker.config import RESOLV_CONF
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.images.images import DEFAULT_PATH, ImageStore
from swarmnet.worker.orchestrator.process import exec_process, taskdir
from swarmnet.worker.orchestrator.process.executor import Executor
from swarmnet.worker.orchestrator.process.usage import read_usage
from swarmnet.worker.orchestrator.sandbox import cgroups
from swarmnet.worker.orchestrator.shim import tasklog
from swarmnet.worker.orchestrator.supervisor import Supervisor
from swarmnet.worker.orchestrator.task_spec import TaskSpec, has_ended

pytestmark = pytest.mark.root

_libc = ctypes.CDLL(None, use_errno=True)
TASK = f"task{os.getpid():021}"
"""A task id unique to this test process, because cgroups are shared with other test runs."""


@pytest.fixture(scope="module")
def namespace(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Create an empty network namespace bound to a file, as the data path does for each task."""
    path = tmp_path_factory.mktemp("netns") / "t-task"
    path.touch()
    subprocess.run(["unshare", f"--net={path}", "true"], check=True)
    yield path
    assert _libc.umount2(os.fsencode(path), 2) == 0


class Bench:
    """A process executor with helpers to start one task and wait for its status."""

    def __init__(self, state_dir: Path, namespace: Path, health=None) -> None:
        self.health = health or HostHealth()
        self.state_dir = state_dir
        self.namespace = namespace
        self.changes = asyncio.Event()
        self.executor = self.make()

    def make(self) -> Supervisor:
        images = ImageStore(self.state_dir / "store", self.state_dir / "images")
        self.backend = Executor(self.state_dir, images, (self.state_dir,), RESOLV_CONF)
        return Supervisor([self.backend], self.state_dir, self.changes.set, self.health)

    def start(
        self,
        *command: str,
        image: str = "host",
        grace_s: float = NEVER_S,
        env: tuple[str, ...] = (),
        blobs: Mapping[str, bytes] | None = None,
        **options: Any,
    ) -> None:
        spec = TaskSpec(TASK, "web.1", "web.1", "web", image, command, env, grace_s, self.namespace)
        hostname = options.get("hostname", spec.hostname)
        service = types.ServiceSpec(**options)
        self.executor.start(replace(spec, hostname=hostname, service_spec=service, blobs=blobs or {}))

    async def until(self, condition: Callable[[], bool]) -> None:
        await until_notified(self.changes, condition)

    async def reached(self, state: types.TaskState.ValueType) -> TaskStatus:
        await self.until(lambda: self.status().state == state or has_ended(self.status()))
        assert self.status().state == state, (self.status(), self.log())
        return self.status()

    def status(self) -> TaskStatus:
        return self.executor.statuses()[TASK]

    def log(self) -> str:
        """Return the task's complete log lines so far."""
        folder = str(taskdir.directory(self.state_dir, TASK).path)
        return "".join(f"{line.data.decode()}\n" for line in tasklog.read(folder, 0)[0])


@pytest.fixture
async def bench(tmp_path: Path, namespace: Path) -> AsyncIterator[Bench]:
    bench = Bench(tmp_path, namespace)
    yield bench
    await bench.executor.forget_all()
    await bench.executor.close()


async def test_a_command_that_ends_is_complete_and_its_output_is_kept(bench: Bench) -> None:
    bench.start("sh", "-c", "echo out; echo err >&2")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "out\nerr\n"


async def test_command_killed_by_signal_exits_with_128_plus_signal(bench: Bench) -> None:
    bench.start("sh", "-c", "kill -9 $$")
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 128 + signal.SIGKILL


async def test_a_task_has_namespaces_and_variables_of_its_own(bench: Bench) -> None:
    script = "hostname; cat /proc/net/dev | wc -l; echo $$; echo $SWARMNET_SERVICE $X; env | wc -l"
    bench.start("sh", "-c", script, env=("X=y=z",))
    await bench.reached(types.TASK_STATE_COMPLETE)
    lines = [line.strip() for line in bench.log().splitlines()]
    assert lines[0] == "web.1"
    assert lines[1] == "3"  # two header lines, and lo
    assert lines[2] == "2"  # the command is the init's first child
    assert lines[3] == "web y=z"


async def test_a_task_has_neither_net_admin_nor_sys_admin(bench: Bench) -> None:
    bench.start("grep", "CapEff", "/proc/self/status", user="root")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert int(bench.log().split()[1], 16) & (1 << 12 | 1 << 21) == 0


async def test_a_signal_reaches_the_command(bench: Bench) -> None:
    bench.start("sh", "-c", "trap 'exit 3' USR1; echo up; while :; do sleep 0.05; done")
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    assert await bench.backend.send_signal(TASK, signal.SIGUSR1)
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 3
    assert not await bench.backend.send_signal(TASK, signal.SIGUSR1)


async def test_grace_period_can_be_months(bench: Bench) -> None:
    script = "trap 'echo bye; exit 3' TERM; echo up; while :; do sleep 0.05; done"
    bench.start("sh", "-c", script, grace_s=60 * 24 * 3600)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    bench.executor.stop(TASK)
    status = await bench.reached(types.TASK_STATE_SHUTDOWN)
    assert (status.exit_code, bench.log()) == (3, "up\nbye\n")


async def test_a_command_without_handlers_is_stopped_too(bench: Bench) -> None:
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    bench.executor.stop(TASK)
    assert (await bench.reached(types.TASK_STATE_SHUTDOWN)).exit_code == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("image", "command", "message"),
    [
        ("host", ("/no/such",), "cannot start: /no/such: No such file or directory"),
        ("host", ("nosuch",), "cannot start: nosuch: No such file or directory"),
        ("host", ("/etc",), "cannot start: /etc: Permission denied"),
        ("host", (), "image host has no command of its own"),
    ],
)
async def test_task_that_cannot_start_is_rejected_with_the_reason(
    bench: Bench, image: str, command: tuple[str, ...], message: str
) -> None:
    bench.start(*command, image=image)
    assert (await bench.reached(types.TASK_STATE_REJECTED)).message == message


async def test_image_that_cannot_be_pulled_is_rejected(bench: Bench) -> None:
    bench.start(image="nginx")
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message.startswith("cannot pull image nginx: the registry docker.io is not in ")


async def test_a_missing_namespace_starts_nothing(bench: Bench) -> None:
    bench.namespace = bench.state_dir / "gone"
    bench.start("echo", "unprotected")
    status = await bench.reached(types.TASK_STATE_REJECTED)
    assert "No such file" in status.message
    assert bench.log() == ""


async def test_task_dies_with_its_shim(bench: Bench) -> None:
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    directory = taskdir.directory(bench.state_dir, TASK)
    os.kill(directory.status().pid, signal.SIGKILL)
    await bench.reached(types.TASK_STATE_FAILED)
    await _until_dead(directory)


async def test_reused_shim_pid_is_not_adopted(bench: Bench) -> None:
    directory = taskdir.directory(bench.state_dir, TASK)
    directory.path.mkdir(parents=True)
    (directory.path / "status").write_bytes(b"pid=%d\0state=running\0" % os.getpid())
    os.close(directory.lock())
    await bench.executor.adopt()
    status = await bench.reached(types.TASK_STATE_FAILED)
    assert "exit status was lost" in status.message


@pytest.fixture
def mini(bench: Bench) -> Path:
    """Create an image from a few host programs and their libraries."""
    root = bench.state_dir / "store/mini/rootfs"
    programs = [found for name in ("sh", "ls", "touch") if (found := shutil.which(name))]
    listed = subprocess.run(["ldd", *programs], check=True, capture_output=True, text=True).stdout
    libraries = {word for word in listed.split() if word.startswith("/") and not word.endswith(":")}
    for source in (*programs, *libraries):
        (root / source[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, root / source[1:])
    return root


async def test_a_read_only_image_sees_nothing_of_the_host(bench: Bench, mini: Path) -> None:
    script = "touch /x || touch /usr/x || touch /proc/sys/x || echo read-only; touch /tmp/x && echo tmp; "
    script += f"echo 1 >/dev/null; ls -A {bench.state_dir}; echo $PATH"
    bench.start("sh", "-c", script, image="mini", read_only=True)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert {"read-only", "tmp"} <= set(bench.log().splitlines())
    assert f"cannot access '{bench.state_dir}'" in bench.log()
    assert DEFAULT_PATH.removeprefix("PATH=") in bench.log()


@pytest.mark.parametrize(
    ("user", "env", "home"),
    [
        ("", (), "/root"),
        ("7", (), "/"),
        ("web", (), "/srv"),
        ("", ("HOME=/x",), "/x"),
        ("web", ("HOME=",), "/srv"),
    ],
)
async def test_home_comes_from_passwd_unless_overridden(
    bench: Bench, mini: Path, user: str, env: tuple[str, ...], home: str
) -> None:
    (mini / "etc").mkdir(exist_ok=True)
    (mini / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\nweb:x:5:5::/srv:\n")
    bench.start("sh", "-c", "echo $HOME", image="mini", user=user, env=env)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == f"{home}\n"


@pytest.mark.parametrize("to", ["/var/tmp", "/not/there"])
async def test_an_image_may_have_a_link_for_tmp(bench: Bench, mini: Path, to: str) -> None:
    (mini / "var/tmp").mkdir(parents=True)
    (mini / "tmp").symlink_to(to)
    bench.start("sh", "-c", f"touch /tmp/kept; ls {to}", image="mini")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "kept\n"


async def _written(bench: Bench, text: str) -> None:
    await until(lambda: bench.log() == text)


async def _until_dead(directory: taskdir.TaskDirectory) -> None:
    await until(lambda: not directory.is_alive())


PASSWORD = b"correct horse" * 10_000
FILES: dict[str, Any] = {
    "secrets": [types.FileReference(id="s", name="password", target="/run/secrets/password", mode=0o400)],
    "configs": [types.FileReference(id="c", name="site", target="/run/configs/site", uid="7", gid="8")],
}
BLOBS = {"s": PASSWORD, "c": b"config"}


@pytest.mark.parametrize("image", ["host", "mini"])
async def test_secrets_and_configs_are_files_in_memory_and_nowhere_else(
    bench: Bench, mini: Path, image: str
) -> None:
    script = "ls -ln /run/secrets /run/configs; IFS= read -r x </run/secrets/password; echo ${#x}"
    script += "; touch /run/secrets/password || echo kept; echo done; kill -STOP $$"
    folder = taskdir.directory(bench.state_dir, TASK).path

    def is_saved(state: bytes) -> bool:  # the shim tells the worker first, and then renames a file
        return state in (folder / "status").read_bytes()

    def leaks() -> list[Path]:
        return [e for e in bench.state_dir.rglob("*") if e.is_file() and PASSWORD[:26] in e.read_bytes()]

    bench.start("sh", "-c", script, image=image, grace_s=0, blobs=BLOBS, user="0", **FILES)
    await bench.reached(types.TASK_STATE_RUNNING)
    await until(lambda: "\ndone\n" in bench.log() and is_saved(b"running"))
    output = bench.log()
    assert f"-r-------- 1 0 0 {len(PASSWORD)} " in output
    assert "-r--r--r-- 1 7 8" in output
    assert f"\n{len(PASSWORD)}\n" in output
    assert "\nkept\n" in output
    assert image == "host" or (folder / "layer/upper/run").is_dir(), "the search covers the task's changes"
    assert leaks() == []

    assert await bench.backend.send_signal(TASK, signal.SIGKILL)
    await bench.reached(types.TASK_STATE_FAILED)
    await until(lambda: is_saved(b"ended") and not (folder / "layer").exists())
    assert leaks() == []


async def test_config_can_be_placed_in_an_image_but_not_on_the_host_root(bench: Bench, mini: Path) -> None:
    config = types.FileReference(id="c", name="site", target="/usr/site.conf")
    bench.start("sh", "-c", "read x </usr/site.conf; echo $x", image="mini", blobs=BLOBS, configs=[config])
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "config\n"
    config.target = "/nope.conf"
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    bench.start("true", blobs=BLOBS, configs=[config])
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message.endswith("cannot mount at /nope.conf: no such path on the host; use a target below /run")


async def test_mount_error_names_the_blocking_path(bench: Bench, mini: Path) -> None:
    (mini / "data").touch()
    bench.start("true", image="mini", mounts=[types.Mount(source="data", target="/data/below")])
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message == "cannot start: /data/below: Not a directory"


@pytest.mark.parametrize("folder", ["/run", "/var/run"])
async def test_config_directly_under_run(bench: Bench, folder: str) -> None:
    """Stack files mount docker's socket there too."""
    config = types.FileReference(id="c", name="site", target=f"{folder}/swarmnet-test.conf")
    bench.start("cat", config.target, blobs=BLOBS, configs=[config])
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "config\n"
    assert Path(config.target).name not in os.listdir("/run"), "the file is not created on the host"


async def test_configs_in_nested_directories_do_not_hide_each_other(bench: Bench) -> None:
    """/var/run is a link to /run, and one target directory contains another."""
    targets = ("/run/secrets/a", "/var/run/secrets/b", "/run/secrets/more/c")
    configs = [types.FileReference(id="c", name="site", target=each) for each in targets]
    bench.start("cat", *targets, blobs=BLOBS, configs=configs)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "config" * 3 + "\n"


@pytest.mark.parametrize("target", ["/run/app", "/run/app/data"])
async def test_config_does_not_hide_a_neighbouring_mount(bench: Bench, target: str) -> None:
    config = types.FileReference(id="c", name="site", target="/var/run/app/site.conf")
    script = f"echo x >{target}/kept; cat /run/app/site.conf"
    mounts = [types.Mount(source="data", target=target)]
    bench.start("sh", "-c", script, blobs=BLOBS, configs=[config], mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "config\n"
    assert (bench.state_dir / "volumes/data/kept").exists()


async def test_mounts(bench: Bench, mini: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    given = tmp_path_factory.mktemp("given")
    (given / "here").touch()
    mounts = [
        types.Mount(type=types.MOUNT_TYPE_BIND, source=str(given), target="/given", read_only=True),
        types.Mount(source="data", target="/data/deep"),
        types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/scratch", tmpfs_size_bytes=1 << 20),
        types.Mount(type=types.MOUNT_TYPE_BIND, source="/", target="/host"),
    ]
    script = "ls /given; touch /given/x || echo read-only; touch /data/deep/kept /scratch/x && echo written"
    script += f"; ls -A /host{bench.state_dir}; echo end"
    bench.start("sh", "-c", script, image="mini", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert [x for x in bench.log().splitlines() if "touch" not in x] == [
        "here",
        "read-only",
        "written",
        "end",
    ]
    assert (bench.state_dir / "volumes/data/kept").exists()


async def test_named_volume_outlives_task_and_cannot_be_removed_while_in_use(bench: Bench) -> None:
    mounts = [types.Mount(source="data", target="/run/data"), types.Mount(target="/run/own")]
    bench.start("sh", "-c", "mkdir -p /run/data/x; sleep infinity", mounts=mounts, image="host")
    await bench.reached(types.TASK_STATE_RUNNING)
    await bench.executor.close()
    bench.executor = bench.make()
    await bench.executor.adopt()
    with pytest.raises(InUse, match="volume data is in use"):
        await bench.backend.remove_volume("data")
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    assert [each.name for each in await bench.backend.volumes()] == ["data"]
    assert await bench.backend.remove_volume("data")
    assert not await bench.backend.remove_volume("data")
    assert not await bench.backend.remove_volume("../volumes/data")
    assert list((bench.state_dir / "volumes").iterdir()) == []


@pytest.mark.parametrize(
    ("source", "more"),
    [("/nope", ""), ("/nope/docker.sock", "; run `swarmnet docker-api` to serve the swarm's Docker API")],
)
async def test_missing_bind_source_is_refused(bench: Bench, source: str, more: str) -> None:
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=source, target="/mnt")
    bench.start("true", mounts=[mount])
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message == f'invalid mount config for type "bind": bind source path does not exist: {source}{more}'


def _threads_max() -> int:
    return int(Path("/proc/sys/kernel/threads-max").read_text())


async def test_task_has_a_default_pids_limit(bench: Bench) -> None:
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    (group,) = (each for each in cgroups._groups(TASK, cgroups.ROOT) if (each / "pids.max").exists())
    most = int((group / "pids.max").read_text())
    assert 0 < most <= _threads_max() // 4
    assert int((group / "pids.current").read_text()) > 1


async def test_task_without_limits_sees_its_cpu_memory_and_pids_controllers(bench: Bench) -> None:
    files = "cpu.max cpu/cpu.cfs_quota_us memory.max memory/memory.limit_in_bytes pids.max pids/pids.max"
    bench.start("sh", "-c", f"cd /sys/fs/cgroup; ls {files} 2>/dev/null; true")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert [line.rpartition("/")[2].partition(".")[0] for line in bench.log().split()] == [
        "cpu",
        "memory",
        "pids",
    ]


@pytest.mark.parametrize("image", ["host", "mini"])
async def test_config_can_be_the_command_and_write_beside_itself(
    bench: Bench, mini: Path, image: str
) -> None:
    config = types.FileReference(id="c", name="start", target="/run/app/start", mode=0o555)
    script = f"#!{shutil.which('sh')}\ntouch /run/app/pid && echo written\n".encode()
    bench.start("/run/app/start", image=image, user="0", configs=[config], blobs={"c": script})
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "written\n"


async def test_user_starts_in_another_users_private_directory_of_an_image(bench: Bench, mini: Path) -> None:
    (mini / "private").mkdir(mode=0o700)
    bench.start(
        "sh", "-c", "pwd; ls . 2>/dev/null || echo closed", image="mini", user="7", workdir="/private"
    )
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "/private\nclosed\n"


async def test_user_cannot_start_below_a_private_directory_of_the_host(bench: Bench) -> None:
    with TemporaryDirectory(dir="/var/tmp") as private:
        (inside := Path(private, "open")).mkdir()
        bench.start("true", workdir=str(inside))
        assert "Permission denied" in (await bench.reached(types.TASK_STATE_REJECTED)).message


async def test_memory_limit_is_enforced(bench: Bench) -> None:
    eat = "import os; os.fork(); x = bytearray(200 << 20)"
    limits = types.Resources(nano_cpus=500_000_000, memory_bytes=64 << 20, pids=20)
    bench.start("python3", "-c", eat, limits=limits)
    message = (await bench.reached(types.TASK_STATE_FAILED)).message
    assert message == "killed: the task exceeded its memory limit"
    bench.start("sh", "-c", "kill -9 $$", limits=limits)  # a new run does not inherit the OOM kill
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "the command ended with 137"
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    assert list(filter(Path.exists, cgroups._groups(TASK, cgroups.ROOT))) == []


async def test_hostname_user_workdir_and_stop_signal_are_applied(bench: Bench) -> None:
    script = "hostname; id -u; id -G; pwd; trap 'echo bye; exit 0' INT; echo up; while :; do sleep 0.05; done"
    who: dict[str, Any] = {"hostname": "here", "user": "nobody:audio", "groups": ["users", "7"]}
    bench.start("sh", "-c", script, workdir="/usr", stop_signal="int", **who)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "here\n65534\n29 7 100\n/usr\nup\n")
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
    assert bench.log().endswith("bye\n")


async def test_capabilities_ulimits_and_sysctls_are_applied(bench: Bench) -> None:
    script = "grep CapBnd /proc/self/status; ulimit -n; ulimit -Hn; cat /proc/sys/net/core/somaxconn"
    bench.start(
        *("-c", script),
        entrypoint=["sh"],
        cap_add=["IPC_LOCK"],
        cap_drop=["ALL"],
        ulimits=[types.Ulimit(name="nofile", soft=100, hard=200)],
        sysctls=["net.core.somaxconn=77"],
    )
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().split() == ["CapBnd:", f"{1 << 14:016x}", "100", "200", "77"]


async def test_ulimit_above_the_workers_is_rejected(bench: Bench) -> None:
    bench.start("true", ulimits=[types.Ulimit(name="nofile", soft=100, hard=1 << 40)])
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message.startswith(f"cannot start: true: cannot set max open files {1 << 40}: the limit of")
    assert message.endswith("lower the ulimit, or raise the worker's limit")


async def test_execute_runs_a_command_in_the_task(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.start("sleep", "infinity", hostname="here", user="nobody", env=("A=b",), cap_drop=["ALL"])
    await bench.reached(types.TASK_STATE_RUNNING)
    look = "hostname; id -u; echo $A; echo /proc/1/fd/2*; grep CapBnd /proc/self/status"
    done = await bench.backend.execute(TASK, ["sh", "-c", f"{look}; echo bad >&2; exit 3"])
    assert done.out.split() == [b"here", b"65534", b"b", b"/proc/1/fd/2", b"CapBnd:", b"0" * 16]
    assert (done.err, done.exit_code, done.truncated) == (b"bad\n", 3, False)
    missing = await bench.backend.execute(TASK, ["nope"])
    assert (missing.err, missing.exit_code) == (b"nope: No such file or directory\n", 127)
    assert (await bench.backend.execute(TASK, ["head", "-c", "2M", "/dev/zero"])).truncated
    monkeypatch.setattr(exec_process, "EXECUTION_TIMEOUT_S", 0.5)
    with pytest.raises(DeadlineExceeded, match=r"did not end within 0\.5 s"):
        await bench.backend.execute(TASK, ["sleep", "7777.7"])
    await until(lambda: subprocess.run(["pgrep", "-f", "^sleep 7777.7"], check=False).returncode == 1)
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
    with pytest.raises(FailedPrecondition, match="is not running"):
        await bench.backend.execute(TASK, ["true"])


async def test_usage_is_read_for_a_real_task(bench: Bench) -> None:
    bench.start("python3", "-c", "x = bytearray(50 << 20); import signal; print(flush=True); signal.pause()")
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "\n")
    (usage,) = read_usage({TASK: await bench.backend.init_pid(TASK)})
    assert 50 << 20 <= usage.memory_bytes < 80 << 20
    assert usage.threads == 2  # its own, and the init's
    assert usage.cpu.ToMicroseconds() > 0


def health(command: str, **more: float) -> types.HealthCheck:
    times = {name: duration(value) for name, value in ({"timeout": NEVER_S} | more).items()}
    return types.HealthCheck(test=["CMD-SHELL", command], retries=2, **times)


class Flag:
    """A file whose existence decides the health check `check` in tasks with `mounts`."""

    check = "test -e /run/flags/flag"

    def __init__(self, folder: Path) -> None:
        self._path = folder / "flag"
        self.mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(folder), target="/run/flags")]

    def put(self) -> None:
        self._path.touch()

    def take(self) -> None:
        self._path.unlink()


@pytest.fixture
def flag(tmp_path_factory: pytest.TempPathFactory) -> Flag:
    folder = tmp_path_factory.mktemp("flags")
    folder.chmod(0o755)
    return Flag(folder)


async def test_task_runs_once_healthy_and_fails_when_unhealthy(bench: Bench, flag: Flag) -> None:
    check = health(f"echo it is ill; {flag.check}", interval=0.3, start_period=600, start_interval=0.1)
    bench.start("sleep", "infinity", health=check, mounts=flag.mounts)
    await bench.until(lambda: bool(bench.status().state))
    assert bench.status().state == types.TASK_STATE_PREPARING
    flag.put()
    await bench.reached(types.TASK_STATE_RUNNING)
    flag.take()
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "unhealthy: it is ill"


@pytest.mark.parametrize("adopted", [False, True])
async def test_unhealthy_task_is_known_during_its_grace_period(bench, flag, adopted):
    flag.put()
    program = "trap '' TERM; until [ -e /run/flags/end ]; do sleep 0.05; done"
    bench.start("sh", "-c", program, health=health(flag.check, interval=0.1), mounts=flag.mounts)
    try:
        await bench.reached(types.TASK_STATE_RUNNING)
        if adopted:
            await bench.executor.close()
            bench.executor = bench.make()
            await bench.executor.adopt()
        assert not bench.executor.unhealthy()
        flag.take()
        await bench.until(lambda: bench.executor.unhealthy() == {TASK})
        assert bench.status().state == types.TASK_STATE_RUNNING
    finally:
        await asyncio.to_thread(Path(flag.mounts[0].source, "end").touch)
    await bench.reached(types.TASK_STATE_FAILED)


async def test_health_check_runs_in_the_images_root(bench: Bench, mini: Path) -> None:
    check = health("", interval=0.1)
    check.test[:] = ["CMD", "sh", "-c", "test ! -e /etc/passwd"]
    bench.start("sh", "-c", "while :; do :; done", image="mini", health=check)
    await bench.reached(types.TASK_STATE_RUNNING)


async def test_hanging_health_check_fails(bench: Bench) -> None:
    bench.start("sleep", "infinity", health=health("sleep infinity", interval=0.1, timeout=0.1))
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "unhealthy: the check timed out"


async def test_health_check_output_is_not_buffered(bench: Bench) -> None:
    check = health("echo it is ill; head -c 300000000 /dev/zero | tr '\\0' ' '; exit 1", interval=0.1)
    check.retries = 1
    bench.start("sleep", "infinity", health=check, limits=types.Resources(memory_bytes=64 << 20))
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "unhealthy: it is ill"


async def test_health_check_with_endless_output_times_out(bench: Bench) -> None:
    bench.start("sleep", "infinity", health=health("yes", interval=0.1, timeout=0.1))
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "unhealthy: the check timed out"


async def test_adopted_task_is_preparing_until_healthy(bench: Bench, flag: Flag) -> None:
    check = health(flag.check, start_period=600, start_interval=0.1)
    bench.start("sleep", "infinity", health=check, mounts=flag.mounts)
    await until(lambda: taskdir.directory(bench.state_dir, TASK).status().state == "starting")
    await bench.executor.close()
    bench.executor = bench.make()
    await bench.executor.adopt()
    await bench.reached(types.TASK_STATE_PREPARING)
    flag.put()
    await bench.reached(types.TASK_STATE_RUNNING)
