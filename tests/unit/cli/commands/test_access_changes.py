"""Commands say how access changed, and which nodes have not applied that."""

import json

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands import test_policy
from tests.unit.docker_gateway import serving
from tests.unit.rewording import reword

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.convergence import Convergence
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.orchestrator.access_changes import describe_service_changes
from swarmnet.manager.control.node_queries import confirmation

swarm, answers, run = test_policy.swarm, test_policy.answers, test_policy.run
W2_IS_LATE = "Warning: node w2 may still apply an earlier policy: "


@pytest.fixture(autouse=True)
def ready_workers_asked_once(monkeypatch, swarm):
    local.edit(swarm.state, types.Node, "node-w2", lambda n: setattr(n, "state", types.NODE_STATE_READY))
    monkeypatch.setattr(confirmation, "POLICY_WAIT_S", 0.0)


def test_mode_change_and_check_name_the_nodes_that_do_not_confirm(run, answers):
    assert "earlier policy" not in run("network update --policy learn front").err
    reason = answers["node-w2"].error = "network policy: No space"
    assert W2_IS_LATE + reason in run("network update --policy enforce front").err
    assert W2_IS_LATE + reason in run("policy check web db:80", 2).err


def test_check_of_a_workers_address_names_the_late_node_of_the_ports_service(run, swarm, answers):
    local.set_version(swarm.state, CURRENT)
    local.edit(swarm.state, types.Node, "node-w2", lambda n: setattr(n, "address", "192.0.2.2:7946"))
    run("service update -d --publish-add published=80,target=80,mode=host,from=10.0.0.0/8 db")
    answers["node-w2"].error = "it has no session with the managers"
    assert W2_IS_LATE in run("policy check web 192.0.2.2:80", 2).err


def test_down_node_is_named_although_its_tasks_were_given_up(run, swarm, answers):
    local.edit(swarm.state, types.Node, "node-w2", lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
    local.edit(swarm.state, types.Task, "t2", lambda t: setattr(t, "state", types.TASK_STATE_ORPHANED))
    answers["node-w2"].error = "it has no session with the managers"
    assert W2_IS_LATE + "it is down" in run("network update --policy enforce front").err


def test_node_wait_lists_the_nodes_that_do_not_confirm(run, answers):
    for number in (1, 2):
        answers[f"node-w{number}"].applied.running_tasks.append(f"t{number}")
    assert run("node wait --service db --network front").out == ""
    answers["node-w2"].error = "no memory"
    assert run("node wait --timeout 0s", 2).out.split()[3:] == ["node-w2", "w2", "no", "memory"]
    listed = json.loads(run("node wait --timeout 0s --format json", 2).out)
    assert listed == {"ID": "node-w2", "Hostname": "w2", "Reason": "no memory"}
    assert "no such service" in run("node wait --service nope", 1).err
    assert "invalid timeout" in run("node wait --timeout 2h", 1).err


def test_rollback_names_the_rule_that_it_restores(run):
    run("service create -d --name api --network front host true")
    run("network update --policy learn front")
    assert "gains" not in run("service update -d --allow-from-add web:80 api").err
    run("service update -d --allow-from-rm web:80 api")
    assert run("service rollback -d api").err == "Warning: service api regains the allow-from rule web:80\n"


def test_deploy_names_removed_rules_and_late_nodes(run, swarm, answers, tmp_path):
    local.set_version(swarm.state, CURRENT)
    file = tmp_path / "shop.yml"
    file.write_text(
        "services: {api: {image: host, command: sleep 9, networks: [front]}}\n"
        "networks: {front: {external: true}}"
    )
    deploy = f"stack deploy -c {file} shop"
    run("network update --policy enforce front")
    run(deploy)
    run("service update -d --allow-from-add web:80 --allow-to-add example.com:443 shop_api")
    answers["node-w2"].error = "no answer"
    assert run(deploy).err.splitlines() == [
        "Warning: service shop_api loses the allow-from rule web:80",
        "Warning: service shop_api loses the allow-to rule example.com:443",
        "Warning: service shop_api changes its egress policy from enforce to off",
        W2_IS_LATE + "no answer",
    ]
    assert run(deploy).err == ""


async def test_docker_clients_hear_of_rules_and_kept_modes(swarm):
    labels = {STACK_LABEL: "shop"}
    task = {"ContainerSpec": {"Image": "host", "Args": ["true"]}, "Networks": [{"Target": "back"}]}
    spec = {"Name": "shop_db", "Labels": labels, "TaskTemplate": task}
    async with serving(swarm) as docker:

        async def update(**query):
            version = (await docker.get("/services/shop_db")).body["Version"]["Index"]
            done = await docker.post("/services/shop_db/update", spec, version=str(version), **query)
            return done.body["Warnings"]

        network = {"Name": "back", "Driver": "overlay", "Labels": labels, "Options": {"policy": "learn"}}
        await docker.post("/networks/create", network)
        await docker.post("/services/create", spec | {"Labels": labels | {policy.LABEL: "/web:80"}})
        lost, kept = await update()
        assert lost == "service shop_db loses the allow-from rule web:80"
        assert kept.startswith("network back keeps its policy (learn)")
        assert await update(rollback="previous") == ["service shop_db regains the allow-from rule web:80"]


def test_automatic_rollback_names_the_rules_that_it_restores():
    service = local.service("db", 1, [])
    service.update_status.state = types.UPDATE_STATE_UPDATING
    convergence, event = Convergence.of_update(service), control.WatchEvent(index=1, service=service)
    event.service.meta.version += 1
    event.service.update_status.state = types.UPDATE_STATE_ROLLBACK_COMPLETED
    event.service.spec.allow_from.append(policy.parse_rule("web:80"))
    convergence.apply_event(event)
    with pytest.raises(FailedPrecondition, match="service db regains the allow-from rule web:80"):
        convergence.done()


def test_events_record_egress_rules_and_port_sources(swarm):
    def restrict(service):
        service.spec.allow_to.append(egress_policy.parse_rule("example.com:443"))
        service.spec.endpoint.ports.add(published=80, target=80, allow_from=["10.0.0.0/8"])

    local.edit(swarm.state, types.Service, "svc-db", restrict)
    assert {pair for each in swarm.state.all(types.Event) for pair in each.attributes.items()} >= {
        ("allow-to.new", "example.com:443"),
        ("egress-policy.new", "enforce"),
        ("publish-from.new", "80/tcp=10.0.0.0/8"),
    }


@pytest.mark.parametrize(
    ("change", "reach"),
    [
        ({"target": 81}, ""),
        ({"host_ip": ""}, "8080/tcp on all addresses for 10.0.0.0/8"),
        ({"published": 9090, "allow_from": []}, "9090/tcp on 10.0.0.1 for all clients"),
    ],
)
def test_widened_port_is_described(change, reach):
    port = {"published": 8080, "target": 80, "host_ip": "10.0.0.1", "allow_from": ["10.0.0.0/8"]}
    specs = (types.ServiceSpec(name="web", endpoint={"ports": [each]}) for each in (port, port | change))
    expected = f"service web now publishes port {reach}; it was on 10.0.0.1 for 10.0.0.0/8"
    assert describe_service_changes(*specs) == ([expected] if reach else [])


def test_reworded_addition_is_no_warning(run, monkeypatch):
    reword(monkeypatch)
    run("service create -d --name api --network front host true")
    run("network update --policy learn front")
    assert "web:80" not in run("service update -d --allow-from-add web:80 api").err
    assert "web:80" in run("service update -d --allow-from-rm web:80 api").err
