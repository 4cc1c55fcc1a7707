"""Reads Docker's secrets, which its API never returns, from the container of a temporary service.

Docker mounts them from memory, and they leave through `exec`, whose output it neither logs nor stores.
"""

import signal
import struct
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from secrets import token_hex
from typing import Final

from swarmnet.cli.commands.migrate.docker_swarm import READER_LABEL, DockerSwarm
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.secret import SecretBytes

_LIFETIME_S: Final = 120
"""The container ends by itself after this time, in case the import is killed."""
_POLL_S: Final = 0.1
_LOCAL_IMAGES: Final = 5
_LAST_RESORT: Final = "busybox"
_FRAME: Final = struct.Struct(">B3xI")
_STDOUT: Final = 1
_BY_HAND: Final = "create the secrets with `swarmnet secret create`."


class _Unfit(Exception):
    """The image cannot run `sleep` and `cat`."""


def read_secrets(docker: DockerSwarm, ids: Mapping[str, str]) -> dict[str, SecretBytes]:
    """Return the data of the secrets whose IDs are given by name."""
    if docker.get(f"/nodes/{docker.node_id}")["Spec"]["Availability"] != "active":
        raise FailedPrecondition(
            "cannot read the secrets: this manager of Docker's swarm takes no tasks",
            hint=f"Use a manager whose availability is active, or {_BY_HAND}",
        )
    handlers = {
        each: signal.signal(each, signal.default_int_handler) for each in (signal.SIGTERM, signal.SIGHUP)
    }
    reason = ""
    try:
        for image in _images(docker):
            try:
                docker.post("/services/create", _reader(docker.node_id, image, ids))
                container = _wait_for_container(docker)
                return {name: _read_file(docker, container, id_) for name, id_ in ids.items()}
            except _Unfit as error:
                reason = f"{image}: {error}"
            finally:
                docker.remove_readers()
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    raise FailedPrecondition(
        f"cannot read the secrets: no image with `sleep` and `cat` ran on this manager ({reason})",
        hint=f"Load the image {_LAST_RESORT} into its engine, or {_BY_HAND}",
    )


def _images(docker: DockerSwarm) -> Iterator[str]:
    """Yield images to try: first those of Docker's services that this engine has, which need no registry."""
    containers = (each["Spec"]["TaskTemplate"].get("ContainerSpec") for each in docker.documents.values())
    local = []
    for image in sorted({each["Image"] for each in containers if each}):
        with suppress(NotFound):
            local.append(docker.get(f"/images/{image}/json")["Id"])
    yield from list(dict.fromkeys(local))[:_LOCAL_IMAGES]
    yield _LAST_RESORT


def _reader(node_id: str, image: str, ids: Mapping[str, str]) -> Document:
    files = [
        {"SecretID": id_, "SecretName": name, "File": {"Name": id_, "UID": "0", "GID": "0", "Mode": 0o400}}
        for name, id_ in ids.items()
    ]
    container = {
        "Image": image,
        "Command": ["sleep", str(_LIFETIME_S)],
        "User": "0",
        "Secrets": files,
        "Healthcheck": {"Test": ["NONE"]},
        "StopSignal": "SIGKILL",
    }
    return {
        "Name": f"swarmnet-read-secrets-{token_hex(4)}",
        "Labels": {READER_LABEL: "true"},
        "TaskTemplate": {
            "ContainerSpec": container,
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [f"node.id=={node_id}"]},
            "LogDriver": {"Name": "none"},
        },
    }


def _wait_for_container(docker: DockerSwarm) -> str:
    deadline = time.monotonic() + _LIFETIME_S
    services = [each["ID"] for each in docker.get("/services", {"label": [READER_LABEL]})]
    while services and time.monotonic() < deadline:
        for task in docker.get("/tasks", {"service": services}):
            status = task["Status"]
            if status["State"] == "running":
                return str(status["ContainerStatus"]["ContainerID"])
            if status["State"] in ("complete", "failed", "rejected", "shutdown"):
                raise _Unfit(status.get("Err") or "it ended")
        time.sleep(_POLL_S)
    raise _Unfit("it did not start")


def _read_file(docker: DockerSwarm, container: str, name: str) -> SecretBytes:
    command = {"Cmd": ["cat", f"/run/secrets/{name}"], "AttachStdout": True}
    exec_id = docker.post(f"/containers/{container}/exec", command)["Id"]
    stream = docker.call("POST", f"/exec/{exec_id}/start", {})
    while (result := docker.get(f"/exec/{exec_id}/json"))["Running"]:  # at most until the container ends
        time.sleep(_POLL_S)
    if result["ExitCode"] != 0:
        raise _Unfit("`cat` failed")
    data = b""
    while stream:
        if len(stream) < _FRAME.size or len(stream) < (end := _FRAME.size + _FRAME.unpack_from(stream)[1]):
            raise _Unfit("its output was cut short")
        data += stream[_FRAME.size : end] if stream[0] == _STDOUT else b""
        stream = stream[end:]
    return SecretBytes(data)
