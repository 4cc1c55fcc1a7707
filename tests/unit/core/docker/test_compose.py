"""Stack files produce the same requests as the docker CLI 28.2, which asked.json records."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from swarmnet.core.docker.compose.context import Location, StackContext
from swarmnet.core.docker.compose.interpolation import interpolate
from swarmnet.core.docker.compose.plan import Plan
from swarmnet.core.docker.compose.stack import Stack, ignored_key_warnings, read_stack
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.errors import InvalidArgument

FOLDER: Final = Path(__file__).parent / "stacks"
RECORDED: Final = json.loads((FOLDER / "asked.json").read_text())
CONTEXT: Final = StackContext(
    "/srv/stack", "/root", {"HOST": "example.org", "HOME": "/root"}, lambda name: (FOLDER / name).read_text()
)


def read(*names: str) -> Stack:
    return read_stack([yaml.safe_load((FOLDER / name).read_text()) for name in names], CONTEXT)


def without_unset(value: Any) -> Any:
    """Return `value` without the zero values that the Go client sends for unset fields."""
    if isinstance(value, dict):
        fields = {name: without_unset(each) for name, each in value.items()}
        return {name: each for name, each in fields.items() if each not in (None, "", False, [], {})}
    return [without_unset(each) for each in value] if isinstance(value, list) else value


def recorded_requests(which: str, path: str) -> dict[str, Any]:
    return {
        each["body"]["Name"]: without_unset(each["body"]) for each in RECORDED[which] if each["path"] == path
    }


@pytest.mark.parametrize(
    ("which", "files"),
    [("shop", ["shop.yml"]), ("tools", ["tools.yml"]), ("merged", ["base.yml", "more.yml"])],
)
def test_requests_match_the_docker_cli(which: str, files: list[str]) -> None:
    plan = Plan("st", read(*files))
    names = [each["SecretName"] for each in secrets_of(plan)]
    ids = {f"secrets/{name}": f"id-{name}" for name in names} | {
        f"configs/{name}": f"id-{name}" for name in ("st_site", "given-2")
    }

    assert {each["Name"]: without_unset(each) for each in plan.services(ids)} == recorded_requests(
        which, "services/create"
    )
    assert {each["Name"]: without_unset(each) for each in plan.networks()} == recorded_requests(
        which, "networks/create"
    )
    assert {
        name: without_unset({"Name": name, "Labels": own}) for name, own, *_ in plan.blobs("secrets")
    } == {
        name: {key: value for key, value in body.items() if key != "Data"}
        for name, body in recorded_requests(which, "secrets/create").items()
    }


def secrets_of(plan: Plan) -> list[dict[str, Any]]:
    return [
        secret
        for spec in plan.services({})
        for secret in spec["TaskTemplate"]["ContainerSpec"].get("Secrets", ())
    ]


def test_ignored_keys_produce_dockers_warnings() -> None:
    unsupported, deprecated = ignored_key_warnings(read("tools.yml"))
    assert unsupported == "Ignoring unsupported options: links, restart, tmpfs"
    assert deprecated.startswith("Ignoring deprecated options:\n\ncontainer_name: Setting the container name")
    assert ignored_key_warnings(read("base.yml")) == []


@pytest.mark.parametrize(
    ("options", "added", "is_stored", "is_warned_of"),
    [
        ("[no-new-privileges]", "SETUID", True, False),
        ("[no-new-privileges:true, label:disable]", "cap_setuid", True, True),
        ("[No-New-Privileges=True]", "SETUID", True, False),
        ("[no-new-privileges: true]", "SETUID", True, False),
        ("[no-new-privileges, no-new-privileges:false]", "SETUID", False, False),
        ("[no-new-privileges:maybe]", "SETUID", False, True),
        ("[no-new-privileges:true]", "CHOWN", False, False),  # it holds anyway, and no task is replaced
    ],
)
def test_no_new_privileges_is_honoured(options: str, added: str, is_stored: bool, is_warned_of: bool) -> None:
    text = f"services: {{web: {{image: web, cap_add: [{added}], security_opt: {options}}}}}"
    stack = read_stack([yaml.safe_load(text)], CONTEXT)
    (request,) = Plan("st", stack).services({})
    assert service_request(request).spec.no_new_privileges is is_stored
    warning = (
        "security_opt 'label:disable' of service web" if is_stored else "unsupported options: security_opt"
    )
    assert ignored_key_warnings(stack) == [f"Ignoring {warning}"] * is_warned_of


def test_external_objects_are_not_created() -> None:
    plan = Plan("st", read("tools.yml"))
    assert {kind: plan.external(kind) for kind in ("networks", "secrets", "configs")} == {
        "networks": ["my-multi-host-network"],
        "secrets": ["given"],
        "configs": ["given-2"],
    }


def test_generic_resources_are_reserved() -> None:
    reservations = {"generic_resources": [{"discrete_resource_spec": {"kind": "gpu", "value": 2}}]}
    services = {"a": {"image": "x", "deploy": {"resources": {"reservations": reservations}}}}
    (spec,) = Plan("st", read_stack([{"services": services}], CONTEXT)).services({})
    assert dict(service_request(spec).spec.reservations.generic) == {"gpu": 2}


def test_services_can_be_jobs() -> None:
    deploys = {"a": {"mode": "replicated-job", "replicas": 3}, "b": {"mode": "global-job"}}
    services = {name: {"image": "x", "deploy": deploy} for name, deploy in deploys.items()}
    modes = [spec["Mode"] for spec in Plan("st", read_stack([{"services": services}], CONTEXT)).services({})]
    assert modes == [{"ReplicatedJob": {"MaxConcurrent": 3, "TotalCompletions": 3}}, {"GlobalJob": {}}]


def test_configs_and_secrets_can_be_templates() -> None:
    blob = {"key": {"file": "./key", "template_driver": "golang"}}
    stack = read_stack([{"services": {"web": {"image": "a"}}, "configs": blob, "secrets": blob}], CONTEXT)
    plan = Plan("st", stack)
    assert [each.template_driver for each in (*plan.blobs("configs"), *plan.blobs("secrets"))] == [
        "golang",
        "golang",
    ]


def test_short_volume_syntax_supports_dockers_modes() -> None:
    volumes = ["/:/rootfs:ro,rslave", "/srv:/srv:rw", "data:/data:nocopy"]
    stack = read_stack(
        [{"services": {"web": {"image": "x", "volumes": volumes}}, "volumes": {"data": None}}], CONTEXT
    )
    (spec,) = Plan("st", stack).services({})
    root, srv, data = spec["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert (root["ReadOnly"], root["BindOptions"]) == (True, {"Propagation": "rslave"})
    assert srv == {"Type": "bind", "Source": "/srv", "Target": "/srv"}
    assert data["VolumeOptions"]["NoCopy"]


def test_merged_stack_round_trips_as_a_stack_file() -> None:
    whole = read("base.yml", "more.yml")
    again = read_stack([json.loads(json.dumps(whole.document()))], CONTEXT)
    assert Plan("st", again).services({}) == Plan("st", whole).services({})


@pytest.mark.parametrize(
    ("value", "found"),
    [
        ("$A.${A}", "1.1"),
        ("${B:-x}${B-y}${NONE-z}", "xz"),
        ("$$A $${A}", "$A ${A}"),
        ("${NONE}", ""),
        (["$A", {"k": "$A"}, 5], ["1", {"k": "1"}, 5]),
    ],
)
def test_variables_are_interpolated(value: object, found: object) -> None:
    assert interpolate(value, Location(replace(CONTEXT, environment={"A": "1", "B": ""}))) == found


@pytest.mark.parametrize(
    ("value", "found"),
    [
        ("$A-alpine", "s3cret-alpine"),
        ("$A-$A", "s3cret-s3cret"),
        ("$A?ssl=1", "s3cret?ssl=1"),
        ("$A:-x", "s3cret:-x"),
        ("my$s3cret-x", "my-x"),
        ("${A:?set it in the env-file}", "s3cret"),
        ("${NONE-s3cret:-)}", "s3cret:-)"),
    ],
)
def test_variable_that_docker_misreads_follows_the_specification(value: str, found: str) -> None:
    at = Location(replace(CONTEXT, environment={"A": "s3cret"}))
    assert interpolate(value, at) == found
    (warning,) = at.warnings
    assert "s3cret" not in warning


@pytest.mark.parametrize(
    ("service", "message"),
    [
        ({"imaeg": "x"}, "services.web.imaeg"),
        ({"image": "${A-${B:-c}}"}, "variables cannot be nested"),
        (
            {"image": "x", "ports": ["a:b"]},
            "services.web.ports[0] must be a port mapping such as 8080:80, not 'a:b'",
        ),
        ({"image": "x", "ports": ["80:80-82"]}, "ranges of equal length"),
        ({"image": "${A:?say A}"}, "required variable A is missing a value: say A"),
        ({"image": "${A"}, "invalid interpolation format for services.web.image"),
        (
            {"image": "x", "deploy": {"replicas": "many"}},
            "services.web.deploy.replicas must be a whole number",
        ),
        ({"image": "x", "deploy": {"colour": "red"}}, "services.web.deploy.colour"),
        ({"image": "x", "deploy": {"mode": "job"}}, "unknown mode 'job'"),
        (
            {"image": "x", "deploy": {"mode": "global-job", "replicas": 2}},
            "replicated or replicated-job mode",
        ),
        (
            {"image": "x", "deploy": {"resources": {"limits": {"memory": "lots"}}}},
            "must be a size such as 128M",
        ),
        (
            {"image": "x", "environment": {"A": [1]}},
            "services.web.environment.A must be a string or a number",
        ),
        ({"image": "x", "networks": ["nowhere"]}, "undefined network 'nowhere'"),
        ({"image": "x", "volumes": ["data:/data"]}, "undefined volume 'data'"),
        ({"image": "x", "volumes": ["/srv:/srv:ro,q"]}, "services.web.volumes[0]: unknown volume mode 'q'"),
        ({"image": "x", "command": "a 'b"}, "unclosed quote"),
        ({"image": "x", "ulimits": {"nofile": {"soft": 1}}}, "services.web.ulimits.nofile has no hard"),
        ({"build": "."}, "services.web has no image"),
        ("x", "services.web must be a map"),
    ],
)
def test_invalid_service_error_names_the_key(service: object, message: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        Plan("st", read_stack([{"services": {"web": service}}], CONTEXT)).services({})
    assert message in refused.value.message


@pytest.mark.parametrize(
    ("ranges", "message"),
    [
        ([{"subnet": "10.9.0.0/24", "colour": "red"}], "networks.n.ipam.config[0].colour"),
        ({"subnet": "10.9.0.0/24"}, "networks.n.ipam.config must be a list"),
        (["10.9.0.0/24"], "networks.n.ipam.config[0] must be a map"),
    ],
)
def test_invalid_network_error_names_the_key(ranges: object, message: str) -> None:
    service = {"image": "x", "networks": ["n"]}
    with pytest.raises(InvalidArgument) as refused:
        read_stack([{"services": {"web": service}, "networks": {"n": {"ipam": {"config": ranges}}}}], CONTEXT)
    assert message in refused.value.message


def test_stack_may_have_thousands_of_objects() -> None:
    services = {f"s{number}": {"image": "x"} for number in range(2000)}
    assert len(read_stack([{"services": services}], CONTEXT).services) == 2000


def test_every_spec_is_a_valid_service_request() -> None:
    for which in ("shop.yml", "tools.yml", "base.yml"):
        for spec in Plan("st", read(which)).services({}):
            assert service_request(spec).spec.name == spec["Name"]
