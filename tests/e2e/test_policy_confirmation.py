"""A change of rules is in force when its command ends, or the command names the node that lacks it."""

from swarmnet.lab import running


def test_rule_change_waits_for_the_node_or_names_it(tmp_path):
    with running(managers=1, workers=1, logs=tmp_path) as lab:

        def run(command):
            ran = lab.run("m1", ["swarmnet", *command.split()])
            assert ran.returncode == 0, f"{command}: {ran.stdout}{ran.stderr}"
            return ran.stdout + ran.stderr

        run("swarm update --dispatcher-heartbeat 60s")  # the node must not count as down
        run("network create --opt policy=enforce back")
        run("service create -q --name db --network back host busybox nc -ll -p 80 -e cat")
        run("service create -q --name web --network back host sleep infinity")
        assert "converged" in run("service update --allow-from-add web:80 db")
        run("exec web.1 busybox nc -w 10 db 80 -e true")

        lab.disconnect("w1")
        output = run("service update --allow-from-rm web:80 db")
        assert "node w1 may still apply an earlier policy" in output
        assert "converged" not in output
