"""The parts of a soak that no seed changes."""

from typing import Final

from tests.explore import plan as plans
from tests.explore.model.state import DATA_FOLDER, Setup

OPENING: Final = (
    "network create ingress --ingress --opt=encrypted=false",
    "network create n1",
    (
        "service create sa --network=name=n1 --replicas=2 --publish=published=8080,protocol=tcp,target=80,"
        "mode=ingress,client-address=default,from=any,host-ip=any"
    ),
    "service create sb --network=name=n1 --mode=global",
    "files give sb f1",
    plans.CHECK,
    "clock m1 -2700",
    "service roll sa",
    "service break sa rollback",
    "clock m1 0",
    "disk fill",
    "managers away",
    "kill w1 worker",
    "start w1 worker",
    plans.CHECK,
)
"""The start of the first cycle, which even the shortest run completes."""


def closing(setup: Setup) -> list[str]:
    """Return a plan that uses each worker's features, so that both cycles leave the same one-time state.

    For example, the first IPv6 network turns on forwarding, for which the kernel adds a route, and the
    first port with sources leaves empty chains. A manager also keeps the memory that it has needed to lead.
    """
    encryption = f"--opt=encrypted{'' if setup.esp else '=false'}"
    egress = "" if setup.emulated else "--egress-policy=enforce --allow-to=out.test:81"
    port = "published=8080,protocol=tcp,target=80,mode=ingress,client-address=keep,from=any,host-ip=any"
    limited = (
        f"--publish=published={number},protocol={protocol},target=80,mode={mode},client-address=default,"
        "from=10.133.0.0/28,host-ip=any"
        for number, protocol, mode in ((8081, "tcp", "ingress"), (8082, "udp", "host"))
    )
    volume = f"--mount=source=data-sb,target={DATA_FOLDER}"
    subnets = "--subnet=10.51.0.0/26 --subnet=fd00:51::/64"
    return [
        f"network create ingress --ingress {encryption} --subnet=10.59.0.0/26 --subnet=fd00:59::/64",
        f"network create n1 {encryption} {subnets} --attachable --opt=policy=enforce",
        f"service create sa --network=name=n1 --mode=global --update-parallelism=0 --publish={port} {egress}",
        f"service create sb --network=name=n1 --mode=global {volume} {' '.join(limited)}",
        *[f"raft transfer-leader m{setup.managers}"] * (setup.managers > 1),
        "files give sa f1",
        *(f"container connect b{host} {host} n1" for host in setup.workers),
        plans.CHECK,
    ]
