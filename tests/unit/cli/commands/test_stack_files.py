"""Stack files: values that are easily misread, merges, and limits."""

from pathlib import Path

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.stack.files import load_stack
from swarmnet.cli.commands.stack.yaml_text import format_yaml
from swarmnet.core.docker.compose.plan import Plan
from swarmnet.core.docker.compose.stack import Stack
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.errors import InvalidArgument


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def web(keys: str) -> str:
    return f"services:\n  x-web: {{image:\thost, {keys}}}\n"


def load(*texts: str) -> Stack:
    for number, text in enumerate(texts):
        Path(f"{number}.yml").write_text(text)
    return load_stack([f"{number}.yml" for number in range(len(texts))], {"BIG": "x" * 100_000})


def spec_of(stack: Stack) -> types.ServiceSpec:
    return service_request(Plan("st", stack).services({})[0]).spec


def test_values_keep_their_meaning() -> None:
    stack = load(
        web(
            "command: [echo, 4129e37, 0755], environment: {A: 123e456, B: 1.10}, stop_grace_period: 0s,"
            "extra_hosts: [db=192.0.2.5], volumes: ['/srv/:/srv:z']"
        )
    )
    spec = spec_of(stack)
    assert (spec.command, spec.env) == (["echo", "4129e37", "0755"], ["A=123e456", "B=1.1"])
    assert (spec.dns.hosts, spec.mounts[0].source) == (["db:192.0.2.5"], "/srv/")
    assert spec.HasField("stop_grace_period")
    assert [each.split(":")[0] for each in stack.warnings] == [
        "services.x-web.environment.B",
        "services.x-web.volumes[0]",
    ]
    assert spec_of(load(format_yaml(stack.document()))) == spec


EVERY_MAP = """
services:
  web:
    image: host
    environment: {A: VALUE}
    labels: {a: VALUE}
    sysctls: {a: VALUE}
    logging: {driver: json-file, options: {compress: VALUE}}
    deploy: {labels: {swarmnet.stateful: VALUE}}
networks: {default: {labels: {a: VALUE}, driver_opts: {encrypted: VALUE}}}
volumes: {data: {labels: {a: VALUE}, driver_opts: {a: VALUE}}}
secrets: {key: {file: key, labels: {a: VALUE}}}
configs: {site: {file: site, labels: {a: VALUE}}}
"""


@pytest.mark.parametrize(
    ("word", "text"),
    [(each, each.lower()) for each in ("true", "True", "TRUE", "false", "False", "FALSE")]
    + [(each, each) for each in ("yes", "No", "on", "OFF")],
)
def test_unquoted_boolean_is_text_in_labels_variables_and_options(word: str, text: str) -> None:
    stack = load(EVERY_MAP.replace("VALUE", word))
    assert stack == load(EVERY_MAP.replace("VALUE", f'"{text}"'))
    assert stack == load(format_yaml(stack.document()))


def test_unquoted_false_overrides_a_label_and_a_variable() -> None:
    on = web("environment: {A: true}, deploy: {labels: {swarmnet.stateful: true}}")
    assert spec_of(load(on)).stateful
    stack = load(on, on.replace("true", "false"))
    assert (spec_of(stack).stateful, spec_of(stack).env, stack.warnings) == (False, ["A=false"], [])
    assert spec_of(stack).HasField("stateful")
    assert not spec_of(load(web("environment: {A: true}"))).HasField("stateful")


def test_ports_are_published_on_their_host_address() -> None:
    ports = (
        "'127.0.0.1::79', '[::1]:80:80/udp', {target: 1, published: 81, host_ip: 10.0.0.0/8}, 82:82, 83:83"
    )
    spec = spec_of(load(web(f"ports: [{ports}], deploy: {{labels: [swarmnet.host-ip=83=10.1.1.1]}}")))
    assert [each.host_ip for each in spec.endpoint.ports] == [
        "127.0.0.1",
        "::1",
        "10.0.0.0/8",
        "",
        "10.1.1.1",
    ]


def test_override_that_docker_ignores_causes_a_warning() -> None:
    stack = load(
        web("read_only: true, deploy: {replicas: 2}"), web("read_only: false, deploy: {replicas: 0}")
    )
    assert (spec_of(stack).read_only, spec_of(stack).replicas) == (True, 0)
    assert [each.split(":")[0] for each in stack.warnings] == ["services.x-web.read_only"]


def network(keys: str) -> str:
    return web("") + f"networks: {{default: {{{keys}}}}}"


TWICE = "secrets: [{source: s, target: a}, {source: s, target: b}]"
IPV6 = "enable_ipv6: true, ipam: {config: [{subnet: 'fd00::/64'}]}"
EQUIVALENT = {
    "two protocols": ([web("ports: [53:53, 53:53/udp]"), web("")], web("ports: [53:53, 53:53/udp]")),
    "one protocol overridden": (
        [web("ports: [53:53, 53:53/udp]"), web("ports: [53:54]")],
        web("ports: [53:54, 53:53/udp]"),
    ),
    "dynamic ports": ([web("ports: [80, 81]"), web("ports: [81, 80:82]")], web("ports: [80, 81, 80:82]")),
    "one secret twice": ([web(TWICE), web("")], web(TWICE)),
    "repeated DNS servers": ([web("dns: ['::1', '::2']")] * 2, web("dns: ['::1', '::2']")),
    "half a ulimit": (
        [web("ulimits: {nofile: {soft: 1, hard: 5}}"), web("ulimits: {nofile: {soft: 2}}")],
        web("ulimits: {nofile: {soft: 2, hard: 5}}"),
    ),
    "encryption": (
        [network("driver_opts: {encrypted: ''}"), network("driver_opts: {mtu: 1400}")],
        network("driver_opts: {encrypted: '', mtu: 1400}"),
    ),
    "internal": ([network(f"internal: true, {IPV6}"), network(IPV6)], network(f"internal: true, {IPV6}")),
    "IPv6 subnet": ([network(IPV6), network("enable_ipv6: true")], network(IPV6)),
    "renamed secret": (
        [web("") + "secrets: {s: {file: f}}", "secrets: {s: {name: n}}"],
        web("") + "secrets: {s: {file: f, name: n}}",
    ),
    "file mode": ([web("secrets: [{source: s, mode: '0440'}]")], web("secrets: [{source: s, mode: 0440}]")),
    "dollar in an extension": ([web("") + "x-script: echo $(id)"], web("")),
    "own extension": ([web("x-swarmnet-note: a")], web("")),
    "extension among services": ([web("") + "  x-env: {A: b}\n  x-base: {tty: true}"], web("")),
    "extension among volumes": ([web("") + "volumes: {x-options: {type: nfs}}"], web("")),
    "extension among secrets": ([web("") + "secrets: {x-base: {labels: [a]}}"], web("")),
    "unused network": ([web("") + "networks: {n: {enable_ipv4: true}}"], web("")),
    "empty volume mode": ([web("volumes: ['/a:/b:$UNSET']")], web("volumes: ['/a:/b']")),
    "empty extra host": ([web("extra_hosts: [$UNSET]")], web("extra_hosts: []")),
    "empty number": (
        [web("deploy: {placement: {max_replicas_per_node: $UNSET}}")],
        web("deploy: {placement: {max_replicas_per_node: 0}}"),
    ),
    "empty mount options": (
        [web("volumes: [{type: bind, source: /a, target: /b, volume: {nocopy: false}}]")],
        web("volumes: ['/a:/b']"),
    ),
    "wildcard address": ([web("ports: ['0.0.0.0:80']")], web("ports: [80]")),
}


@pytest.mark.parametrize(("texts", "plain"), EQUIVALENT.values(), ids=EQUIVALENT)
def test_file_that_docker_misreads_or_refuses_is_read_with_a_warning(texts: list[str], plain: str) -> None:
    stack, expected = load(*texts), load(plain)
    assert stack.document() == expected.document()
    assert stack.warnings
    assert not expected.warnings


def test_external_definition_that_drops_a_name_causes_a_warning() -> None:
    (warning,) = load(network("external: true, name: front"), network("external: true")).warnings
    assert warning.endswith("drops name")


def chain(levels: int, value: str) -> str:
    """Return anchors of which each has `value`, with * standing for the one before."""
    return "x-0: &a0 {a: b}\n" + "".join(
        f"x-{n + 1}: &a{n + 1} {value.replace('*', f'*a{n}')}\n" for n in range(levels)
    )


REFUSED = {
    "port range": ([web("ports: ['1-999999999']")], "a port up to 65535"),
    "many port ranges": ([web("ports: ['1-60000:1-60000']")], "more than 100000 values"),
    "aliases": ([chain(9, "[*, *, *, *, *, *, *, *, *]")], "more than 100000 values"),
    "merge keys": ([chain(30, "{<<: [*, *]}")], "more than 100000 values"),
    "nesting": (["[" * 500], "more than 64 levels"),
    "nesting by aliases": ([chain(70, "[*]")], "more than 64 levels"),
    "cycle": (["x-a: &a [*a]"], "undefined anchor"),
    "variables": ([web(f"user: {'$BIG' * 100}")], "more than 8388608 characters"),
    "long duration": ([web(f"stop_grace_period: {'1' * 100_000}")], "must be a duration"),
    "size": (["#" * (4 * 1024 * 1024 + 1)], "larger than 4194304 bytes"),
    "second document": ([f"{web('')}---\n{web('')}"], "line 4 of 0.yml: a second YAML document"),
    "tag": ([web("ports: !reset []")], "unsupported tag"),
    "unset volume": ([web("volumes: ['${UNSET}:/srv']")], "empty section"),
    "unset address": ([web("ports: ['${UNSET}:80:80']")], "an IP address"),
    "typo in an x- service": ([web(""), "services: {x-web: {prots: [80]}}"], "unsupported keys"),
    "typo in a used network": ([web("") + "networks: {default: {intrenal: true}}"], "unsupported keys"),
    "required in an extension": ([web("") + "x-a: ${UNSET:?}"], "required variable"),
    "dollar in a used extension": (["x-a: &a $(id)\n" + web("user: *a")], "invalid interpolation"),
    "file mode": ([web("secrets: [{source: s, mode: '0480'}]")], "an octal number"),
}


@pytest.mark.parametrize(("texts", "message"), REFUSED.values(), ids=REFUSED)
def test_file_is_refused_with_the_cause(texts: list[str], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        load(*texts)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        (web("profiles: [debug]"), "docker compose config"),
        (web("extends: {service: base}"), "docker compose config"),
        (web("env_file: [{path: a.env, required: false}]"), "docker compose config"),
        (web("user: '${A:+x}'"), "docker compose config"),
        (web("user: '${A-${B:-x}}'"), "docker compose config"),
        (web("") + "include: [other.yml]", "docker compose config"),
        (web("mem_limit: 1g"), "deploy.resources"),
        (web("pull_policy: always"), "Only Docker Compose"),
        (web("ports: [{target: 80, name: web}]"), "Only Docker Compose"),
        (web("networks: {default: {driver_opts: {a: b}}}"), "no driver options"),
        (web("") + "secrets: {s: {driver: vault}}", "no secret drivers"),
        (web("prots: [80]"), "spelling"),
    ],
)
def test_only_an_unknown_key_is_called_a_misspelling(text: str, hint: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        load(text)
    assert hint in refused.value.hint
    assert ("spelling" in refused.value.hint) == (hint == "spelling")


@pytest.mark.parametrize(
    "options",
    [
        "type: bind, source: /a, bind: {create_host_path: true}",
        "type: bind, source: /a, bind: {selinux: z}",
        "type: bind, source: /a, bind: {recursive: enabled}",
        "type: volume, source: a, volume: {labels: {a: b}}",
        "type: tmpfs, tmpfs: {mode: 1023}",
    ],
)
def test_mount_option_that_docker_drops_causes_a_warning(options: str) -> None:
    (warning,) = load(web(f"volumes: [{{target: /b, {options}}}]")).warnings
    assert warning.endswith("has no effect in a stack")


@pytest.mark.parametrize("value", ["s3cret$", "'s3cret", "!s3cret x", "*s3cret"])
def test_error_omits_the_value(value: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        load(web(f"environment: {{A: {value}}}"))
    assert "s3cret" not in str(refused.value)


def test_tag_with_an_undecodable_escape_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="not valid YAML"):
        load(web("user: !%ed%a0%80 a"))


@pytest.mark.parametrize("keys", ["command: $OLD", "environment: [OLD]", "labels: [$OLD=1]"])
def test_undecodable_variable_is_refused(keys: str) -> None:
    Path("stack.yml").write_text(web(keys))
    with pytest.raises(InvalidArgument, match=r"services\.x-web\..* must be valid UTF-8"):
        load_stack(["stack.yml"], {"OLD": "K\udce4se"})
