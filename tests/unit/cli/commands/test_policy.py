"""Network policy through the CLI, against a real manager API."""

import asyncio
import shlex
from functools import partial

import pytest
import yaml
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import METHODS

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import Ability
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.rules import policy
from swarmnet.manager.orchestrator.scheduler import Scheduler


@pytest.fixture
def swarm():
    """Return a swarm with `web` and `db` on the network `front`, and a task of `db` on each worker."""
    store = make_swarm()
    local.set_version(store.state, CURRENT)
    db = local.service("db", 2, ["net-front"])
    local.put(store.state, db)
    for number in (1, 2):
        node_id = f"node-w{number}"
        local.edit(
            store.state, types.Node, node_id, lambda n: n.capabilities.features.append("network-policy")
        )
        task = types.Task(
            meta=types.Meta(id=f"t{number}"), service_id="svc-db", node_id=node_id, spec=db.spec
        )
        task.state = task.desired_state = types.TASK_STATE_RUNNING
        task.attachments.add(network_id="net-front", address=f"10.0.1.{number + 1}/24")
        local.put(store.state, task)
    return store


@pytest.fixture
def answers():
    return {"node-w1": dispatcher.Answer(), "node-w2": dispatcher.Answer()}


@pytest.fixture
def run(host, swarm, answers):
    async def ask(node_ids, question):
        return {each: dispatcher.Answer.FromString(answers[each].SerializeToString()) for each in node_ids}

    api = make_api(swarm, FakeManagers({HERE: True, "node-m2": False}), ask)

    def answer(name, request):
        swarm.attach(local.LocalRaft(swarm))  # a read barrier belongs to one event loop
        return asyncio.run(getattr(api, name)(request, NO_CONTEXT))

    def run(command, status=0):
        result = host.swarmnet(*shlex.split(command))
        assert result.status == status, result
        return result

    host.manager().answers |= {each.name: [partial(answer, each.name)] for each in METHODS.values()}
    return run


def report(answer, source, port, verdict=flows.VERDICT_WOULD_DENY):
    answer.flows.flows.add(
        source=source,
        destination="db",
        protocol=types.RULE_PROTOCOL_TCP,
        port=port,
        verdict=verdict,
        packets=2,
    )


@pytest.mark.parametrize(
    ("rule", "allowed", "denied"),
    [
        ("WEB:80", ["web db:80"], ["web db:81", "web db:80/udp", "web db:icmp", "db db:80", "db web:80"]),
        (
            "*:53-54/UDP",
            ["web db:53/udp", "db db:54/udp"],
            ["web db:53", "web db:55/udp", "@attached db:53/udp"],
        ),
        ("web", ["web db:1", "web db:65535/udp", "web db:icmp"], ["db db:1"]),
        ("@attached:icmp@front", ["@attached db:icmp"], ["web db:icmp", "@attached db:1"]),
        ("web@plain", [], ["web db:80"]),
    ],
)
def test_check_follows_the_rules(run, swarm, rule, allowed, denied):
    local.edit(swarm.state, types.Network, "net-front", lambda n: setattr(n, "attachable", True))
    run("network update --policy enforce front")
    run(f"service update -d --network-add plain --allow-from-add {rule} db")
    for each in allowed:
        assert run(f"policy check {each}").out.startswith("allowed on front: db has the rule")
    for each in denied:
        assert run(f"policy check {each}@front", 2).out.startswith("denied on front")


def test_changes_are_audited_and_replace_no_task(run, swarm):
    run("service update -d --label-add a=b db")  # stores the spec's defaults
    version = swarm.state.get(types.Service, "svc-db").spec_version
    warnings = run("service update -d --allow-from-add web:80 --allow-from-add later:81 db").err
    assert "later, which does not exist yet" in warnings
    assert "restrict nothing" in warnings
    run("network update --policy learn front")
    assert run("service update -d --allow-from-rm later db").err.endswith("rule later:81\n")
    assert run("policy ls").out.split()[5:] == ["front", "learn", "web", "db", "80/tcp"]
    assert swarm.state.get(types.Service, "svc-db").spec_version == version
    audited = [dict(each.attributes) for each in swarm.state.all(types.Event)]
    assert {"policy.old": "off", "policy.new": "learn"} in audited
    assert {"allow-from.old": "web:80, later:81", "allow-from.new": "web:80"} in audited


@pytest.mark.parametrize(
    "rule", ["web:0", "web:65536", "web:9-8", "web:", "web:80/sctp", "@unknown", "a;b", "web@plain"]
)
def test_invalid_rule_is_refused_with_its_position(run, swarm, rule):
    assert (
        "policy rule 2: "
        in run(f"service update -d --allow-from-add web:1 --allow-from-add {rule} db", 1).err
    )
    assert not swarm.state.get(types.Service, "svc-db").spec.allow_from


def test_policy_is_refused_where_it_would_be_ignored(run, swarm):
    assert "ingress network cannot" in run("network create --ingress -o policy=enforce mesh", 1).err
    assert "off, learn, enforce" in run("network create -o policy=deny other", 1).err
    local.edit(
        swarm.state,
        types.Node,
        "node-w1",
        lambda n: local.set_ability(n, Ability.NETWORK_POLICY.absent("old")),
    )
    assert "w1 is on network front and cannot enforce" in run("network update --policy enforce front", 1).err


def test_node_that_cannot_enforce_gets_no_task(run, swarm):
    assert "not encrypted" in run("network update --policy enforce plain").err
    local.edit(
        swarm.state,
        types.Node,
        "node-w1",
        lambda n: local.set_ability(n, Ability.NETWORK_POLICY.absent("old")),
    )
    service = local.service("new", 1, ["net-plain"])
    task = types.Task(
        meta=types.Meta(id="new"),
        service_id="svc-new",
        spec=service.spec,
        state=types.TASK_STATE_PENDING,
        desired_state=types.TASK_STATE_RUNNING,
    )
    local.put(swarm.state, service, task)
    local.commit(swarm.state, lambda transaction: Scheduler().plan(transaction, local.NOW))
    assert "unable to enforce policy: w1" in swarm.state.get(types.Task, "new").message


def test_flows_are_summed_and_gaps_are_reported(run, answers):
    assert "--policy learn front" in run("network flows front", 1).err
    run("network update --policy learn front")
    for answer in answers.values():
        report(answer, "web", 80)
    report(answers["node-w1"], "db", 81, flows.VERDICT_ALLOWED)
    report(answers["node-w2"], "*", 82)
    listed = run("network flows --denied --format '{{.Source}} {{.Port}} {{.Verdict}} {{.Packets}}' front")
    assert listed.out == "web 80/tcp would-deny 4\n"
    assert "2 packets to node w2 are not listed" in listed.err
    answers["node-w2"] = dispatcher.Answer(error="no session")
    assert "w2 are missing: no session" in run("network flows front").err


def test_suggested_rules_allow_only_the_recorded_flows(run, answers):
    run("network update --policy learn front")
    run("service update -d --allow-from-add db:1 db")
    for source, port in (("web", 80), ("web", 0), ("@unknown", 81), ("db", 1)):
        report(answers["node-w1"], source, port)
    stack = yaml.safe_load(run("policy suggest --format stack front").out)
    assert stack == {"services": {"db": {"deploy": {"labels": {policy.LABEL: "db:1, web:80"}}}}}
    assert run("policy suggest front").out == "swarmnet service update --allow-from-add web:80 db\n"


def test_suggestions_include_former_nodes_and_removed_jobs(run, swarm, answers):
    run("network update --policy learn front")
    local.commit(swarm.state, lambda transaction: transaction.remove(transaction.get(types.Task, "t2")))
    report(answers["node-w2"], "nightly", 80)
    assert run("policy suggest front").out == "swarmnet service update --allow-from-add nightly:80 db\n"
    run("network update --policy enforce front")
    assert "nightly" not in run("network flows front").out  # last seen in 1970


def test_suggest_says_why_flows_may_be_missing(run, swarm, answers):
    run("network update --policy learn front")
    two = answers["node-w2"].flows
    assert run("policy suggest front").err == "No rules to add.\n"
    two.unsaved, two.lost_at.seconds = True, 1 << 33
    warnings = run("policy suggest front").err
    for text in ("w2 cannot save", "w2 may have lost", "may be incomplete"):
        assert text in warnings
    run("node rm --force w2")
    assert "flows of removed nodes are missing" in run("policy suggest front").err


@pytest.mark.parametrize("subject", ["front", "--service db"])
def test_egress_rules_are_suggested_for_single_destinations(run, swarm, answers, subject):
    assert "policy is off" in run(f"policy suggest {subject}", 1).err
    spec = types.ServiceSpec(egress_policy="learn", allow_to=[types.EgressRule(destination="10.0.0.0/8")])
    local.edit(swarm.state, types.Service, "svc-db", lambda service: service.spec.MergeFrom(spec))
    for destination in ("example.com", "fd00::1", "10.1.1.1", "*.com", "0.0.0.0/0", "a b"):
        report(answers["node-w1"], "db", 443)
        answers["node-w1"].flows.flows[-1].MergeFrom(flows.Flow(destination=destination, egress=True))
    assert run(f"policy suggest {subject}").out == (
        "swarmnet service update --allow-to-add example.com:443 --allow-to-add '[fd00::1]:443' db\n"
    )
    stack = yaml.safe_load(run(f"policy suggest --format stack {subject}").out)
    assert stack["services"]["db"]["deploy"]["labels"] == {
        "swarmnet.allow-to": "10.0.0.0/8, example.com:443, [fd00::1]:443",
        "swarmnet.egress-policy": "learn",
    }


def test_connectivity_test_reports_denied_paths_and_fails_only_if_no_other_is_left(run, answers):
    run("network update --policy enforce front")
    answers["node-w1"].hops.hops.add(kind=health.HOP_KIND_NAME, to="db")
    untested = run("connectivity test --service db --port 80", 2)
    assert "port 80 on network front is denied by policy" in untested.err
    assert "No connection was tested" in untested.out
    run("service update -d --allow-from-add db:80 db")
    answers["node-w1"].hops.hops.add(kind=health.HOP_KIND_TASK, to="db.1")
    assert run("connectivity test --service db --port 80").err == ""
    assert "port 81 on network" in run("connectivity test --service db --port 80 --port 81").err


def test_names_in_a_label_are_relative_to_the_stack():
    label = "api:80@back, /proxy:icmp@/edge, *, @attached:udp"
    rules = policy.from_label(label, "shop")
    assert policy.to_label(rules, "") == "shop_api:80@shop_back, proxy:icmp@edge, *, @attached:udp"
    assert policy.to_label(rules, "shop") == label
