"""Service options set through the CLI take effect in the tasks."""

from tests.e2e.labs import Swarm


def shell(*lines: str) -> str:
    """Return a command that runs `lines` and then sleeps. It uses ${IFS}, as commands are split at spaces."""
    return "sh -c " + ";".join((*lines, "exec sleep infinity")).replace(" ", "${IFS}")


def test_templates_are_filled_in_for_each_task(swarm: Swarm) -> None:
    """Use the placeholders of docs/services.md in a program that prints their values."""
    secret = "printf horse | swarmnet secret create password -"
    config = "swarmnet config create --template-driver golang url -"
    template = """printf '{{secret "password"}}@{{env "DB"}}'"""
    result = swarm.lab.run(swarm.manager, ["sh", "-c", f"{secret}; {template} | {config}"])
    assert result.returncode == 0, result.stderr
    command = shell("cat /run/url", "echo -$(cat /proc/sys/kernel/hostname)-$(ls -d /run/own*)")
    swarm.ask(
        "service create -q --name filled --replicas 2 --env DB=db-{{.Task.Slot}} --hostname h{{.Task.Slot}} "
        "--secret password --config source=url,target=/run/url "
        f"--mount type=tmpfs,target=/run/own-{{{{.Service.Name}}}} host {command}"
    )
    output = sorted(swarm.ask("service logs --raw filled").split())
    assert output == [f"horse@db-{slot}-h{slot}-/run/own-filled" for slot in (1, 2)]
    swarm.ask("service rm filled")


def test_job_completes_when_all_tasks_have_completed(swarm: Swarm) -> None:
    """The second task fails once and is retried."""
    tries = shell(
        "echo $SLOT", "test $SLOT != 2 || test -e /run/data/tried && exit", "touch /run/data/tried", "exit 1"
    )
    swarm.ask(
        "service create -q --name job --mode replicated-job --replicas 3 --max-concurrent 1 "
        "--env SLOT={{.Task.Slot}} --restart-delay 0s --constraint node.hostname==w1 "
        "--mount type=volume,source=tries,target=/run/data,volume-label=of={{.Service.Name}} "
        f"host {tries}"
    )
    (volume,) = swarm.rows("volume ls --filter label=of=job")
    assert (volume["Name"], volume["Node"]) == ("tries", "w1")
    (row,) = swarm.rows("service ls --filter name=job")
    assert (row["Mode"], row["Replicas"]) == ("replicated-job", "0/1 (3/3 completed)")
    assert sorted(swarm.ask("service logs --raw job").split()) == ["1", "2", "2", "3"]
    states = {
        (task["DesiredState"], task["CurrentState"].split()[0]) for task in swarm.rows("service ps job")
    }
    assert states == {("Complete", "Complete"), ("Shutdown", "Failed")}
    swarm.ask("service update -q --force job")
    assert sorted(swarm.ask("service logs --raw job").split()) == ["1", "2", "3"]
    swarm.ask("service rm job")


def test_resource_limits_apply_in_lab(swarm: Swarm) -> None:
    """Each lab host has its own subtree of the machine's cgroups."""
    swarm.ask(
        "service create -q --name limited --constraint node.hostname==w1 "
        "--limit-memory 64m --limit-cpu 0.5 --limit-pids 50 host sleep infinity"
    )
    groups = "find /sys/fs/cgroup -path '*/swarmnet/*' -name 'memory.limit_in_bytes' -o -name memory.max"
    limits = swarm.lab.run("w1", ["sh", "-c", f"{groups} | xargs cat"])
    assert str(64 << 20) in limits.stdout.split(), limits.stderr
    swarm.ask("service rm limited")
