"""Generated stack files give the same swarm with docker's client and with `swarmnet stack deploy`.

STACKS=2000 runs more of them, and SEED=n starts at that seed. With a client before release 28, the files omit
merges and the spellings whose meaning has changed since.
"""

import asyncio
import os
import re
import shutil
from collections import Counter
from collections.abc import Iterator
from difflib import unified_diff
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from tests.tools.client import Docker
from tests.tools.stack_generator import ENVIRONMENT, OTHER_FILES, Generator
from tests.tools.stack_state import connect, snapshot, snapshot_lines, stack_swarm
from tests.tools.swarm import serve
from tests.unit.fake_swarm import Host, make_host

from swarmnet.manager.store import Store

COUNT: Final = int(os.environ.get("STACKS", "40"))
FIRST: Final = int(os.environ.get("SEED") or 0)
REFUSED: Final = {
    "docker drops the input": r"unsupported tag|unknown volume mode|must be NAME=ADDRESS|published on an IP"
    r"|unsupported keys: \S+(colour|one.driver_opts)$",
    "docker sends port 0": r"ports\S+ has no target",
    "docker misreads ~user": r"cannot expand ~USER",
    "docker truncates a fraction, or reads 1/2": r"(retries must be a whole|cpus must be a) number$",
}
"""Why swarmnet refuses a file that docker deploys, with a pattern for swarmnet's error."""
ACCEPTED: Final = {
    "a value of another type": r"must be a |Does not match format 'duration'|json: unsupported",
    "a path with .. is normalized": r"invalid mount source '/srv/\.\./",
    "a key without effect causes a warning": r"property name is not allowed|conflicting parameters",
    "a repeated list entry": r"must be unique",
    "disable overrides a health test": r"test and disable",
    "a default is implied": r"type is required",
}
"""Why swarmnet deploys a file that docker refuses, with a pattern for docker's error."""
WARNED: Final = {
    "docker misreads the variable": r"is plain text, but docker would",
    "docker drops an entry when merging": r"but docker would (keep only one|drop)",
    "docker repeats DNS servers": r"but docker would repeat",
    "docker acts on an extension": r"in this extension|is an extension",
    "docker refuses an empty value": r"the mode is empty|is empty and counts as 0",
}
"""Why swarmnet follows the Compose specification instead of docker, with a pattern for swarmnet's warning."""
DIFFERENT: Final = {
    "100": "docker 28.2 drops oom_score_adj",
    "[{source: one, target: u}, {source: one, target: s}]": "docker orders equal sources at random",
    ".inf": "docker rewrites .inf as +Inf",
    "2026-01-01": "docker 28 rewrites a date as a Go timestamp",
    '"127.0.0.1:8085:80"': "docker publishes on all addresses",
    '{back: {ipv4_address: 10.9.0.5, ipv6_address: "fd00::5"}}': "docker drops fixed addresses",
    '["no-new-privileges:true"]': "docker ignores no-new-privileges",
}
"""The values that swarmnet deploys as written, unlike docker."""
_BIND: Final = "volumes: [{type: bind, source: /srv, target: /a, bind: {%s}}]"
_VOLUME: Final = "volumes: [{type: volume, source: data, target: /a, volume: {%s}}]"
ODD_KEYS: Final = {
    _BIND % "create_host_path: true": ((20,), "same"),
    _BIND % "create_host_path: false, selinux: z, recursive: enabled": ((20,), "same"),
    _VOLUME % "labels: {a: b}": ((20,), "same"),
    _VOLUME % "subpath: ./site/, nocopy: true": ((28, 5), "same"),
    _VOLUME % "subpath: ../other": ((28, 5), "both refuse"),
    "volumes: [{type: volume, target: /a, volume: {subpath: site}}]": ((20,), "same"),
    "volumes: [{type: tmpfs, target: /a, tmpfs: {size: 1000000, mode: 1023}}]": ((20,), "same"),
    "networks: {default: {driver_opts: {a: b}}}": ((28,), "both refuse"),
    "profiles: [debug]": ((20,), "both refuse"),
    "extends: {service: db}": ((20,), "both refuse"),
    "mem_limit: 1g": ((20,), "both refuse"),
    "env_file: [{path: a.env}]": ((20,), "both refuse"),
    "user: '${WORD:+x}'": ((20,), "both refuse"),
    "ports: [{target: 80, name: web}]": ((20,), "both refuse"),
}
"""Keys of a service, each with the oldest client that is compared and the outcome."""


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    for host in make_host(tmp_path, capsys, monkeypatch):
        for name, value in ENVIRONMENT.items():
            monkeypatch.setenv(name, value)
        for name, content in OTHER_FILES.items():
            (tmp_path / name).write_bytes(content)
        yield host


@pytest.mark.timeout(120 + 2 * COUNT)
async def test_generated_stacks_have_no_unexplained_difference(host: Host) -> None:
    ours, theirs = await asyncio.to_thread(stack_swarm), await asyncio.to_thread(stack_swarm)
    connect(host.manager(), ours)
    empty, outcomes, unexplained = ours.freeze()(), Counter[str](), []
    async with serve(theirs, host.run_dir, shutil.which("docker") or "docker") as docker:
        release = (await docker.words("--version"))[2]
        for seed in range(FIRST, FIRST + COUNT):
            ours.restore(empty)
            theirs.restore(empty)
            stack = Generator(seed, new=int(release.partition(".")[0]) >= 28)
            outcome, evidence = await _compare(stack, host, docker, ours, theirs)
            outcomes[outcome or "unexplained"] += 1
            if not outcome:
                unexplained.append(f"SEED={seed} {stack.rare}: {evidence}")
    with host.capsys.disabled():
        print(
            f"\ndocker {release}", *(f"{count:5} {name}" for name, count in outcomes.most_common()), sep="\n"
        )
    if unexplained:
        pytest.fail("\n".join([*unexplained, *(stack.texts if COUNT == 1 else ())]), pytrace=False)
    assert outcomes["same"] >= COUNT // 2


async def test_odd_keys_have_the_expected_outcome(host: Host) -> None:
    ours, theirs = await asyncio.to_thread(stack_swarm), await asyncio.to_thread(stack_swarm)
    connect(host.manager(), ours)
    empty, outcomes = ours.freeze()(), {}
    async with serve(theirs, host.run_dir, shutil.which("docker") or "docker") as docker:
        release = tuple(map(int, re.findall(r"\d+", (await docker.words("--version"))[2])[:2]))
        expected = {key: outcome for key, (since, outcome) in ODD_KEYS.items() if release >= since}
        version = "3.13" if release >= (28,) else "3.9"
        for key in expected:
            ours.restore(empty)
            theirs.restore(empty)
            text = f"version: '{version}'\nservices: {{web: {{image: host, {key}}}}}\nvolumes: {{data: {{}}}}"
            outcome, evidence = await _compare(_Files([text.encode()]), host, docker, ours, theirs)
            outcomes[key] = outcome.partition(":")[0] or evidence
    assert outcomes == expected


class _Files(NamedTuple):
    files: list[bytes]
    rare: str = ""


async def _compare(
    stack: Generator | _Files, host: Host, docker: Docker, ours: Store, theirs: Store
) -> tuple[str, str]:
    """Deploy with both tools. Return the outcome, which is empty if unexplained, and the evidence for it."""
    command, before = ["stack", "deploy", "--resolve-image=never", "st"], ours.state.index
    for number, content in enumerate(stack.files):
        (path := host.run_dir / f"{number}.yml").write_bytes(content)
        command += ["-c", str(path)]
    status, _, error = await docker.run(*command, given=b"", **ENVIRONMENT)
    result = await asyncio.to_thread(host.swarmnet, *command)
    if result.status:
        refusal = result.err[result.err.find("Error") :].strip()
        if ours.state.index != before or "unexpected" in refusal:
            return "", f"swarmnet failed partway: {refusal}"
        return "both refuse" if status else _explain("refused", REFUSED, refusal), refusal
    warned = _explain("warned", WARNED, result.err)
    if status:
        error = " ".join(error.strip().splitlines()[-2:])
        return _explain("accepted", ACCEPTED, error) or warned, f"only docker refuses: {error}"
    if snapshot(theirs) != snapshot(ours):
        difference = list(unified_diff(snapshot_lines(theirs), snapshot_lines(ours), lineterm="", n=1))
        return DIFFERENT.get(stack.rare, warned), " ".join(" ".join(difference[2:]).split())
    return "same", ""


def _explain(verdict: str, reasons: dict[str, str], error: str) -> str:
    return next(
        (f"{verdict}: {why}" for why, pattern in reasons.items() if re.search(pattern, error, re.MULTILINE)),
        "",
    )
