"""Tests of templates that rely on Docker's Go types. The expected output is that of Docker 28."""

import pytest
from tests.unit.fake_swarm import Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.output.printing import Listing, labels_text
from swarmnet.cli.output.template import parse
from swarmnet.core.errors import InvalidArgument

CONFIG = types.Config(name="site", data=b"hello", labels={"x": "a,y=2", "com.example.my-a_b": "z"})


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ('{{.Label "x"}}|{{.Label "y"}}', "a,y=2|\n"),
        ('{{.Label "x" | upper}} {{"x" | .Label}}', "A,Y=2 a,y=2\n"),
        ('{{with .Name}}{{if eq ($.Label "y") ""}}{{.}}{{end}}{{end}}', "site\n"),
        (r'table {{.Label "com.example.my-a_b"}}\t{{.Label "x"}}', "my a b    x\nz         a,y=2\n"),
        ("{{print .Labels 1}}", "com.example.my-a_b=z,x=a,y=21\n"),
    ],
)
def test_list_prints_one_label(host: Host, template: str, text: str) -> None:
    host.manager().answers["ListConfigs"] = [control.ListConfigsResponse(configs=[CONFIG])]
    assert host.swarmnet("config", "ls", "--format", template).out == text


def test_table_escapes_control_characters_in_a_label() -> None:
    rows = [{"Labels": labels_text({"x": "a\x1b"})}]
    lines = Listing({"Labels": "LABELS"}, ()).lines(rows, 'table {{.Label "x"}}', quiet=False)
    assert lines == ["x", r"a\x1b"]


@pytest.mark.parametrize(
    ("field", "template", "error"),
    [
        ("Name", '{{.Label "x"}}', "needs a list command with the field .Labels"),
        ("Labels", "{{.Label 1}}", "takes one name"),
        ("Labels", '{{.Label "x" "y"}}', "takes one name"),
    ],
)
def test_invalid_use_of_label_is_refused_without_rows(field: str, template: str, error: str) -> None:
    with pytest.raises(InvalidArgument, match=error):
        Listing({field: "HEADING"}, ()).lines([], template, quiet=False)


def test_printf_decodes_the_data_of_a_config(host: Host) -> None:
    host.manager().answers["GetConfig"] = [CONFIG]
    template = '{{printf "%s" .Spec.Data}} {{json .Spec.Data}}'
    assert host.swarmnet("config", "inspect", "-f", template, "site").out == 'hello "aGVsbG8="\n'


def test_json_of_an_unset_section_is_null() -> None:
    assert parse("{{json .UpdateStatus}} {{.ManagerStatus | json}}").render({}) == "null null"


def test_network_list_has_the_address_families(host: Host) -> None:
    network = types.Network(name="backend", subnets=[types.Subnet(cidr="10.0.0.0/24")])
    host.manager().answers["ListNetworks"] = [control.ListNetworksResponse(networks=[network])]
    assert host.swarmnet("network", "ls", "--format", "{{.IPv4}} {{.IPv6}}").out == "true false\n"
