"""Warnings about `--dns`, against a real manager API."""

from tests.unit.cli.commands.test_egress import answers, current, run, swarm

__all__ = ["answers", "current", "run", "swarm"]


def test_dns_servers_that_cannot_work_as_meant_are_reported(run):
    run("network create --internal --subnet 10.99.0.0/24 back")
    assert "DNS" not in run("service create -d --name api --network back --dns 10.99.0.2 host true").err
    assert "192.0.2.53 of service api is not asked" in run("service update -d --dns-add 192.0.2.53 api").err
    assert "DNS" not in run("service update -d --network-add plain --allow-to-add 192.0.2.7 api").err
    assert "a.test allow no address from" in run("service update -d --allow-to-add a.test api").err
    assert "leave the host in plaintext" in run("service update -d --network-rm back api").err
