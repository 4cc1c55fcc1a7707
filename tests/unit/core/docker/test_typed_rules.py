"""Rule labels as people type them: the corrected forms, the warnings, and the passwords in URLs."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.option_labels import labels_with_options, read_option_labels
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.network.rules.port_sources import parse_sources
from swarmnet.core.orchestrator.rule_warnings import service_warnings


def read(label, text):
    """Return the spec and the warnings of service `api` with this label, beside a service `web`."""
    spec = types.ServiceSpec(name="api", labels={f"swarmnet.{label}": text})
    spec.endpoint.ports.add(published=8080, target=80)
    spec.endpoint.ports.add(published=443, target=8443)
    return spec, [*read_option_labels(spec), *service_warnings(spec, lambda name: name == "web")]


def refusal(call, *arguments):
    with pytest.raises(InvalidArgument) as caught:
        call(*arguments)
    return caught.value


CORRECTED = {
    "allow-to": [
        ("https://api.example.com/v1?key=a,b", "URL", "api.example.com:443"),
        ("a.org, postgres://db.example/shop", "rule 2: a URL", "db.example:5432"),
        ("udp://[fd00::1]:53", "URL", "'[fd00::1]:53/udp'"),
        ("https://bücher.example", "URL", "xn--bcher-kva.example:443"),
        ("a.org/v1", "path", "a.org"),
        ("a.org:443/v1", "path", "a.org:443"),
        ("*.Bücher.example:443", "ASCII", "'*.xn--bcher-kva.example:443'"),
        ("faß.de", "ASCII", "xn--fa-hia.de"),
        ("b.org, a.org:80,443, c.org", "each port", "a.org:80 and a.org:443"),
        ("a.org:80;443", "each port", "a.org:80 and a.org:443"),
        ("a.org:53/tcp+udp", "each protocol", "a.org:53 and a.org:53/udp"),
        ("a.org: 443", "no spaces", "a.org:443"),
        ("a.org 443", "follows a colon", "a.org:443"),
        ("a.org/443", "follows a colon", "a.org:443"),
        ("a.org:80 - 90", "no spaces", "a.org:80-90"),
        ("a.org:80\u201390", "typographic", "a.org:80-90"),
        ("a.org\u200b:443", "invisible", "a.org:443"),
        ("a.org:80..90", "dash", "a.org:80-90"),
        ("a.org:90-80", "descending", "a.org:80-90"),
        ("a.org:https", "number", "a.org:443"),
        ("a.org:*", "all ports", "a.org"),
        ("a.org:", "port is missing", "a.org:PORT, or a.org for all ports"),
        ("a.org:53:udp", "slash", "a.org:53/udp"),
        ("a.org:udp/53", "comes last", "a.org:53/udp"),
        ("tcp:a.org:443", "comes last", "a.org:443/tcp"),
        ("a.org;b.org", "commas", "a.org and b.org"),
        ("\u201ca.org:443\u201d", "quotes", "a.org:443"),
        ('["a.org:443", "b.org"]', "brackets", "a.org:443"),
        ("- a.org\n- b.org", "dash", "a.org and b.org"),
        (".a.org", "wildcard", "'*.a.org'"),
        ("*a.org", "wildcard", "'*.a.org'"),
        ("api-*.a.org:443", "wildcard", "'*.a.org:443'"),
        ("*:443", "any address", "0.0.0.0/0:443 and '[::/0]:443'"),
        ("10.8.0.1/16:5432", "host bits", "10.8.0.0/16:5432 for the subnet, or 10.8.0.1:5432 for one host"),
        ("10.8.*.*:80", "CIDR", "10.8.0.0/16:80"),
        ("10/8", "four numbers", "10.0.0.0/8"),
        ("10.0.0.0/255.0.0.0", "netmask", "10.0.0.0/8"),
        ("10.0.0.0:80/8", "before the port", "10.0.0.0/8:80"),
        ("10.0.0.4-10.0.0.7:80", "range", "10.0.0.4/30:80"),
        ("fd00::1", "brackets", "'[fd00::1]'"),
        ("fd00::/8:443", "brackets", "'[fd00::/8]:443'"),
        ("fd00::1:443", "brackets", "'[fd00::1]:443', or '[fd00::1:443]' if it has no port"),
    ],
    "allow-from": [
        ("http://web:8080/health", "URL", "web:8080"),
        ("web:80,53/udp", "each port", "web:80 and web:53/udp"),
        ("web: 80", "no spaces", "web:80"),
        ("web:http", "number", "web:80"),
        ("web:*@front", "all ports", "web@front"),
        ("web@front:80", "before the network", "SOURCE:80@front"),
        ("shop*:80", "stack", "'shop_*:80'"),
        ("web:80;db:80", "commas", "web:80 and db:80"),
    ],
    "publish-from": [
        ("10.0.0.1/8", "host bits", "10.0.0.0/8 for the subnet, or 10.0.0.1 for one host"),
        ("0.0.0.0", "prefix length", "0.0.0.0/0"),
        ("any", "any client", "0.0.0.0/0 and ::/0"),
        ("[fd00::1]", "brackets", "fd00::1"),
        ("192.168.1.*", "CIDR", "192.168.1.0/24"),
        ("http://10.0.0.1/", "URL", "10.0.0.1/32"),
        ("8080,443=10.0.0.0/8", "one port", "8080=10.0.0.0/8, 443=10.0.0.0/8"),
        ("8080=0.0.0.0", "prefix length", "0.0.0.0/0. Keep 8080= before each source"),
        ("8080=::1;443=::1", "commas", "8080=::1, 443=::1"),
        ('"8080=10.0.0.0/8"', "quotes", "8080=10.0.0.0/8"),
        ("8080 = 10.0.0.0/8", "no spaces", "8080=10.0.0.0/8"),
        ("8080:10.0.0.0/8", "PORT=CIDR", "8080=10.0.0.0/8"),
        ("10.0.0.0/8:8080", "PORT=CIDR", "8080=10.0.0.0/8"),
        ("80=10.0.0.0/8", "does not publish", "8080 instead of 80. Published ports: 8080, 443"),
    ],
}


@pytest.mark.parametrize(
    ("label", "typed", "cause", "form"), [(label, *row) for label, rows in CORRECTED.items() for row in rows]
)
def test_refusal_names_the_cause_and_the_corrected_form(label, typed, cause, form):
    error = refusal(read, label, typed)
    assert (cause in error.message, error.hint) == (True, f"Write {form}."), error.message


@pytest.mark.parametrize(
    ("typed", "mode"), [("deny", "enforce"), ("Enforcing", "enforce"), ("audit", "learn")]
)
def test_unknown_mode_is_refused_with_the_likely_one(typed, mode):
    assert refusal(read, "egress-policy", typed).hint.endswith(f"mean {mode}.")
    assert refusal(policy.mode_of, {"policy": typed}).hint.endswith(f"mean {mode}.")


@pytest.mark.parametrize(
    ("label", "typed", "stored", "advice"),
    [
        ("allow-to", "a.org:53 udp", "a.org:53, udp", "write a.org:53/udp."),
        ("allow-to", "a.org icmp", "a.org, icmp", "write a.org:icmp."),
        ("allow-to", "a.org udp:53", "a.org, udp:53", "write a.org:53/udp."),
        ("allow-to", "ANY", "any", "write 0.0.0.0/0 and '[::/0]'."),
        ("allow-to", "all:443", "all:443", "write 0.0.0.0/0:443 and '[::/0]:443'."),
        ("allow-to", "none", "none", "give no rule."),
        ("allow-to", "0.0.0.0:443", "0.0.0.0:443", "write 0.0.0.0/0:443."),
        ("allow-to", "[::]", "[::]", "write '[::/0]'."),
        ("allow-to", "10.0.0.0", "10.0.0.0", "10.0.0.0/8."),
        ("allow-to", "web:80", "web:80", "give web an allow-from rule."),
        ("allow-to", "tasks.web", "tasks.web", "give web an allow-from rule."),
        ("allow-from", "web:80,443", "web:80, 443", "write web:443."),
        ("allow-from", "web:53 udp", "web:53, udp", "write web:53/udp."),
        ("allow-from", "any:80", "any:80", "write '*:80'."),
        (
            "publish-from",
            "8080=10.0.0.0/8, 192.168.0.0/16",
            "8080=10.0.0.0/8, 8080=192.168.0.0/16, 443=192.168.0.0/16",
            "8080=10.0.0.0/8, 8080=192.168.0.0/16.",
        ),
        ("allow_to", "a.org", "a.org", "Write swarmnet.allow-to=VALUE."),
    ],
)
def test_probable_slip_keeps_its_meaning_and_causes_a_warning(label, typed, stored, advice):
    spec, (warning,) = read(label, typed)
    assert labels_with_options(spec) == {f"swarmnet.{label}": stored}
    assert warning.endswith(advice)


@pytest.mark.parametrize(
    ("label", "typed"),
    [
        ("allow-to", "pg:5432,\n0.0.0.0/0:443 web.example, 10.0.0.1,"),
        ("allow-from", "web:80@front, @attached:53/udp, *:icmp, api"),
        ("publish-from", "10.0.0.0/8, 192.168.0.0/255.255.0.0"),
        ("publish-from", "8080=10.0.0.0/8, 443=::1"),
    ],
)
def test_deliberate_rules_cause_no_warning(label, typed):
    assert read(label, typed)[1] == []


READERS = [
    *(lambda text, label=label: read(label, text) for label in (*CORRECTED, "egress-policy")),
    lambda text: read("allow-to", f"a.org, {text}, b.org"),
    lambda text: read("allow-from", f"web:80@front, {text}, @attached"),
    lambda text: read("publish-from", f"8080={text}"),
    egress_policy.parse_rule,
    policy.parse_rule,
    lambda text: parse_sources([text]),
    lambda text: egress_policy.normalize_rules([types.EgressRule(destination=text)]),
    lambda text: policy.check_rule(types.AllowRule(source=text)),
]


@pytest.mark.parametrize("scheme", ["postgres://", "jdbc:postgresql://", "https:/", ""])
@pytest.mark.parametrize(
    "password", ["Qz", "Qz,Qz", "Qz Qz", "Qz@Qz", "Qz/Qz", "777,Qz", "777/Qz", "Qz=Qz#Qz", "Qz, Qz://Qz:777 "]
)
def test_no_refusal_repeats_a_user_or_a_password(scheme, password):
    for reader in READERS:
        said = str(refusal(reader, f"{scheme}Qzuser:{password}@db.example:5432/shop")).lower()
        assert "qz" not in said
        assert "777" not in said


def test_at_sign_in_a_query_is_not_taken_for_the_end_of_a_password():
    assert "qz" not in str(refusal(read, "allow-to", "postgres://db.example/shop?password=Qz@Qz.Qz")).lower()


def test_warning_omits_a_value_that_was_typed_into_the_name_of_a_label():
    (warning,) = read("allow-to: postgres://me:Qz@db.example", "")[1]
    assert ("Qz" in warning, warning.endswith("Write swarmnet.allow-to=VALUE.")) == (False, True)
