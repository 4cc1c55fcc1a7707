"""The findings of `swarmnet doctor` about the host's table of abilities."""

import subprocess
from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.cli.doctor.conditions import condition_findings
from swarmnet.cli.doctor.findings import Finding
from swarmnet.core.abilities import Ability
from swarmnet.host.runtime.interpreter import PYTHON
from swarmnet.host.system import esp_modules

_PROBE: Final = (*PYTHON, "-P", "-m", "swarmnet.worker.common.abilities")


def findings(worker: LocalInfo | None, ip_version: int = 4) -> Iterator[Finding]:
    """Describe the running worker's table. If there is none, run the worker's probes."""
    info = worker if worker is not None and worker.abilities else _probe()
    if not info.abilities:
        reason, _, remedy = info.error.partition("\n")
        yield Finding("abilities", reason, "problem", remedy or "Fix the problems above, and try again.")
        return
    if able := [e.name + f" ({e.back_end})" * bool(e.back_end) for e in info.abilities if e.available]:
        yield Finding("abilities", ", ".join(able))
    for ability in Ability:
        if (row := ability.row_in(info.abilities)) is None:
            continue
        fix = row.remedy or "Run `swarmnet monitor --worker` on this host for details."
        if ability is Ability.ESP and row.available:
            yield Finding("ESP", "AES-256-GCM ESP works")
            shown = () if worker is None else worker.conditions
            blocks = (each for each in esp_modules.conditions(ip_version) if each not in shown)
            yield from condition_findings((each, "this host", "", None) for each in blocks)
        elif ability is Ability.ESP:
            message = f"tasks of encrypted networks are not placed here: {row.reason}"
            yield Finding("ESP", message, "ok" if info.needs_no_esp else "problem", fix)
        elif not row.available and ability is not Ability.SWAPPINESS:  # which no host with cgroup v2 has
            message = f"{ability.lacking}: {row.reason}"
            yield Finding(row.name, message, "problem" if ability is Ability.BALANCING else "ok", fix)


def _probe() -> LocalInfo:
    ran = subprocess.run(_PROBE, capture_output=True, check=False)
    if ran.returncode == 0:
        return LocalInfo.FromString(ran.stdout)
    said = ran.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return LocalInfo(error=f"cannot probe this host: {said or f'status {ran.returncode}'}")
