"""Tests that docker's documented placeholders expand as in docker, and that all others are rejected."""

import time

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_FILLED_BYTES
from swarmnet.core.orchestrator.templates import (
    TemplateContext,
    expand,
    expand_spec,
    file_context,
    task_context,
)

NODE = types.Node(hostname="w1", capabilities=types.NodeCapabilities(architecture="x86_64"))


def task(**fields: object) -> types.Task:
    spec = types.ServiceSpec(name="web", labels={"zone": "a", "app": "x y"})
    return types.Task(meta=types.Meta(id="t1"), service_id="s1", node_id="n1", spec=spec, **fields)  # type: ignore[arg-type]


def context() -> TemplateContext:
    return task_context(task(slot=3), NODE)


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("{{.Service.Name}}/{{.Service.ID}}", "web/s1"),
        ("{{ .Service.Labels }}", "map[app:x y zone:a]"),
        ('{{index .Service.Labels "app"}}|{{index .Service.Labels "none"}}|', "x y||"),
        ("{{.Service.Labels.zone}}", "a"),
        ("{{.Task.ID}} {{.Task.Name}} {{.Task.Slot}}", "t1 web.3.t1 3"),
        ("{{.Node.ID}} {{.Node.Hostname}}", "n1 w1"),
        ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/x86_64"),
        ("a {{- .Task.Slot -}} b", "a3b"),
        ("a {{- .Task.Slot }} b", "a3 b"),
        ("a {{ .Task.Slot -}} b", "a 3b"),
        ('{{"{{"}}.Message}}', "{{.Message}}"),
        ('{{`a"b`}}', 'a"b'),
        ("no placeholder }}", "no placeholder }}"),
    ],
)
def test_placeholders_expand_as_docker_documents(text: str, filled: str) -> None:
    assert expand(text, context()) == filled


def test_the_slot_of_a_global_service_is_its_node() -> None:
    assert expand("{{.Task.Slot}} {{.Task.Name}}", task_context(task(), NODE)) == "n1 web.n1.t1"


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("{{.Message}}", "{{.Message}}"),
        ("{{.Node.Labels.zone}}", "{{.Node.Labels.zone}}"),
        ("{{if .Task.Slot}}x{{end}}", "{{if .Task.Slot}}"),
        ("{{.Task.Slot | printf}}", "{{.Task.Slot | printf}}"),
        ('{{secret "password"}}', '{{secret "password"}}'),  # only valid in secrets and configs
        ("{{.Task.Slot", "{{.Task.Slot"),
        ("{{}}", "{{}}"),
        (r'{{"\x41"}}', r'{{"\x41"}}'),
        ("{{.Service.Labels.none}}", "'none'"),
    ],
)
def test_unsupported_placeholder_is_named_in_error(text: str, named: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        expand(text, context())
    assert named in refused.value.message


def test_malformed_templates_are_parsed_in_linear_time() -> None:
    begun = time.process_time()
    for text in ("{{" * 200_000, '{{"' + "\\a" * 200_000, "{{" + '"a"' * 100_000, "{{`" + " " * 400_000):
        with pytest.raises(InvalidArgument):
            expand(text, context())
    assert time.process_time() - begun < 5


def test_env_hostname_and_mounts_are_expanded() -> None:
    spec = types.ServiceSpec(
        hostname="{{.Service.Name}}-{{.Task.Slot}}",
        env=["SLOT={{.Task.Slot}}", "FORMAT={{.Message}}"],
        mounts=[types.Mount(source="data-{{.Task.Slot}}", target="/data/{{.Node.Hostname}}")],
        command=["echo", "{{.Task.Slot}}"],
    )
    expand_spec(spec, context())
    assert (spec.hostname, list(spec.env)) == ("web-3", ["SLOT=3", "FORMAT={{.Message}}"])
    assert (spec.mounts[0].source, spec.mounts[0].target) == ("data-3", "/data/w1")
    assert list(spec.command) == ["echo", "{{.Task.Slot}}"]


def test_file_templates_can_read_env_secrets_and_configs() -> None:
    spec = types.ServiceSpec(env=["PORT=80"])
    inside = file_context(context(), spec, lambda kind, path: f"<{kind} {path}>".encode())
    text = '{{env "PORT"}} {{env "NONE"}} {{secret "key"}} {{secret "/etc/key"}} {{config "site.conf"}}'
    assert expand(text, inside) == "80  <secret /run/secrets/key> <secret /etc/key> <config /site.conf>"


def test_volume_options_and_labels_are_expanded() -> None:
    options, labels = {"device": ":/data/{{.Task.Slot}}"}, {"of": "{{.Service.Name}}"}
    spec = types.ServiceSpec(mounts=[types.Mount(volume_options=options, volume_labels=labels)])
    expand_spec(spec, context())
    assert (dict(spec.mounts[0].volume_options), dict(spec.mounts[0].volume_labels)) == (
        {"device": ":/data/3"},
        {"of": "web"},
    )


def test_expanded_spec_has_a_size_limit() -> None:
    """The limit applies to the sum of all entries."""
    long = TemplateContext({".Service.Labels": "x" * (MAX_FILLED_BYTES // 4)}, {})
    spec = types.ServiceSpec(env=["{{.Service.Labels}}"] * 9)
    expand_spec(spec, long)
    assert [len(each) for each in spec.env] == [MAX_FILLED_BYTES // 4] * 4 + [len("{{.Service.Labels}}")] * 5
    with pytest.raises(InvalidArgument, match="longer than"):
        expand_spec(types.ServiceSpec(hostname="{{.Service.Labels}}" * 5), long)
