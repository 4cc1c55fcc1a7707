"""Tests that strings from images and operators cannot inject fields into the shim's spec."""

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.manager.specs.service_spec import validated_spec
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.shim import bencode, shim
from swarmnet.worker.orchestrator.shim.task_mounts import encode_mount

pytestmark = pytest.mark.root

__all__ = ["bench", "mini", "namespace"]

_INJECTION = "A=1\0capabilities=21\0mount=bind\x01/etc\x01/mine\x01\x01"


@pytest.mark.parametrize(
    ("config", "what"),
    [
        ({"Env": [_INJECTION]}, "the task's environment "),
        ({"Env": ["=x"]}, "the task's environment "),
        ({"Cmd": ["sh", _INJECTION]}, "the task's command "),
        ({"Cmd": ["sh", 7]}, "Cmd[1] must be a string"),
        ({"Entrypoint": [_INJECTION]}, "the task's command "),
        ({"WorkingDir": f"/{_INJECTION}"}, "the task's working directory "),
        ({"WorkingDir": "/\ud800"}, "the task's working directory "),
    ],
)
async def test_image_with_invalid_strings_is_rejected(
    bench: Bench, mini: Path, config: dict[str, Any], what: str
) -> None:
    (mini.parent / "config.json").write_text(json.dumps({"config": {"Cmd": ["sh"], **config}}))
    bench.start(image="mini")
    assert what in (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert not taskdir.directory(bench.state_dir, TASK).path.exists()


async def test_a_variable_of_an_image_without_a_value_is_unset(bench: Bench, mini: Path) -> None:
    (mini.parent / "config.json").write_text(json.dumps({"config": {"Env": ["EMPTY"]}}))
    bench.start("sh", "-c", "echo ${EMPTY-unset}.", image="mini")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "unset.\n"


async def test_exec_command_with_nul_is_rejected(bench: Bench) -> None:
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    with pytest.raises(FailedPrecondition, match="the task's command cannot be"):
        await bench.backend.execute(TASK, ["echo", "a\0b"])


_FIELDS: list[tuple[str, Callable[[types.ServiceSpec, str], object]]] = [
    ("command", lambda spec, text: spec.command.append(text)),
    ("entrypoint", lambda spec, text: spec.entrypoint.append(text)),
    ("env", lambda spec, text: spec.env.append(f"A={text}")),
    ("workdir", lambda spec, text: setattr(spec, "workdir", f"/{text}")),
    ("user", lambda spec, text: setattr(spec, "user", text)),
    ("image", lambda spec, text: setattr(spec, "image", text)),
    ("hostname", lambda spec, text: setattr(spec, "hostname", text)),
    ("health.test", lambda spec, text: spec.health.test.extend(["CMD", text])),
    ("labels", lambda spec, text: spec.labels.update({"a": text})),
    ("mounts.source", lambda spec, text: spec.mounts.add(type=1, source=f"/{text}", target="/b")),
    ("mounts.target", lambda spec, text: spec.mounts.add(target=f"/{text}")),
    ("secrets.target", lambda spec, text: spec.secrets.add(name="a", target=text)),
]


@pytest.mark.parametrize(("name", "put"), _FIELDS, ids=[name for name, _ in _FIELDS])
def test_managers_reject_nul_and_name_the_field(
    name: str, put: Callable[[types.ServiceSpec, str], object]
) -> None:
    spec = types.ServiceSpec(name="web", image="host", replicas=1)
    validated_spec(spec)
    put(spec, "secret\0word")
    with pytest.raises(InvalidArgument) as refusal:
        validated_spec(spec)
    assert refusal.value.message == f"{name} has a NUL character"


def _value(rng: random.Random, depth: int = 3) -> object:
    text = "".join(rng.choice("\0\x01=:,deil0123456789é\udcff") for _ in range(rng.randrange(12)))
    kinds = [text, rng.randrange(-(10**9), 10**9)]
    if depth:
        inner = [_value(rng, depth - 1) for _ in range(rng.randrange(4))]
        kinds += [inner, {f"{text}{n}": each for n, each in enumerate(inner)}]
    return rng.choice(kinds)


def test_bencode_round_trips_and_rejects_truncation() -> None:
    rng = random.Random(7)
    for _ in range(500):
        value = _value(rng)
        raw = bencode.encode(value)
        assert bencode.decode(raw) == value
        with pytest.raises(ValueError):
            bencode.decode(raw[: rng.randrange(len(raw))])


def test_value_cannot_inject_a_field() -> None:
    fields = [
        ("variable", "A=1\0capabilities=21"),
        ("mount", encode_mount("bind", "/a\x01", "/b", read_only=True)),
    ]
    decoded = shim.decode(shim.encode(fields))
    assert decoded == {name: [value] for name, value in fields}


async def test_task_with_files_in_the_first_format_is_adopted_but_refuses_exec(bench: Bench) -> None:
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    await bench.executor.close()
    directory = taskdir.directory(bench.state_dir, TASK)
    status, spec = directory.status(), shim.decode((directory.path / "spec").read_bytes())
    fields = "".join(f"{name}={each}\0" for name in spec.keys() - {"calls"} for each in spec[name])
    (directory.path / "spec").write_text(fields)
    (directory.path / "status").write_text(f"pid={status.pid}\0state=running\0init={status.init}\0")
    bench.executor = bench.make()
    await bench.executor.adopt()
    await bench.reached(types.TASK_STATE_RUNNING)
    assert b"service update --force" in (await bench.backend.execute(TASK, ["true"])).err
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)


def test_result_in_the_first_format_is_read(tmp_path: Path) -> None:
    (tmp_path / "status").write_text("pid=1\0state=ended\0code=0\0")
    assert taskdir.TaskDirectory(tmp_path).conclude().state == types.TASK_STATE_COMPLETE
