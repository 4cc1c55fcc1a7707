"""A change is in force when its command or `node wait` ends, or the command names the node that lacks it."""

import json

from tests.support.waiting import eventually

from swarmnet.lab import running

BLOCK_GOSSIP = """table inet no_gossip {
    chain in { type filter hook input priority -500; th dport 7946 drop; th sport 7946 drop; }
}"""


def test_changes_wait_for_the_nodes_or_name_them(tmp_path):
    with running(managers=1, workers=2, logs=tmp_path) as lab:

        def run(command, status=0):
            ran = lab.run("m1", ["swarmnet", *command.split()])
            assert ran.returncode == status, f"{command}: {ran.stdout}{ran.stderr}"
            return ran.stdout + ran.stderr

        def create(name, host, command):
            run(
                f"service create -q --name {name} --network back --constraint node.hostname=={host} {command}"
            )

        def nft(rules):
            assert lab.run("w2", ["nft", rules]).returncode == 0

        def reason_of(host):
            named = run("node wait --service cache --timeout 1s --format json", 2).splitlines()
            return {each["Hostname"]: each["Reason"] for each in map(json.loads, named)}[host]

        run("swarm update --dispatcher-heartbeat 60s")  # the node must not count as down
        run("network create --opt policy=enforce back")
        listen = "host busybox nc -ll -p 80 -e cat"
        create("db", "w1", listen)
        create("web", "w2", "host sleep infinity")
        assert "converged" in run("service update --allow-from-add web:80 db")
        run("node wait --timeout 2m")
        run("exec web.1 busybox nc -w 10 db 80 -e true")

        nft(BLOCK_GOSSIP)
        create("cache", "w1", f"--allow-from web:80 {listen}")
        eventually(lambda: "of network back from node w1" in reason_of("w2"), "w2 has answered in time")
        nft("delete table inet no_gossip")
        run("node wait --timeout 2m")
        run("exec web.1 busybox nc -w 10 tasks.cache 80 -e true")
        run("exec web.1 busybox nc -w 10 cache 80 -e true")

        lab.disconnect("w1")
        output = run("service update --allow-from-rm web:80 db")
        assert "node w1 may still apply an earlier policy" in output
        assert "converged" not in output
