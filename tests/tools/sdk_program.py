"""A typical program that uses docker's Python SDK against DOCKER_HOST. Prints "done" on success.

The arguments are options of the network that it creates. With the argument `run`, it also waits for tasks.
"""

import sys
import time
from collections.abc import Callable

import docker  # type: ignore[import-not-found]  # in a separate venv
from docker.errors import APIError  # type: ignore[import-not-found]
from docker.types import (  # type: ignore[import-not-found]
    EndpointSpec,
    Mount,
    NetworkAttachmentConfig,
    Resources,
    RestartPolicy,
    SecretReference,
    ServiceMode,
    UpdateConfig,
)

options = dict.fromkeys(sys.argv[1:], "")
has_tasks = options.pop("run", None) is not None

client = docker.from_env()
assert client.ping()
assert client.info()["Swarm"]["LocalNodeState"] == "active"
assert client.swarm.attrs["JoinTokens"]["Worker"]
assert {each.attrs["Description"]["Hostname"] for each in client.nodes.list()} >= {"m1", "w1", "w2"}
before = {each.name for each in client.services.list()}


def await_tasks(count: int) -> None:
    """Wait until exactly `count` tasks of the service's current spec are running."""
    wanted = {"desired-state": "running", "_up-to-date": "true"}
    while [each["Status"]["State"] for each in service.tasks(dict(wanted))] != count * ["running"]:
        time.sleep(0.2)


network = client.networks.create("mine", driver="overlay", options=options, labels={"a": "b"})
assert [each.id for each in client.networks.list(names=["mine"], filters={"driver": "overlay"})] == [
    network.id
]
secret = client.secrets.create(name="key", data=b"s3cret")
config = client.configs.create(name="site", data=b"open")
assert client.configs.get(config.id).name == "site"

service = client.services.create(
    "host",
    ["sh", "-c", "echo begun; exec sleep 1000"],
    name="shop",
    env=["A=b"],
    networks=[NetworkAttachmentConfig("mine", aliases=["store"])],
    endpoint_spec=EndpointSpec(ports={8080: 80}),
    mode=ServiceMode("replicated", replicas=2),
    mounts=[Mount("/run/data", "data", type="volume")],
    resources=None if has_tasks else Resources(mem_limit=64 << 20),  # lab nodes cannot limit memory
    restart_policy=RestartPolicy(condition="on-failure", max_attempts=3),
    secrets=[SecretReference(secret.id, "key")],
    update_config=UpdateConfig(parallelism=1, order="start-first"),
    constraints=["node.role==worker"],
    stop_grace_period=1,
)
every = client.services.create("host", ["sleep", "9"], name="every", mode=ServiceMode("global"))
assert {each.name for each in client.services.list(filters={"mode": "global"})} == {"every"}
assert service.scale(3)
service.reload()
assert service.attrs["Spec"]["Mode"] == {"Replicated": {"Replicas": 3}}
if has_tasks:
    await_tasks(3)
    assert b"".join(service.logs(stdout=True)) == 3 * b"begun\n"
service.update(env=["A=c"], networks=["mine"])
service.reload()
assert service.attrs["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=c"]
if has_tasks:
    await_tasks(3)


def fails_with(call: Callable[[], object], status: int) -> bool:
    try:
        call()
    except APIError as error:
        return bool(error.status_code == status)
    return False


assert fails_with(lambda: client.services.create("host", name="shop"), 409)
assert fails_with(lambda: client.services.get("nothere"), 404)

for each in (service, every, network, secret, config):
    each.remove()
assert {each.name for each in client.services.list()} == before
print("done")
