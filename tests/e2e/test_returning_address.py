"""A fixed address whose node loses the managers and returns, as clients on both nodes see it."""

from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.lab import running

WAIT_S = 120
CREATE = (
    "service create --name db --network name=net,ip=10.9.0.53 --env ID={{.Task.ID}} --stop-grace-period 1h "
    "--stop-signal SIGCONT"  # an old task never exits
)
SERVER = "host busybox nc -ll -p 80 -e printenv ID"


def test_old_task_of_a_returning_node_does_not_take_the_address_back():
    with running(managers=1, workers=2) as lab:
        swarm = Swarm(lab)
        swarm.ask("network create --opt encrypted=false --subnet 10.9.0.0/24 --subnet fd00:9::/64 net")
        swarm.ask("service create -q --name client --network net --mode global host sleep 1d")
        swarm.ask(f"{CREATE} -q {SERVER}")
        clients, (first,) = swarm.running_tasks("client"), swarm.running_tasks("db")

        def answers():
            return {
                swarm.as_task(
                    client, ["busybox", "nc", "-w2", to, "80", "-e", "sh", "-c", "cat >&2"]
                ).stderr.strip()
                for client in clients
                for to in ("10.9.0.53", "fd00:9::a09:35", "db", "tasks.db")
            }

        def takes_over(old_id):
            def others():
                return [each for each in swarm.running_tasks("db") if each["ID"] != old_id]

            eventually(others, "a new task runs", WAIT_S)
            (task,) = others()
            eventually(lambda: answers() == {task["ID"]}, "all clients reach only the new task", WAIT_S)
            return task

        def states():
            return {row["Status"] for row in swarm.rows("node ls")}

        takes_over("")
        lab.partition([first["Node"]], ["managers"])
        second = takes_over(first["ID"])
        lab.heal()
        eventually(lambda: states() == {"Ready"}, "the node is back", WAIT_S)
        swarm.ask("node wait")
        assert answers() == {second["ID"]}

        # One assignment replaces the address's holder on the returning node itself.
        lab.partition([second["Node"]], ["managers"])
        swarm.ask("service rm db")
        swarm.ask(f"{CREATE} -d --constraint node.hostname=={second['Node']} {SERVER}")
        eventually(lambda: "Down" in states(), "the node is down", WAIT_S)
        lab.heal()
        takes_over(second["ID"])
