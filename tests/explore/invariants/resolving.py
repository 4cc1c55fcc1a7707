"""Trials of colliding names, and of a task's own DNS settings (docs/network-reference.md, "DNS")."""

from typing import Final

from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.trials import Trial, Waits
from tests.explore.model.names import Lookup
from tests.explore.model.state import OUTSIDE_ADDRESS, OUTSIDE_NAME, Endpoint

from swarmnet.api.v1 import control_pb2 as control

NETWORK: Final = "Trial-Net"
_SILENT: Final = "10.133.0.250"
"""An address in the lab that no host has."""


def _resolves(trial: Trial, service: str, answers: dict[str, list[str]]) -> None:
    swarm, (task,), (host,) = trial.swarm, trial.running(service), trial.places(service)
    trial.command("node", "wait")
    namespace = swarm.lab.network_namespace(swarm.lab.host(host), f"/run/swarmnet/netns/t-{task[:12]}")
    source = Endpoint(task, service, service, host, {}, namespace)
    for name, addresses in answers.items():
        wanted = frozenset(each.partition("/")[0] for each in addresses)
        lookup = Lookup(source, name, "", False, (wanted,), ("NXDOMAIN",))
        (probe,) = Prober().exchange([Probe(lookup, swarm.limit_s(5))])
        mistake = lookup.mistake(swarm.model, probe.reply)
        trial.check(f"another answer for {name}: {mistake}", not mistake)


def services_come_before_tasks(trial: Trial) -> Waits:
    """A shared alias means all of its services, in any letter case, and hides a task's hostname."""
    pool = [trial.create(f"--network=name={NETWORK},alias=Pool --hostname={e}") for e in ("pool", "Box")]
    asker = trial.create(f"--network={NETWORK}")
    for each in (*pool, asker):
        yield from trial.runs(each, 1)
    services = (trial.swarm.api.GetService(control.GetRequest(ref=each)).service for each in pool)
    virtual = [each.virtual_addresses[0].address for each in services]
    real = [trial.tasks(each)[0].attachments[0].address for each in pool]
    _resolves(
        trial, asker, {"pool": virtual, f"pool.{NETWORK}": virtual, "tasks.pool": real, "box": real[1:]}
    )


def other_names_are_forwarded(trial: Trial) -> Waits:
    """Search domains apply to names without a dot, and a silent server leaves the query to the next."""
    label, _, domain = OUTSIDE_NAME.partition(".")
    options = f"--network={NETWORK} --dns-search=none.{domain} --dns-search={domain}"
    searching = trial.create(options)
    patient = trial.create(f"--network={NETWORK} --dns={_SILENT} --dns={OUTSIDE_ADDRESS}")
    for each in (searching, patient):
        yield from trial.runs(each, 1)
    _resolves(trial, searching, {label: [OUTSIDE_ADDRESS], "store.pool": [], "localhost": ["127.0.0.1"]})
    _resolves(trial, patient, {OUTSIDE_NAME: [OUTSIDE_ADDRESS]})


SCRIPTS: Final = (services_come_before_tasks, other_names_are_forwarded)
