"""Trials of what operators and their programs rely on: reservations, retries, credentials and signals."""

import signal
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from uuid import uuid4

from tests.explore.driver import stacks
from tests.explore.driver.trials import Trial, Waits
from tests.explore.driver.waits import LIMIT_S
from tests.explore.model.state import OUTSIDE_ADDRESS
from tests.unit import image_layouts

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError

_STACK: Final = "trial"
_WRITER: Final = "import time\nwhile True: print(time.time()); time.sleep(0.002)"


def _service(trial: Trial, name: str) -> types.Service:
    return trial.swarm.api.GetService(control.GetRequest(ref=name)).service


def _addresses(trial: Trial, name: str) -> set[str]:
    given = [one for each in trial.tasks(name) for one in each.attachments]
    return {each.address.partition("/")[0] for each in (*given, *_service(trial, name).virtual_addresses)}


def full_subnets_spare_fixed_addresses(trial: Trial) -> Waits:
    """A service without tasks keeps its address from one that needs it, until it is removed."""
    network, address = trial.create_network("--subnet=10.57.0.0/29"), f"10.57.0.{trial.dice.randint(2, 6)}"
    holder = trial.create(f"--network=name={network},ip={address} --replicas=0")
    greedy = trial.create(f"--network={network} --replicas=2")  # with both virtual IPs, that makes five
    yield from trial.runs(greedy, 2)
    trial.swarm.attempt("service", "scale", "-d", f"{greedy}=3")
    yield from trial.rests(f"{address} to be unused", lambda: address not in _addresses(trial, greedy))
    trial.update(holder, "--replicas=1")
    yield from trial.runs(holder, 1)
    trial.check(f"{holder} to have {address}", address in _addresses(trial, holder))
    trial.remove(holder)
    trial.update(greedy, "--replicas=4")
    yield from trial.runs(greedy, 4)


def stacks_reserve_addresses_first(trial: Trial) -> Waits:
    """No earlier service of a file takes a later one's address. With two replicas, the key only warns."""
    network = trial.create_network("--subnet=10.58.0.0/27")
    entries = {key: stacks.idle_entry(network, f"10.58.0.{at}") for at, key in enumerate("bc", 2)}
    many = stacks.idle_entry(network, "10.58.0.30") | {"deploy": {"replicas": 2}}
    file = stacks.write(trial.swarm, {"a": many} | entries)
    result = trial.swarm.attempt("stack", "deploy", "--detach=true", f"--compose-file={file}", _STACK)
    trial.check(f"a deployment with a warning: {result}", not result.status and "address" in result.err)
    trial.names += (f"{_STACK}_{key}" for key in "abc")
    yield from trial.runs(f"{_STACK}_a", 2)
    for at, name in enumerate(trial.names[1:], 2):
        yield from trial.runs(name, 1)
        found = trial.tasks(name)[0].attachments[0].address
        trial.check(f"{name} to have its address, not {found}", found == f"10.58.0.{at}/27")


def repeated_creates_return_the_first_result(trial: Trial) -> Waits:
    api, name = trial.swarm.api, "trial-repeated"
    file = {"name": name, "data": b"x"}, "Update", {"labels": {"a": "b"}}
    spec = types.ServiceSpec(name=name, image="host", command=["sleep", "9999"])
    kinds = {
        "Config": file,
        "Secret": file,
        "Network": ({"name": name}, "Update", {"policy": "learn"}),
        "Service": ({"spec": spec}, "Scale", {"replicas": 1}),
    }

    def call(method: str, **fields: object) -> object:
        try:
            return getattr(api, method)(getattr(control, f"{method}Request")(**fields))
        except SwarmnetError as error:
            return trial.check(f"{method} to succeed: {error}", False)

    for kind, (given, verb, changed) in kinds.items():
        first = call(f"Create{kind}", request_id=(request_id := uuid4().hex), **given).id
        call(verb + kind, ref=name, **changed)
        yield "the other scripts"
        trial.check(f"the first {kind}", call(f"Create{kind}", request_id=request_id, **given).id == first)
        trial.command(kind.lower(), "rm", name)


def _load_images(trial: Trial, *names: str, build: str = "") -> Waits:
    for name in names:
        with TemporaryDirectory() as path:
            layout = image_layouts.Layout(Path(path))
            layer = layout.layer([image_layouts.file("name", name.encode())])
            layout.finish(layer, config={"Env": [f"BUILD={build}"]})
            trial.swarm.command("image", "load", f"--name={name}", path, on=trial.hosts[0])
    yield from trial.until(
        "the images", lambda: names[-1] in str(trial.swarm.api.ListNodes(control.ListNodesRequest()))
    )


def image_updaters_change_nothing_else(trial: Trial) -> Waits:
    swarm = trial.swarm
    old, new = (f"{OUTSIDE_ADDRESS}/app:{each}" for each in "12")
    yield from _load_images(trial, old, new)
    labels = (f"--label=com.docker.stack.namespace={each}" for each in ("trial-ci", "trial-ci2"))
    own, other = (trial.create(f"--replicas=0 {each}", image=old) for each in labels)
    refused = [
        *(f"service update -d {own} --image={each}" for each in ("host", old.replace("app", "app2"))),
        f"service update -d {own} --image={old} --env-add=A=b",
        f"service update -d {other} --image={new}",
        *(f"service {each}" for each in (f"rollback -d {own}", f"scale -d {own}=1", f"rm {own}")),
        *("network create trial-refused", "key rotate --detach"),
    ]
    with TemporaryDirectory() as folder:
        trial.command(
            "swarm", "credentials", "create", "--name=ci", "--update-images=trial-ci", f"{folder}/ci"
        )
        result = swarm.attempt_remotely(f"{folder}/ci", "service", "update", own, f"--image={new}")
        specs = [_service(trial, each).spec for each in (own, other)]
        trial.check(f"the new image: {result}", not result.status and specs[0].image == new)
        for command in refused:
            yield "the other scripts"
            result = swarm.attempt_remotely(f"{folder}/ci", *command.split())
            trial.check(f"a refusal of `{command}`: {result}", result.status == 1)
    trial.check("no other change", specs == [_service(trial, each).spec for each in (own, other)])
    trial.command("swarm", "credentials", "rm", "ci")
    for name in (own, other):
        trial.remove(name)
    trial.command("image", "rm", old, new)


def deploys_follow_loaded_builds(trial: Trial) -> Waits:
    """Giving a service its image again changes it only if another build was loaded meanwhile."""
    if trial.swarm.model.outdated:  # 0.8.0 does not notice a new build
        return
    image = f"{OUTSIDE_ADDRESS}/rebuilt:1"
    yield from _load_images(trial, image)
    name = trial.create("--replicas=0", image=image)
    for build, version in (("", 1), ("2", 2)):
        yield from _load_images(trial, image, build=build)
        trial.update(name, f"--image={image}")
        trial.check(f"spec version {version}", _service(trial, name).spec_version == version)
    trial.remove(name)
    trial.command("image", "rm", image)


def run_forwards_signals(trial: Trial) -> Waits:
    """The command handles the signal, and `run` passes on its last output and its status."""
    number = trial.dice.choice([signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
    program = f"trap 'echo last; exit 7' {number:d}; echo ready; sleep {trial.swarm.limit_s(LIMIT_S)} & wait"
    argv = [
        "swarmnet",
        "run",
        f"--network={trial.create_network('--attachable')}",
        "host",
        "sh",
        "-c",
        program,
    ]
    argv[:0] = "env", "--default-signal"  # a shell's background job ignores SIGINT
    with (log := trial.swarm.lab.folder / "run.txt").open("w") as out:
        process = trial.swarm.lab.popen(trial.hosts[0], argv, stdin=subprocess.DEVNULL, stdout=out)
    yield from trial.until("the command's first output", log.read_text)
    process.send_signal(number)
    yield from trial.until("the end of `run`", lambda: process.poll() is not None)
    found = process.returncode, log.read_text().split()
    trial.check(f"{number.name} to be handled, not {found}", found == (7, ["ready", "last"]))


def logs_end_beside_a_writer(trial: Trial) -> Waits:
    """Without `--follow`, `service logs` prints what the logs had, however fast they grow."""
    name = trial.create("--replicas=2", f"exec /usr/bin/python3 -uISc '{_WRITER}'")
    yield from trial.runs(name, 2)
    yield from trial.until("both tasks' lines", lambda: len(_log_lines(trial, name, "--tail=10")) >= 20)
    for _ in range(3):
        count = len(_log_lines(trial, name, "--tail=10"))
        trial.check(f"ten lines of each task, not {count} in all", count == 20)
        yield "the other scripts' turn"
    trial.check("the whole logs", len(_log_lines(trial, name)) >= 20)


def logs_name_what_rotation_took(trial: Trial) -> Waits:
    """A log beyond its size limit says so, unless the request excludes what is gone."""
    if trial.swarm.model.outdated:  # 0.8.0 gives no notice
        return
    name = trial.create("--log-opt=max-size=10k --log-opt=max-file=2", "seq 5000; exec sleep 1d")
    yield from trial.runs(name, 1)
    yield from trial.until("the last line", lambda: _log_lines(trial, name, "--raw", "--tail=1") == ["5000"])
    for tail, is_cut in (("all", True), ("10", False)):
        notices = trial.swarm.attempt("service", "logs", f"--tail={tail}", name).err
        trial.check(f"a notice only of missing lines, not {notices!r}", ("rotated away" in notices) == is_cut)


def _log_lines(trial: Trial, name: str, *options: str) -> list[str]:
    swarm, argv = trial.swarm, ["swarmnet", "service", "logs", *options, name]
    argv[:0] = "timeout", str(swarm.limit_s(LIMIT_S) / 2)
    done = swarm.lab.run(swarm.model.serving_manager(), argv, timeout_s=swarm.limit_s(LIMIT_S))
    trial.check(f"`service logs` to end, not {done.returncode}: {done.stderr}", not done.returncode)
    return done.stdout.splitlines()


SCRIPTS: Final = (
    full_subnets_spare_fixed_addresses,
    stacks_reserve_addresses_first,
    repeated_creates_return_the_first_result,
    image_updaters_change_nothing_else,
    deploys_follow_loaded_builds,
    run_forwards_signals,
    logs_end_beside_a_writer,
    logs_name_what_rotation_took,
)
