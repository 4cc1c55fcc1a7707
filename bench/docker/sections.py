"""One section of bench/docker for one contender, inside a lab. Prints a JSON line for each figure.

python -m bench.docker.sections SECTION full|smoke current|docker|previous PROGRAMS
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from bench.docker import costs as docker_costs
from bench.docker import dense as docker_dense
from bench.docker import pace as docker_pace
from bench.docker import requests as docker_requests
from bench.docker.swarms import DockerSwarm, Swarm, SwarmnetSwarm

from swarmnet.lab import Lab


class Section(NamedTuple):
    measure: Callable[[Swarm], docker_costs.Figures]
    hosts: tuple[str, ...] = ("m1", "w1")


SECTIONS: Final = {
    "tasks": Section(docker_costs.measure_tasks),
    "health": Section(docker_costs.measure_health_checks),
    "logs": Section(docker_costs.measure_logs),
    "image": Section(docker_costs.measure_image),
    "dense": Section(docker_dense.measure_dense_host),
    "requests": Section(docker_requests.measure_requests, ("m1", "w1", "w2", "w3")),
    "pace": Section(docker_pace.measure_pace, ("m1", "w1", "w2", "w3")),
}


def main() -> None:
    section, size, role, programs = sys.argv[1:]
    kind = DockerSwarm if role == "docker" else SwarmnetSwarm
    swarm = kind(Lab.load(), Path(programs), smoke=size == "smoke")
    swarm.form()
    for figure in SECTIONS[section].measure(swarm):
        print(json.dumps(figure), flush=True)


if __name__ == "__main__":
    main()
