"""Requests to a service that has one replica on each VM."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.vm.swarm import NETWORK, Probe, Swarm

PROGRAM = "python3 /srv/probe/requests_task.py"
FLAG = "/srv/probe/requesting"


@contextmanager
def no_failed_request(swarm: Swarm, *clients: Probe) -> Iterator[None]:
    """Assert that each of the clients' requests during the block succeeds."""
    # Without a health check, a moved replica would get requests before it listens (on port 0x1B58).
    swarm.vm1.run(
        f"swarmnet service create --quiet --name hello --replicas 2 --network {NETWORK} "
        "--health-cmd 'grep -q :1B58 /proc/net/tcp' --health-interval 10s --health-start-period 5m "
        f"--mount type=bind,source=/srv/probe,target=/srv/probe,readonly host {PROGRAM}"
    )
    try:
        swarm.on_both(lambda vm: vm.run(f"pgrep -xf '{PROGRAM}'"))
        with ExitStack() as stack:
            for client in clients:
                stack.enter_context(_requesting(client))
            yield
    finally:
        swarm.vm1.run("swarmnet service rm hello")
        swarm.on_both(lambda vm: vm.until(f"! pgrep -xf '{PROGRAM}'"))


@contextmanager
def _requesting(client: Probe) -> Iterator[None]:
    vm, count = client.vm, "wc -l </run/requests"
    vm.until(f"[ $({client.inside('getent ahostsv4 tasks.hello')} | grep -c STREAM) = 2 ]")
    start = "systemd-run --quiet --collect --unit requests -p StandardOutput=append:/run/requests"
    vm.run(f": >/run/requests; touch {FLAG}; {start} {client.inside(PROGRAM)} hello {FLAG}")
    try:
        vm.until(f"[ $({count}) -gt 20 ]")
        yield
        vm.until(f"[ $({count}) -gt {int(vm.run(count)) + 20} ]")
    finally:
        vm.run(f"rm {FLAG}")
        vm.until("! systemctl is-active requests")
    failed = vm.run("sed '/ hello$/d' /run/requests").splitlines()
    longest_s = vm.run("cut -d' ' -f2 /run/requests | sort -n | tail -1")
    print(f"{vm.name}: {len(failed)} of {vm.run(count)} requests failed; longest lookup {longest_s} s")
    assert not failed
