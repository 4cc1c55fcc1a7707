"""A swarm works around a manager's stalled, read-only or full disk, and `status` names the fault."""

import shlex

from tests.support.waiting import eventually

from swarmnet.lab import running


def ask(lab, host, command, *, check=True):
    done = lab.run(host, ["swarmnet", *shlex.split(command)])
    assert not (check and done.returncode), done.stderr
    return done.stdout + done.stderr


def wait_for(lab, host, command, text):
    eventually(
        lambda: text in " ".join(ask(lab, host, command, check=False).split()),
        f"{text} in {command} on {host}",
    )


def test_workers_follow_the_leader_past_faulty_managers():
    names = ["m1", "m2", "m3"]
    with running(managers=3, workers=2, disks=names) as lab:
        ask(lab, "m1", "service create -q --name web --replicas 2 host sleep 999")
        faults = [
            (lab.freeze_disk, "stalled", 0),
            (lab.freeze_disk, "stalled", 1),
            (lab.protect_disk, "read-only", 0),
        ]
        for replicas, (inject, cause, rank) in enumerate(faults, 3):
            status = ask(lab, "m1", "status --wait")
            ranked = sorted(names, key=lambda each: f"{each} is the leader" not in status)
            sick, healthy = ranked[rank], ranked[2]
            inject(sick)
            for host in (sick, healthy):
                wait_for(lab, host, "status", f"{sick} (its disk is {cause})")
            ask(lab, healthy, f"service scale web={replicas}")
            assert "2 of 2 workers ready" in ask(lab, healthy, "status", check=False)
            assert len(ask(lab, healthy, "service ps -q web").split()) == replicas
            lab.heal_disk(sick)


def test_workers_of_a_stalled_sole_manager_restart_tasks_in_place():
    with running(managers=1, workers=1, disks=["m1"]) as lab:
        ask(lab, "m1", "swarm update --dispatcher-heartbeat 2s")
        ask(
            lab,
            "m1",
            "service create -q --name web host sh -c 'echo up; sleep 999 & echo $! > /tmp/pid; wait'",
        )
        task = ask(lab, "m1", "service ps -q web").strip()
        lab.freeze_disk("m1")
        ask(lab, "m1", "node update --label-add a=b w1", check=False)
        wait_for(lab, "m1", "status", "m1 (its disk is stalled)")
        wait_for(lab, "w1", "info", "is stalled")
        ask(lab, "w1", f"exec {task} sh -c 'kill $(cat /tmp/pid)'", check=False)
        eventually(lambda: ask(lab, "w1", f"logs {task}").split().count("up") == 2)
        lab.heal_disk("m1")
        ask(lab, "m1", "status --wait")
        assert ask(lab, "m1", "service ps -q web").strip() == task


FILL_JOURNAL = """
for size in 490000 100000 20000 4000 800 10; do
    while n=$((n + 1)); head -c $size /dev/urandom | swarmnet config create c$n -; do :; done
done
"""


def test_full_sole_manager_carries_out_the_commands_that_free_it():
    with running(managers=1, workers=2, disks=["m1"]) as lab:
        ask(lab, "m1", "network create --opt encrypted=false net")
        ask(lab, "m1", "service create -q --name hog --replicas 4 --network net host sleep 999")
        ask(lab, "m1", "service create -d --name crash --restart-delay 1s host false")
        lab.fill_disk("m1")
        assert "still work" in lab.run("m1", ["sh", "-c", FILL_JOURNAL]).stderr
        wait_for(lab, "m1", "status", "full: m1")
        lab.kill("m1")
        lab.fill_disk("m1")
        lab.start("m1")
        ask(lab, "m1", "service scale hog=3")
        ask(lab, "m1", "node update --availability drain w1")
        wait_for(lab, "w1", "info", "Running tasks: 0")
        wait_for(lab, "m1", "service ls", "3/3")
        for command in ("exec hog.1 true", "image prune -f", "config rm c1 c2 c3 c4 c5 c6", "service rm hog"):
            ask(lab, "m1", command)
        wait_for(lab, "w2", "info", "Running tasks: 0")
        ask(lab, "m1", "network rm net")
        lab.heal_disk("m1")
        ask(lab, "m1", "service create -q --name web host sleep 999")
