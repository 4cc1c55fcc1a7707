"""Egress and published ports through the CLI, against a real manager API: verdicts, warnings and learning."""

import shlex

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.test_policy import answers, run, swarm

from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.rules import policy

__all__ = ["answers", "run", "swarm"]


@pytest.fixture(autouse=True)
def current(swarm):
    def enable(node):
        node.capabilities.features.append("egress-policy")
        node.address = f"192.0.2.{node.hostname[-1]}:7946"

    local.set_version(swarm.state, CURRENT)
    for each in ("node-w1", "node-w2"):
        local.edit(swarm.state, types.Node, each, enable)


def learned(answers, names):
    for name in names:
        answers["node-w1"].flows.flows.add(
            source="db", destination=name, protocol=types.RULE_PROTOCOL_TCP, port=443, egress=True,
            verdict=flows.VERDICT_WOULD_DENY,
        )  # fmt: skip


def test_what_internal_networks_keep_from_working_is_reported(run):
    run("network create --internal back")
    port = "published=80,target=80,mode=host"
    created = run(f"service create -d --name api --network back --allow-to a.test -p {port} host true")
    assert "host-mode port 80 of service api will not answer" in created.err
    assert "allow-to rules of service api allow nothing" in created.err
    for connection in ("198.51.100.1 api:80", "api a.test:80", "db 192.0.2.1:80"):
        assert "all networks of api are internal" in run(f"policy check {connection}", 2).out
    assert "internal" not in run("service update -d --network-add plain api").err
    run("policy check 198.51.100.1 api:80")
    assert "will not answer" in run("service rollback -d api").err


def test_a_rule_for_a_closed_destination_is_reported(run):
    rules = "--allow-to-add 169.254.169.254:80 --allow-to-add 10.0.0.1:2377 --allow-to-add 0.0.0.0/0"
    assert "cannot reach 169.254.169.254:80, 10.0.0.1:2377:" in run(f"service update -d {rules} db").err


def test_a_task_counts_as_its_egress_address_at_its_own_node(run, swarm):
    def verdicts(node, status=0):
        result = run(f"policy check db 192.0.2.{node}:80", status)
        assert "no such service" not in result.err
        return [each.split()[0] for each in result.out.splitlines()]

    run("service update -d --publish-add published=80,target=80,mode=host,from=192.0.2.0/24 web")
    assert verdicts(1) == ["allowed", "denied"]
    local.commit(swarm.state, lambda transaction: transaction.remove(transaction.get(types.Task, "t2")))
    assert (verdicts(1, 2), verdicts(2)) == (["denied"], ["allowed"])


def test_a_host_mode_port_answers_only_where_a_task_runs(run, swarm):
    run("service update -d --publish-add published=80,target=80,mode=host db")
    local.commit(swarm.state, lambda transaction: transaction.remove(transaction.get(types.Task, "t2")))
    run("policy check web 192.0.2.1:80")
    assert "db has no task on that node" in run("policy check web 192.0.2.2:80", 2).out


def test_check_takes_a_rules_single_label_for_an_outside_host(run):
    run("service update -d --allow-to-add pg:5432 db")
    assert run("policy check db pg:5432").out.startswith("allowed to the outside")
    assert "no such service" in run("policy check db other:5432", 1).err


@pytest.mark.parametrize("ends", ["db postgres://u:hunter2@pg:5432/x", "https://u:hunter2@a.test db:80"])
def test_check_repeats_no_password(run, ends):
    assert "hunter2" not in repr(run(f"policy check {ends}", 1))


SHARED = (
    "co.uk",
    "github.io",
    "cloudfront.net",
    "s3.amazonaws.com",
    "amazonaws.com",
    "eu-west-1.compute.amazonaws.com",
    "storage.googleapis.com",
    "xn--55qx5d.cn",
)


@pytest.mark.parametrize("domain", [*SHARED, "GitHub.IO", "example.com", "example.co.uk", "corp.internal"])
def test_a_wildcard_under_which_anyone_gets_a_name_is_accepted_with_a_warning(run, domain):
    result = run(f"service update -d --egress-policy enforce --allow-to-add '*.{domain}:443' db")
    assert ("anyone's server" in result.err) == (domain.lower() in SHARED)


@pytest.mark.parametrize(
    ("names", "suggested"),
    [
        ([f"b{n}.s3.test" for n in range(1100)] + ["login.test"], ["*.s3.test", "login.test"]),
        ([f"a.b{n}.s3.test" for n in range(20)], ["*.s3.test"]),
        ([f"b{n}.example.co.uk" for n in range(20)], ["*.example.co.uk"]),
        ([f"b{n}.eu.s3.test" for n in range(20)] + ["us.s3.test"], ["*.eu.s3.test", "us.s3.test"]),
        *(
            (names, names)
            for names in ([f"b{n}.{each}" for n in range(10, 30)] for each in ("test", *SHARED))
        ),
    ],
)
def test_many_names_below_a_domain_become_a_wildcard(run, answers, names, suggested):
    run("service update -d --egress-policy learn db")
    learned(answers, names)
    command = shlex.split(run("policy suggest --service db").out)
    assert command[4:-1:2] == [f"{each}:443" for each in suggested]


def test_a_suggestion_stays_within_the_limit_of_rules(run, answers):
    run("service update -d --egress-policy learn --allow-to-add a.test db")
    learned(answers, (f"n{number}.test" for number in range(policy.MAX_RULES + 6)))
    suggestion = run("policy suggest --service db")
    assert "7 egress rules of db are left out" in suggestion.err
    run(suggestion.out.replace("swarmnet service update", "service update -d"))


def test_clearing_names_the_nodes_that_may_still_have_flows(run, answers):
    assert "policy is off" in run("network flows --clear --service db", 1).err
    run("service update -d --egress-policy learn db")
    answers["node-w2"].error = "no answer"
    assert run("network flows --clear front").err == "Warning: node w2 may still have flows: no answer\n"
    assert "Omit --denied" in run("network flows --clear --denied front", 1).err


def test_stack_config_prints_an_override_file_but_checks_its_rules(run, tmp_path):
    file = tmp_path / "override.yml"
    file.write_text("services: {api: {deploy: {labels: {swarmnet.allow-to: 'a.test:443'}}}}")
    printed = run(f"stack config -c {file}")
    assert "a.test:443" in printed.out
    assert "services.api has no image" in printed.err
    for label, error in (("to: 'a.test:70000'", "swarmnet.allow-to"), ("from: 10.0.0.0/8", "is a subnet")):
        file.write_text("services: {api: {deploy: {labels: {swarmnet.allow-" + label + "}}}}")
        assert error in run(f"stack config -c {file}", 1).err
