"""The text form and the labels of egress rules and stack sources."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.option_labels import labels_with_options, read_option_labels
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.orchestrator import service_egress

INVALID = """
    * *. a.*.org *a.org a..org a.org.. 10.0.0.256 10.0.0 010.0.0.1 10.0.0.1/8 10.0.0.0/33 10.0.0.0/0.0.0.255
    fd00::1:443 [fe80::1%eth0] [::ffff:10.0.0.1] [a.org] https://a.org a.org/x bücher.de a;b a.org: a.org:0
    a.org:65536 a.org:9-8 a.org:1/sctp a.org@front
"""


@pytest.mark.parametrize("text", [*INVALID.split(), "", "a.org\n", "a" * 64, "a." * 127 + "a"])
def test_invalid_egress_rule_is_refused_with_its_position(text):
    with pytest.raises(InvalidArgument, match="egress rule 2: "):
        egress_policy.parse_rules(["a.org", text])


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"egress_policy": "deny"}, "cannot be 'deny'"),
        ({"allow_to": [{"destination": "a.org", "first_port": 1}]}, "egress rule 1: .* not for TCP or UDP"),
        ({"allow_to": [{"destination": "a.org"}] * 1025}, "limit of 1024"),
    ],
)
def test_invalid_spec_is_refused(fields, error):
    with pytest.raises(InvalidArgument, match=error):
        service_egress.normalize(types.ServiceSpec(**fields))


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        (
            {"allow-to": "A.org.:1/TCP 10.0.0.1/32,::/0 [FD00:0::1]:icmp"},
            {"allow-to": "a.org:1, 10.0.0.1, [::/0], [fd00::1]:icmp"},
        ),
        ({"allow-to": ""}, {"egress-policy": "enforce"}),
        ({"allow-to": "", "egress-policy": "Learn"}, {"egress-policy": "learn"}),
    ],
)
def test_egress_labels_survive_a_round_trip(given, stored):
    for labels in (given, stored):
        spec = types.ServiceSpec(labels={f"swarmnet.{key}": text for key, text in labels.items()})
        assert read_option_labels(spec) == []
        assert labels_with_options(spec) == {f"swarmnet.{key}": text for key, text in stored.items()}


def test_stack_sources_in_a_label():
    rules = policy.from_label("@stack:80@back, /shop_old_*, ops_*, *", "shop")
    assert policy.to_label(rules, "") == "shop_*:80@shop_back, shop_old_*, ops_*, *"
    assert policy.to_label(rules, "shop") == "@stack:80@back, /shop_old_*, /ops_*, *"
    for text in ("@stack", "_*", "shop*", "*_*", "api@shop_*"):
        with pytest.raises(InvalidArgument, match="policy rule 1: "):
            policy.from_label(text, "")
