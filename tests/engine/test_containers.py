"""Tasks as containers of a real Docker engine, in a preconfigured network namespace."""

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path

import pytest
from tests.engine import registry
from tests.engine.engine import IMAGE, Engine, private_network, running
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually, until_notified

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.api.v1.usage_pb2 import TaskUsage
from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.orchestrator.docker.client import Engine as Client
from swarmnet.worker.orchestrator.docker.containers import EngineContainers
from swarmnet.worker.orchestrator.docker.files import SecretFiles
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.process import private
from swarmnet.worker.orchestrator.process.usage import read_usage
from swarmnet.worker.orchestrator.storage_probe import StorageProbe
from swarmnet.worker.orchestrator.supervisor import Supervisor
from swarmnet.worker.orchestrator.task_spec import TaskSpec, has_ended

TASK = "task0000000000000000000aa"
NAME = f"web.1.{TASK}"
ADDRESS = "10.9.9.9"


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with private_network() as popen, running(tmp_path_factory.mktemp("engine"), popen) as engine:
        yield engine


@pytest.fixture(scope="module")
def namespace() -> Iterator[Path]:
    """A task's network namespace with an address, as the data path would prepare it."""
    name = "containers-task"
    subprocess.run(["ip", "netns", "add", name], check=True)
    subprocess.run(["ip", "-n", name, "address", "add", f"{ADDRESS}/32", "dev", "lo"], check=True)
    try:
        yield Path("/run/netns", name)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


class Bench:
    """One worker's container runtime, with helpers that wait for task states."""

    def __init__(self, engine: Engine, owner: Path, namespace: Path) -> None:
        self.engine, self.owner, self.namespace = engine, owner, namespace
        self.changes = asyncio.Event()
        self.containers = self.make()

    def make(self) -> Supervisor:
        files = SecretFiles(self.owner / "files")
        self.backend = EngineContainers(
            Client(self.engine.url), self.owner, files, self.changes.set, self.owner
        )
        return Supervisor([self.backend], self.owner, self.changes.set, HostHealth())

    def start(
        self,
        *command: str,
        image: str = IMAGE,
        grace_s: float = 5,
        service_spec: types.ServiceSpec | None = None,
        blobs: Mapping[str, bytes] | None = None,
    ) -> None:
        self.containers.start(
            TaskSpec(
                task_id=TASK,
                name="web.1",
                hostname="web.1",
                service="web",
                image=image,
                command=command,
                variables=("X=y=z",),
                grace_s=grace_s,
                namespace=self.namespace,
                service_spec=service_spec or types.ServiceSpec(),
                blobs=blobs or {},
            )
        )

    async def until(self, condition: Callable[[], bool]) -> None:
        await until_notified(self.changes, condition)

    async def reached(self, state: types.TaskState.ValueType) -> TaskStatus:
        await self.until(lambda: self.status().state == state or has_ended(self.status()))
        assert self.status().state == state, self.status()
        return self.status()

    def status(self) -> TaskStatus:
        return self.containers.statuses()[TASK]

    def names(self) -> set[str]:
        return set(self.engine.docker("ps", "-a", "--format", "{{.Names}}").split())


@pytest.fixture
async def bench(engine: Engine, tmp_path: Path, namespace: Path) -> AsyncIterator[Bench]:
    bench = Bench(engine, tmp_path, namespace)
    await bench.containers.adopt()
    yield bench
    await bench.containers.forget_all()
    assert bench.names() == set()
    await bench.containers.close()


async def test_task_starts_in_prepared_network_namespace(bench: Bench) -> None:
    bench.start(
        "sh",
        "-c",
        "ip -o -4 address; cat /etc/resolv.conf; hostname; echo $X $SWARMNET_SERVICE; ip link set lo up",
    )
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 2  # no NET_ADMIN
    output = bench.engine.docker("logs", NAME)
    assert ADDRESS in output
    assert [line for line in output.splitlines() if line.startswith("nameserver")] == [
        "nameserver 127.0.0.11"
    ]
    assert output.splitlines()[-2:] == ["web.1", "y=z web"]


async def test_task_that_outlives_the_oom_kill_of_a_child_completes(bench: Bench) -> None:
    limited = types.ServiceSpec(limits=types.Resources(memory_bytes=32 << 20, swap_bytes=0))
    eat = "busybox dd if=/dev/zero of=/dev/null bs=200M count=1"
    bench.start("sh", "-c", f"trap 'exit 0' USR1; {eat}; sleep 600 & wait", service_spec=limited)
    await bench.reached(types.TASK_STATE_RUNNING)
    has_oom_event = ("events", "--since=0", "--until=0s", f"--filter=container={NAME}", "--filter=event=oom")
    await asyncio.to_thread(eventually, lambda: bench.engine.docker(*has_oom_event), "the child is killed")
    bench.engine.docker("kill", "--signal=USR1", NAME)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.engine.docker("inspect", "--format={{.State.OOMKilled}}", NAME) == "true"


async def test_resource_usage_of_task_is_reported(bench: Bench) -> None:
    bench.start("sh", "-c", "sleep 600 & wait", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)
    usage = TaskUsage()
    async with asyncio.timeout(TIMEOUT_S):
        while usage.threads < 2:  # the shell and its child
            (usage,) = read_usage({TASK: await bench.backend.init_pid(TASK)})
    assert usage.memory_bytes > 0


async def test_a_task_outlives_its_worker_and_its_engine(bench: Bench) -> None:
    bench.start("sleep", "600", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)
    pid = bench.engine.docker("inspect", "-f", "{{.State.Pid}}", NAME)
    await bench.containers.close()
    bench.containers = bench.make()
    await bench.containers.adopt()
    await bench.reached(types.TASK_STATE_RUNNING)
    await asyncio.to_thread(bench.engine.stop)
    await asyncio.to_thread(bench.engine.start)
    assert bench.engine.docker("inspect", "-f", "{{.State.Pid}}", NAME) == pid
    assert bench.status().state == types.TASK_STATE_RUNNING
    bench.engine.docker("kill", NAME)
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 137


async def test_task_is_rejected_with_engine_error(bench: Bench) -> None:
    bench.start("no-such-program")
    assert "no-such-program" in (await bench.reached(types.TASK_STATE_REJECTED)).message


async def test_a_named_volume_outlives_its_task(bench: Bench) -> None:
    mount = types.Mount(source="data", target="/data", volume_labels={"team": "shop"})
    bench.start("touch", "/data/x", service_spec=types.ServiceSpec(mounts=[mount]))
    await bench.reached(types.TASK_STATE_COMPLETE)
    with pytest.raises(FailedPrecondition, match="volume is in use"):
        await bench.backend.volumes.remove_volume("data", with_foreign=False)
    bench.containers.forget(TASK)
    await bench.until(lambda: TASK not in bench.containers.statuses())
    (volume,) = await bench.backend.volumes.volumes(with_foreign=False)
    assert (volume.name, volume.driver, dict(volume.labels)) == ("data", "local", {"team": "shop"})
    assert "x" in await asyncio.to_thread(os.listdir, volume.mountpoint)
    assert await bench.backend.volumes.remove_volume("data", with_foreign=False)
    assert await bench.backend.volumes.volumes(with_foreign=False) == []


async def test_volumes_of_other_programs_are_reported_if_they_are_named_and_on_disk(bench: Bench) -> None:
    before = await bench.backend.volumes.copies()
    kinds = ["by-hand"], [], ["--opt=type=tmpfs", "--opt=device=tmpfs", "in-memory"]
    made = [bench.engine.docker("volume", "create", *each).strip() for each in kinds]
    after = await bench.backend.volumes.copies()
    assert not await bench.backend.volumes.remove_volume("by-hand", with_foreign=False)
    assert await bench.backend.volumes.remove_volume("by-hand", with_foreign=True)
    bench.engine.docker("volume", "rm", *made[1:])
    assert [(each.name, each.foreign) for each in after if each not in before] == [("by-hand", True)]


async def test_stateful_task_waits_for_a_container_that_writes_to_its_volume(bench: Bench) -> None:
    volumes, changed = bench.backend.volumes, asyncio.Event()

    async def writer_is(name: str) -> None:
        while (await volumes.writers()).get("rows", [""]) != [name]:
            await changed.wait()
            changed.clear()

    watching = asyncio.create_task(volumes.watch(changed.set))
    await changed.wait()
    for name, mode in ("reader", "ro"), ("old", "rw"):
        options = (
            "-d",
            f"--name={name}",
            "--network=none",
            "--stop-signal=KILL",
            f"--volume=rows:/data:{mode}",
        )
        bench.engine.docker("run", *options, IMAGE, "sleep", "999")
    await writer_is("old")
    assert [each.container for each in await volumes.copies() if each.name == "rows"] == ["old"]
    mounts = [{"source": "rows", "target": "/data"}]
    bench.start("sleep", "999", service_spec=types.ServiceSpec(stateful=True, mounts=mounts), grace_s=0)
    await until_notified(bench.changes, lambda: "container old" in bench.containers.statuses()[TASK].message)
    stopping = asyncio.create_task(asyncio.to_thread(bench.engine.docker, "stop", "old"))
    await writer_is("")
    await stopping
    await until_notified(
        bench.changes, lambda: bench.containers.statuses()[TASK].state == types.TASK_STATE_RUNNING
    )
    watching.cancel()
    await bench.containers.forget_all()
    bench.engine.docker("rm", "--force", "reader", "old")
    bench.engine.docker("volume", "rm", "rows")


async def test_engines_definition_of_a_volume_decides_whether_it_is_shared(bench: Bench) -> None:
    kinds = {
        "db": [],
        "db-on-server": ["--opt=type=nfs", "--opt=device=:/export"],
        "db-in-memory": ["--opt=type=tmpfs", "--opt=device=tmpfs"],
    }
    for name, options in kinds.items():
        bench.engine.docker("volume", "create", *options, name)
    probe = StorageProbe(lambda name, _: bench.backend.volumes.backing(name), lambda _: True)
    found = [(await probe.examine("", types.Mount(source=name))).storage for name in kinds]
    bench.engine.docker("volume", "rm", *kinds)
    assert found == [types.STORAGE_OWN, types.STORAGE_SHARED, types.STORAGE_TRANSIENT]
    assert await bench.backend.volumes.backing("db") is None


async def test_private_image_needs_registry_auth(bench: Bench) -> None:
    with registry.running(bench.engine.popen):
        bench.start("true", image=registry.IMAGE)
        assert "no basic auth credentials" in (await bench.reached(types.TASK_STATE_REJECTED)).message
        bench.containers.forget(TASK)
        await bench.until(lambda: TASK not in bench.containers.statuses())
        service_spec = types.ServiceSpec(name="web", registry_auth="auth")
        expired = types.RegistryAuth(username=registry.USER, password="expired").SerializeToString()
        bench.start("true", image=registry.IMAGE, service_spec=service_spec, blobs={"auth": expired})
        rejected = await bench.reached(types.TASK_STATE_REJECTED)
        assert rejected.message.endswith("`swarmnet service update --with-registry-auth web`")
        bench.containers.forget(TASK)
        await bench.until(lambda: TASK not in bench.containers.statuses())
        auth = types.RegistryAuth(username=registry.USER, password=registry.PASSWORD)
        bench.start(
            "true", image=registry.IMAGE, service_spec=service_spec, blobs={"auth": auth.SerializeToString()}
        )
        await bench.reached(types.TASK_STATE_COMPLETE)


async def test_task_is_rejected_if_image_cannot_be_pulled(bench: Bench) -> None:
    bench.start(image="127.0.0.1:1/no/image:2")
    assert "127.0.0.1:1" in (await bench.reached(types.TASK_STATE_REJECTED)).message


async def test_task_waits_for_stopped_engine(
    bench: Bench, engine: Engine, tmp_path: Path, namespace: Path
) -> None:
    await asyncio.to_thread(engine.stop)
    late = Bench(engine, tmp_path, namespace)
    await late.containers.adopt()
    late.start("sleep", "600")
    await late.until(lambda: late.status().message == "waiting for the container engine")
    await asyncio.to_thread(engine.start)
    await late.reached(types.TASK_STATE_RUNNING)
    engine.docker("kill", NAME)
    await late.reached(types.TASK_STATE_FAILED)
    await late.containers.forget_all()
    await late.containers.close()


async def test_container_gets_user_mounts_secrets_and_labels_of_service(bench: Bench, tmp_path: Path) -> None:
    (tmp_path / "given").write_text("from the node")
    service_spec = types.ServiceSpec(
        user="1000:1000",
        groups=["7"],
        workdir="/tmp",
        limits=types.Resources(memory_bytes=64 << 20, pids=20),
        mounts=[types.Mount(type=types.MOUNT_TYPE_BIND, source=str(tmp_path / "given"), target="/given")],
        secrets=[types.FileReference(id="s1", name="key", target="/run/secrets/key", mode=0o444)],
        configs=[types.FileReference(id="c1", name="site", target="/etc/site")],
        container_labels=["team=shop"],
    )
    show = "id -u; id -G; pwd; cat /given /run/secrets/key /etc/site /etc/resolv.conf"
    script = f"{show}; echo bad >&2; touch /etc/site"
    bench.start("sh", "-c", script, service_spec=service_spec, blobs={"s1": b"hidden\n", "c1": b"open\n"})
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 1
    assert bench.engine.docker("inspect", "-f", "{{.Config.Labels.team}}", NAME).strip() == "shop"
    question = dispatcher.LogQuestion(tasks=[dispatcher.LogPosition(task_id=TASK, tail=-1)])
    answer = await bench.backend.read_logs(question)
    output = [each.data.decode() for each in answer.lines if not each.error]
    assert output[:3] == ["1000", "1000 7", "/tmp"]
    assert {"from the nodehidden", "open", "nameserver 127.0.0.11"} <= set(output)
    assert next(each.data for each in answer.lines if each.error) == b"bad"
    again = await bench.backend.read_logs(dispatcher.LogQuestion(tasks=answer.next))
    assert not again.lines
    last = dispatcher.LogPosition(task_id=TASK, tail=1)
    assert len((await bench.backend.read_logs(dispatcher.LogQuestion(tasks=[last]))).lines) == 1


async def test_container_gets_capabilities_ulimits_sysctls_and_dns_of_service(bench: Bench) -> None:
    service_spec = types.ServiceSpec(
        entrypoint=["sh", "-c"],
        cap_add=["CHOWN"],
        cap_drop=["ALL"],
        read_only=True,
        init=True,
        ulimits=[types.Ulimit(name="nofile", soft=100, hard=200)],
        sysctls=["net.core.somaxconn=77"],
        dns=types.DnsConfig(search=["example.com"], options=["ndots:3"]),
    )
    script = "grep CapBnd /proc/self/status; ulimit -n; cat /proc/sys/net/core/somaxconn /etc/resolv.conf"
    bench.start(f"{script}; touch /x", service_spec=service_spec)
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 1
    question = dispatcher.LogQuestion(tasks=[dispatcher.LogPosition(task_id=TASK, tail=-1)])
    output = [each.data.decode() for each in (await bench.backend.read_logs(question)).lines]
    assert {f"CapBnd:\t{1:016x}", "100", "77", "search example.com", "options ndots:3"} <= set(output), output
    assert any("Read-only file system" in each for each in output)


async def test_task_cannot_gain_privileges_or_see_swarmnet_files_in_bind_mount(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "all/swarmnet/manager").mkdir(parents=True)
    (tmp_path / "all/other").mkdir()
    monkeypatch.setattr(private, "_DEFAULT_DIRECTORIES", (tmp_path / "all/swarmnet",))
    mount = types.Mount(
        type=types.MOUNT_TYPE_BIND, source=str(tmp_path / "all"), target="/all", read_only=True
    )
    script = "grep NoNewPrivs /proc/self/status; ls -R /all"
    bench.start("sh", "-c", script, service_spec=types.ServiceSpec(mounts=[mount]))
    await bench.reached(types.TASK_STATE_COMPLETE)
    output = bench.engine.docker("logs", NAME).split()
    assert output == ["NoNewPrivs:", "1", "/all:", "other", "swarmnet", "/all/other:", "/all/swarmnet:"]


async def test_exec_returns_output_and_exit_code(bench: Bench) -> None:
    bench.start("sleep", "60", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)
    done = await bench.backend.execute(TASK, ["sh", "-c", "hostname; echo bad >&2; exit 3"])
    assert (done.out, done.err, done.exit_code) == (b"web.1\n", b"bad\n", 3)


async def test_first_health_check_waits_one_interval(bench: Bench) -> None:
    check = types.HealthCheck(test=["CMD-SHELL", "test -e /up || touch /early"])
    check.interval.FromSeconds(5)
    script = "sleep 1; touch /up; sleep 600"
    bench.start("sh", "-c", script, grace_s=0, service_spec=types.ServiceSpec(health=check))
    await bench.reached(types.TASK_STATE_RUNNING)
    assert (await bench.backend.execute(TASK, ["sh", "-c", "test -e /early"])).exit_code == 1
