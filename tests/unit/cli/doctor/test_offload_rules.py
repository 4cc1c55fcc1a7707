"""The warning about rules that make ESP offload unsafe. tests/kernel has it with real rules."""

import json

import pytest

from swarmnet.cli.doctor import offload

MIRRED = "\taction order 1: mirred (Egress {} to device gre1) pipe\n"


def nft(hook: str | None, statement: str) -> dict[str, str]:
    chain = {"family": "ip", "table": "ids", "name": "copy"} | ({"hook": hook} if hook else {})
    rule = {"family": "ip", "table": "ids", "chain": "copy", "expr": [{statement: None}]}
    return {"nft -j list ruleset": json.dumps({"nftables": [{"chain": chain}, {"rule": rule}]})}


def tc(qdisc: str, parent: str, action: str) -> dict[str, str]:
    return {"tc qdisc show": f"qdisc {qdisc} dev eth0 root\n", f"tc filter show dev eth0 {parent}": action}


@pytest.mark.parametrize(
    ("listings", "named"),
    [
        ({}, ""),
        ({"iptables-nft-save": "-A POSTROUTING -j TEE --gateway 192.0.2.1"}, "TEE in chain POSTROUTING"),
        ({"iptables-legacy-save": "-A ids -p esp -j NFQUEUE --queue-num 0"}, "NFQUEUE in chain ids"),
        ({"iptables-nft-save": "-A PREROUTING -j TEE --gateway 192.0.2.1"}, ""),
        (nft("postrouting", "dup"), "dup in nftables chain ip ids copy"),
        (nft(None, "queue"), "queue in nftables chain ip ids copy"),
        (nft("ingress", "dup"), ""),
        (nft("output", "accept"), ""),
        (tc("clsact ffff:", "egress", MIRRED.format("Mirror")), "tc mirred on eth0"),
        (tc("prio 1:", "parent 1:", MIRRED.format("Mirror")), "tc mirred on eth0"),
        (tc("clsact ffff:", "egress", "\taction order 1: sample rate 1/10 group 1"), "tc sample on eth0"),
        (tc("clsact ffff:", "egress", MIRRED.format("Redirect")), ""),
        (tc("ingress ffff:", "parent ffff:", MIRRED.format("Mirror")), ""),
        ({"tc qdisc show": "qdisc netem 1: dev eth0 root limit 1000 duplicate 1%"}, "netem duplicate"),
    ],
)
def test_rules_that_copy_outgoing_packets_are_named_only_with_offload(listings, named):
    def read(*argv):
        return listings.get(" ".join(argv), "")

    (finding,) = offload.findings("active", read)
    assert finding.state == ("warning" if named else "ok")
    assert named in finding.message
    assert [each.state for each in offload.findings("off", read)] == ["ok"]
