"""Stack files for the model's services."""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.explore.actions.action import fields, options
from tests.explore.actions.services import PORT_CHECK
from tests.explore.driver import requests
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.model.state import DATA_FOLDER, STACK, TARGET_PORTS, Service


def deploy(swarm: Swarm, services: dict[str, Service], *, prune: bool) -> None:
    file = write(swarm, {key: _entry(swarm, f"{STACK}_{key}", each) for key, each in services.items()})
    swarm.command("stack", "deploy", "--detach=true", f"--compose-file={file}", *["--prune"] * prune, STACK)


def write(swarm: Swarm, entries: dict[str, dict]) -> Path:
    networks = {name: {"external": True} for each in entries.values() for name in each["networks"]}
    mounts = (one for each in entries.values() for one in each.get("volumes", ()) if one["type"] == "volume")
    volumes = {each["source"]: swarm.stores.definition(each["source"]) for each in mounts}
    content = {"services": entries, "networks": networks, "volumes": volumes}
    (file := swarm.lab.folder / "stack.yml").write_text(json.dumps(content).replace("$", "$$"))
    return file


def idle_entry(network: str, *fixed: str) -> dict[str, object]:
    return {"image": "host", "command": ["sleep", "9999"], "networks": {network: _address_keys(fixed)}}


def _address_keys(fixed: Iterable[str]) -> dict[str, str]:
    return {f"ipv{6 if ':' in each else 4}_address": each for each in fixed}


@contextmanager
def keeping_tasks(swarm: Swarm) -> Iterator[None]:
    before = requests.await_calm(swarm)
    yield
    kept = requests.await_calm(swarm).ids()
    lost = [f"{each} was replaced" for each in before.endpoints if each.id not in kept]
    require_none("unchanged_deploys_replace_nothing", lost)


def _entry(swarm: Swarm, name: str, service: Service) -> dict[str, object]:
    arguments = swarm.journal.task_arguments(name, service, swarm.program)
    image_at = arguments.index("host")
    given = options(arguments[:image_at])
    mount = fields(dict(given)["mount"].removesuffix(",readonly"))
    check = {option.removeprefix("health-").replace("-", "_"): value for option, value in options(PORT_CHECK)}
    sources = ["/" * each[0].isalpha() + each for each in sorted(service.allow_from)]
    labels = {"swarmnet.allow-from": sources, "swarmnet.stateful": service.stateful_option}
    data = {"type": "volume", "source": service.volume, "target": DATA_FOLDER}
    data |= swarm.stores.mount(service)
    return {
        "image": "host",
        "command": [*arguments[image_at + 1 :], *map(str, TARGET_PORTS)],
        "environment": [f"REVISION={service.revision}", *(e for option, e in given if option == "env")],
        "volumes": [mount | {"read_only": True}, *[data] * service.has_data],
        "networks": dict.fromkeys(service.networks, _address_keys(service.fixed)),  # there is only one
        "ports": [f"{key.number}:{each.target}/{key.protocol}" for key, each in service.ports.items()],
        "healthcheck": {"test": check.pop("cmd"), **check},
        "deploy": {
            "replicas": service.replicas,
            "labels": {key: value for key, value in labels.items() if value not in (None, [])},
            "placement": {"constraints": [f"node.labels.{name}!=barred"]},
            "restart_policy": {"delay": "1s"},
            "update_config": {"parallelism": service.parallelism, "monitor": "1s"},
            "rollback_config": {"monitor": "1s"},
        },
    }
