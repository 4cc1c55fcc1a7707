"""The caches between an assignment and the kernel: they change no result, and spare unchanged sandboxes."""

from collections import defaultdict
from copy import deepcopy
from dataclasses import replace
from random import Random

from tests.unit.worker.test_worker_agent import PEER, assigned, keys, task

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import Desired, ForeignNamespace, sandbox_name
from swarmnet.core.network.datapath.egress import EgressPool
from swarmnet.core.network.datapath.layout import LayoutCache
from swarmnet.core.network.dns.names import Zone
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.common.assignment import AssignmentCache, split_assignment
from swarmnet.worker.network.desired_state import DesiredNetworks, DesiredSandboxes
from swarmnet.worker.network.dns.naming import Views
from swarmnet.worker.network.groups import NetworkGroups

NETWORKS = {"ingress": 1, "front": 2, "back": 3}
TASKS = [("ingress",), ("ingress", "front"), ("front",), ("front", "back"), ("back",), ()]
ZONES = {(id_, is_new): Zone(id_, ()) for id_ in NETWORKS for is_new in (False, True)}


def message(on):
    """Return an assignment whose details depend on the switches in `on`."""
    made = assigned()
    for id_, n in NETWORKS.items():
        if on[id_, "lost"]:
            continue
        network = types.Network(meta={"id": id_}, index=n, vni=n, port=20000 + n, ingress=n == 1)
        network.internal, network.encrypted = on[id_, "internal"], on[id_, "encrypted"]
        network.mtu = 1300 * on[id_, "mtu"]
        network.subnets.extend(types.Subnet(cidr=f"10.{e}.{n}.0/24") for e in range(1 + on[id_, "wide"]))
        peer = {"node_id": PEER, "node_index": 8, "data_path_address": f"192.0.2.{8 + on['peer']}"}
        port = {"protocol": types.PORT_PROTOCOL_TCP, "published": 80 + on["port"], "target": 8 + on["target"]}
        service = {"id": "web", "addresses": [f"10.0.{n}.{2 + on[id_, 'vip']}"], "ports": [port]}
        made.networks.add(network=network, peers=[peer], services=[service])
        made.keys.append(keys(id_, types.EPOCH_ROLE_CURRENT, *[types.EPOCH_ROLE_NEXT] * on[id_, "rotates"]))
    for n, joined in enumerate(TASKS):
        if on[n, "gone"]:
            continue
        spec = {"mesh": n == 0, "dns": {"hosts": ["host:host-gateway"]}}
        each = task(meta={"id": f"task{n}"}, service_id="web", spec=spec)
        for id_ in joined:
            ip, signature = f"10.0.{NETWORKS[id_]}.{10 + n + 10 * on[n, 'moved']}", b"s" * on[n, "signed"]
            each.task.attachments.add(network_id=id_, address=f"{ip}/24", mac=mac_of(ip), signature=signature)
        made.tasks.append(each)
    return made


class Caches:
    def __init__(self):
        self.split, self.desired = AssignmentCache(), DesiredSandboxes()
        self.networks, self.views, self.layouts = DesiredNetworks(), Views(), LayoutCache()

    def results(self, on):
        node, tasks = split_assignment(message(on), self.split)
        sandboxes = [
            replace(e.sandbox, starting=on[id_], foreign=ForeignNamespace("/") if on[id_, "lent"] else None)
            for id_, e in tasks.tasks.items()
        ]
        groups = defaultdict(lambda: NetworkGroups("", ()))
        for id_, each in node.networks.items():
            groups[id_].update(each.groups, (), (), ())
        networks = self.networks.of(node, node.keys, defaultdict(tuple), groups)
        wanted = self.desired.of(node, sandboxes, groups["ingress"].ports)
        desired = Desired("self", 1, f"192.0.2.{1 + on['address']}", networks, wanted)
        pool = EgressPool((f"172.{18 + on['pool']}.0.0/16",))
        zones = {id_: ZONES[id_, on[id_, "zone"]] for id_ in node.networks}
        gateways = dict.fromkeys(tasks.tasks, f"172.{18 + on['pool']}.0.1")
        views = self.views.of(sandboxes, node.networks, zones, gateways)
        return node, tasks, wanted, views, self.layouts.of(desired, 1500 - 40 * on["underlay"], pool)


def test_cached_results_equal_uncached_ones():
    rng, caches, on = Random(1), Caches(), defaultdict(bool)
    for _ in range(300):
        assert caches.results(on) == Caches().results(on), on
        on[rng.choice(list(on))] ^= True
        if rng.random() < 0.03:
            on.clear()


def test_a_changed_task_and_its_network_leave_other_sandboxes_untouched():
    caches, on, name = Caches(), defaultdict(bool), sandbox_name("task2")

    def objects():
        _, tasks, wanted, views, layout = caches.results(on)
        own = tasks.tasks["task2"], wanted[2], views["task2"]
        return *own, layout.sandboxes[name], layout.balancers[name], layout.networks["sn-front"]

    before = objects()
    for switch in (4, "moved"), (4, "gone"), ("back", "mtu"):
        on[switch] = True
        assert list(map(id, objects())) == list(map(id, before))


def test_cache_keeps_no_part_of_a_message_with_keys():
    sent = message(defaultdict(bool))
    expected, parts = split_assignment(deepcopy(sent)), split_assignment(sent)
    sent.tasks[0].task.slot = sent.networks[0].network.vni = 99
    assert parts == expected
