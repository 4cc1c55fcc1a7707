"""`--with-registry-auth` reads the credentials that docker reads, and names the fault in any others."""

import json
from base64 import b64encode, encodebytes
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.cli.commands.service.registry_auth import Logins
from swarmnet.core.errors import FailedPrecondition

REGISTRY, HUB = "registry.example:5000", "https://index.docker.io/v1/"
IMAGE = f"{REGISTRY}/web:1"
AUTH, TOKEN = RegistryAuth(username="me", password="correct:horse"), RegistryAuth(identity_token="battery")
ENTRY = {"auth": b64encode(b"me:correct:horse").decode()}
OTHER = {"username": "other", "password": "staple"}

HELPER = """#!/bin/sh
read server
case "$1 $server" in
"get registry.example:5000") echo '{"Username": "me", "Secret": "correct:horse"}';;
"get https://index.docker.io/v1/") echo '{"Username": "<token>", "Secret": "battery"}';;
"get empty.example") echo '{"Username": "", "Secret": null}';;
"get garbled.example") echo '["correct:horse"]';;
"get locked.example") echo 'correct:horse is locked'; exit 3;;
*) echo 'credentials not found in native keychain'; exit 1;;
esac
"""


@pytest.fixture(autouse=True)
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "docker-credential-test").write_text(HELPER)
    (tmp_path / "docker-credential-test").chmod(0o700)
    return tmp_path / "config.json"


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


@pytest.mark.parametrize(
    "config",
    [
        {"auths": {REGISTRY: ENTRY}},
        {"auths": {f"https://{REGISTRY}/v2/": ENTRY}},
        {"auths": {f"{REGISTRY.upper()}/v2/": ENTRY}},
        {"auths": {f"https://{REGISTRY}": OTHER, REGISTRY: ENTRY}},
        {"auths": {REGISTRY: {}, f"https://{REGISTRY}": ENTRY}},
        {"auths": {REGISTRY: {"username": "me", "password": "correct:horse"}}},
        {"auths": {REGISTRY: ENTRY | OTHER}},
        {"auths": {REGISTRY: {"auth": encodebytes(b"me:correct:horse\n").decode()}}},
        {"Auths": {REGISTRY: {"Username": "me", "Password": "correct:horse", "auth": None}}},
        {"auths": {"a.example": None, "b.example": {"auth": "?"}, REGISTRY: ENTRY}},
        {"auths": {REGISTRY: ENTRY}, "credHelpers": None, "credsStore": None},
        {"auths": {REGISTRY: ENTRY}, "credHelpers": {REGISTRY: ""}, "credsStore": "missing"},
        {"auths": None, "credsstore": "test"},
        {"auths": {REGISTRY: OTHER}, "credHelpers": {REGISTRY: "test"}, "credsStore": "missing"},
    ],
)
def test_each_form_gives_the_same_credentials(file: Path, config: object) -> None:
    file.write_text(json.dumps(config))
    assert Logins().for_image(IMAGE) == AUTH


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_from_windows_is_read(file: Path, encoding: str) -> None:
    file.write_text(json.dumps({"auths": {REGISTRY: ENTRY}}, indent=2), encoding, newline="\r\n")
    assert Logins().for_image(IMAGE) == AUTH


@pytest.mark.parametrize(
    "config",
    [
        {"auths": {HUB: {"auth": "", "identitytoken": "battery"}}},
        {"auths": {"docker.io": {"identityToken": "battery"}}},
        {"credHelpers": {HUB: "test"}},
    ],
)
def test_all_names_of_docker_hub_share_a_login(file: Path, config: object) -> None:
    file.write_text(json.dumps(config))
    for image in ("nginx", "me/web:2", "docker.io/me/web", "index.docker.io/me/web"):
        assert Logins().for_image(image) == TOKEN


@pytest.mark.parametrize(
    "text", [None, "", "\n", "null", '{"auths": {"empty.example": {}}}', '{"credsStore": "test"}']
)
def test_registry_without_a_login_has_no_credentials(file: Path, text: str | None) -> None:
    if text is not None:
        file.write_text(text)
    assert Logins().for_image("empty.example/web") is None
    assert Logins().for_image("other.example/web") is None


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (b'{\n  // horse\n  "auths": {}\n}', "line 2, column 3 is not valid JSON"),
        (b'{\r\n  "auths": {},\r\n\r\n}', "line 2, column 14 is not valid JSON (Illegal trailing comma"),
        (b'{\n  "auths": {}\n  "horse": 1\n}', "line 3, column 3 is not valid JSON"),
        (b'{\n  "auths": "horse\xe4"}', "line 2 is not valid UTF-8"),
        (b'["horse"]', "its content must be a JSON object"),
        (b"[" * 100_000, "its content is nested too deeply"),
        (b'{"auths": ["horse"]}', "auths must be a JSON object"),
        (b'{"credsStore": ["horse"]}', "credsStore must be a string"),
        (b'{"auths": {"a.b": "horse"}}', 'auths."a.b" must be a JSON object'),
        (b'{"auths": {"a.b": {"auth": "me:horse"}}}', 'auths."a.b".auth must be USER:PASSWORD in base64'),
        (b'{"auths": {"a.b": {"auth": "aG9yc2U="}}}', 'auths."a.b".auth must be USER:PASSWORD in base64'),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_create_names_the_fault_but_no_value(host: Host, file: Path, content: bytes, fault: str) -> None:
    fake = host.manager()
    file.write_bytes(content)
    result = host.swarmnet("service", "create", "-d", "--with-registry-auth", "a.b/web")
    assert result.status == 1
    assert f"cannot read {file}: {fault}" in result.err
    assert "horse" not in result.err
    assert not fake.requests["CreateService"]


def test_unreadable_file_is_refused_with_the_reason(file: Path) -> None:
    file.mkdir()
    with pytest.raises(FailedPrecondition, match=r"config\.json: Is a directory"):
        Logins().for_image(IMAGE)


@pytest.mark.parametrize(
    ("registry", "why"),
    [
        ("bad.example", "missing: it is not in PATH\nInstall it, or remove it from credsStore"),
        ("garbled.example", "test: its answer is malformed"),
        ("locked.example", "test: status 3\nRun `echo locked.example | docker-credential-test get`"),
    ],
)
def test_failed_helper_is_named_but_not_quoted(file: Path, registry: str, why: str) -> None:
    file.write_text(json.dumps({"credsStore": "test", "credHelpers": {"bad.example": "missing"}}))
    with pytest.raises(FailedPrecondition) as raised:
        Logins().for_image(f"{registry}/web")
    assert f"for {registry} from docker-credential-{why}" in str(raised.value)
    assert "horse" not in str(raised.value)


def test_variable_precedes_the_file_for_its_own_registries(
    host: Host, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = host.manager()
    fake.answers["CreateService"] = [control.CreateServiceResponse(id="s")]
    file.write_text(json.dumps({"auths": {REGISTRY: OTHER, HUB: {"identitytoken": "battery"}}}))
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {REGISTRY: ENTRY}}))
    shadowed, other = (
        host.swarmnet("service", "create", "-d", "--with-registry-auth", e) for e in (IMAGE, "nginx")
    )
    assert f"from DOCKER_AUTH_CONFIG, not those in {file}" in shadowed.err
    assert other.err == ""
    assert [each.registry_auth for each in fake.requests["CreateService"]] == [AUTH, TOKEN]


@pytest.mark.parametrize(
    ("value", "warning"),
    [
        ('{"auths": horse}', "DOCKER_AUTH_CONFIG: line 1, column 11 is not valid JSON"),
        ('{"credsStore": "missing"}', "the credential helper in DOCKER_AUTH_CONFIG"),
        (json.dumps({"auths": {REGISTRY: {"registrytoken": "horse"}}}), f"the registrytoken for {REGISTRY}"),
    ],
)
def test_unusable_variable_gets_one_warning(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], value: str, warning: str
) -> None:
    file.write_text(json.dumps({"auths": {REGISTRY: ENTRY}}))
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", value)
    logins = Logins()
    assert logins.for_image(IMAGE) == logins.for_image(IMAGE) == AUTH
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"Warning: ignoring {warning}")
    assert "horse" not in line
