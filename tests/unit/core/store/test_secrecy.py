"""Every field of a spec is public or secret, and no read-only interface shows a secret one."""

import asyncio
import json
from base64 import b64encode
from collections.abc import AsyncGenerator, Iterator
from typing import Any, cast

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, FakeManagers, make_api, make_swarm
from tests.unit.docker_gateway import DirectClient, serving

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard import reader
from swarmnet.cli.docker_api.server import _routes
from swarmnet.client.client import Client
from swarmnet.client.read_only import ReadOnlyClient
from swarmnet.core.errors import PermissionDenied
from swarmnet.core.store.secrecy import redact
from swarmnet.manager.store import Store

SPECS = (types.ServiceSpec, types.Config, types.Secret, types.Network, types.RegistryAuth)
PUBLIC = {
    "ServiceSpec": (
        "name image mode replicas networks restart labels constraints stop_grace_period update rollback "
        "limits reservations placement_preferences max_replicas_per_node mounts health stop_signal "
        "hostname user workdir secrets configs endpoint force_update cap_add cap_drop read_only ulimits "
        "sysctls dns init no_init no_new_privileges "
        "groups container_labels aliases registry_auth mesh max_concurrent tty "
        "oom_score_adj log_driver sent open_stdin allow_from allow_to egress_policy platforms image_digest "
        "image_platforms image_build stateful addresses"
    ),
    "FixedAddress": "network address optional",
    "Config": "meta name labels template_driver",
    "Secret": "meta name labels template_driver",
    "Network": (
        "meta name driver encrypted subnets index vni port options labels internal attachable scope mtu "
        "path_mtu narrow_node_ids ingress sent_spec encrypting encrypted_at former_mtus step lane_indices"
    ),
    "Encrypting": "phase missed_node_ids awaited",
    "AwaitedNode": "node_id hostname reason down",
    "MtuSetting": "mtu path_mtu",
    "RestartPolicy": "condition delay max_attempts window",
    "UpdatePolicy": "parallelism delay failure_action monitor max_failure_ratio order",
    "Resources": "nano_cpus memory_bytes pids generic swap_bytes swappiness",
    "Mount": (
        "type source target read_only tmpfs_size_bytes tmpfs_mode bind_propagation volume_driver "
        "volume_labels volume_nocopy volume_subpath"
    ),
    "HealthCheck": "interval timeout retries start_period start_interval",
    "FileReference": "id name target uid gid mode",
    "EndpointSpec": "mode ports prefer_local",
    "Ulimit": "name soft hard",
    "DnsConfig": "servers search options hosts",
    "NetworkAliases": "network names",
    "LogDriver": "name",
    "SentFields": "numbers values",
    "Meta": "id version created_at updated_at",
    "Subnet": "cidr gateway ip_range aux_addresses",
    "NetworkSpec": "name driver options subnets labels internal attachable ingress details",
    "PublishedPort": "published target protocol mode host_ip keep_client_address allow_from",
    "EgressRule": "destination protocol first_port last_port",
    "AllowRule": "source protocol first_port last_port network",
}
"""The fields that read-only clients see. A secret field has `[debug_redact = true]` in its .proto instead."""
MARK = "hunter2"


def is_secret(field: FieldDescriptor) -> bool:
    return bool(field.GetOptions().debug_redact)


def is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def spec_fields() -> Iterator[FieldDescriptor]:
    """Yield the fields of the specs and of all swarmnet messages inside them."""
    found: list[Descriptor] = [each.DESCRIPTOR for each in SPECS]
    for message in found:
        for field in message.fields:
            yield field
            inner = field.message_type.fields_by_name["value"] if is_map(field) else field
            kind = inner.message_type
            if kind is not None and kind.full_name.startswith("swarmnet.") and kind not in found:
                found.append(kind)


def test_every_field_of_a_spec_is_classified() -> None:
    listed = {f"{message}.{name}" for message, names in PUBLIC.items() for name in names.split()}
    unmarked = {f"{each.containing_type.name}.{each.name}" for each in spec_fields() if not is_secret(each)}
    assert unmarked == listed, "mark a new field [debug_redact = true] in its .proto, or list it in PUBLIC"


def has_secrets(kind: Descriptor) -> bool:
    return any(is_secret(each) for each in kind.fields)


def with_marks(message: Message) -> Any:
    """Put MARK into every secret field, before and after an equals sign where both are secret."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if not is_secret(field):
            if field.message_type is not None and has_secrets(field.message_type):
                with_marks(value.add() if field.is_repeated else value)
        elif is_map(field):
            value["option"] = MARK
        elif field.is_repeated:
            value.append(f"NAME={MARK}" if field.name == "env" else f"{MARK}={MARK}")
        else:
            text = json.dumps({"Labels": {"a": MARK}})  # `as_given` is JSON
            setattr(message, field.name, text.encode() if field.type == field.TYPE_BYTES else text)
    return message


@pytest.fixture
def swarm() -> Store:
    """A service, a task and a config, each called `shop` and with MARK in all their secret fields."""
    made, meta = make_swarm(), types.Meta(id="shop")
    spec = with_marks(types.ServiceSpec(name="shop", image="host"))
    spec.sent.values.CopyFrom(with_marks(types.ServiceSpec()))
    local.put(
        made.state,
        types.Service(meta=meta, spec=spec, previous_spec=spec, sent_spec=spec),
        types.Task(meta=meta, service_id="shop", node_id="node-w1", spec=spec),
        types.Config(meta=meta, name="shop", data=MARK.encode()),
    )
    return made


def test_redaction_keeps_only_the_names_of_variables_and_options(swarm: Store) -> None:
    service = swarm.state.get(types.Service, "shop")
    assert service is not None
    shown = redact(service)
    assert MARK not in str(shown)
    assert list(shown.spec.env) == ["NAME=[redacted]"]
    assert list(shown.spec.command) == list(shown.spec.entrypoint) == ["[redacted]"]
    assert dict(shown.spec.log_driver.options) == {"option": "[redacted]"}
    assert list(service.spec.env) == [f"NAME={MARK}"]


def test_redaction_sets_no_field() -> None:
    bare = types.Service(spec=types.ServiceSpec(name="web"))
    assert redact(bare).SerializeToString() == bare.SerializeToString()


async def leaking_routes(swarm: Store, *, read_only: bool) -> set[str]:
    """Return the paths of the Docker API's GET routes whose answer has MARK. Streams are left out."""
    paths = {each.path for each in _routes() if each.method == "GET" and "{api" not in each.path}
    paths = {each.replace("{kind:secrets|configs}", "configs").replace("{ref}", "shop") for each in paths}
    leaking = set()
    async with serving(swarm, read_only=read_only) as docker:
        for path in paths:
            if not path.endswith(("/events", "/logs")) and not path.startswith("/swarm"):
                text = json.dumps((await docker.get(path)).body)
                if MARK in text or b64encode(MARK.encode()).decode() in text:
                    leaking.add(path)
    return leaking


async def test_the_read_only_docker_socket_shows_no_secret_field(swarm: Store) -> None:
    expected = {"/services", "/services/shop", "/tasks", "/tasks/shop", "/configs/shop"}
    assert await leaking_routes(swarm, read_only=False) == expected
    assert await leaking_routes(swarm, read_only=True) == set()


class Watchable(DirectClient):
    async def watch(self, *kinds: int, after: int = 0) -> AsyncGenerator[control.WatchEvent]:
        yield control.WatchEvent(task=types.Task(spec=types.ServiceSpec(command=[MARK])))
        await asyncio.Event().wait()


def client_of(swarm: Store) -> Client:
    return cast("Client", Watchable(make_api(swarm, FakeManagers({HERE: True, "node-m2": False}))))


async def test_the_dashboard_is_given_no_secret_field(swarm: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "view", lambda snapshot, *_: snapshot)
    snapshots: asyncio.Queue[Any] = asyncio.Queue()
    dashboard = reader.Reader(client_of(swarm), snapshots.put_nowait)
    running = asyncio.create_task(dashboard.run())
    dashboard.watched(True)
    async with asyncio.timeout(TIMEOUT_S):
        while not (snapshot := await snapshots.get()).tasks:
            pass
    running.cancel()
    await asyncio.wait([running])
    assert "NAME=[redacted]" in repr(snapshot)
    assert MARK not in repr(snapshot)


async def test_a_read_only_client_has_the_rights_of_a_reader(swarm: Store) -> None:
    client = ReadOnlyClient(client_of(swarm))
    with pytest.raises(PermissionDenied, match="GetJoinTokens"):
        await client.GetJoinTokens(control.GetJoinTokensRequest())
    with pytest.raises(PermissionDenied, match="Backup"):
        client.Backup(control.BackupRequest())
    changes = client.watch()
    assert (await anext(changes)).task.spec.command == ["[redacted]"]
    await changes.aclose()
