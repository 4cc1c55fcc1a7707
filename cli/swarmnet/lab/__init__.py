"""Labs as test fixtures: a swarm of real daemons on one machine, with faults on demand. See docs/labs.md.

with running(managers=3, workers=2) as lab, lab.client() as swarm:
    lab.kill("m1")
    nodes = swarm.ListNodes(ListNodesRequest())
"""

from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.fixture import running
from swarmnet.cli.lab.instance import Host

__all__ = ["Host", "Lab", "running"]
