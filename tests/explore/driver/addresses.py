"""Commands that would give a fixed address to two tasks."""

import re
from collections.abc import Iterator

from tests.explore.actions.services import address_field
from tests.explore.driver import stacks
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control


def contest(swarm: Swarm, name: str) -> int:
    """Run each command, and return their number. Raise Stuck unless it fails cleanly."""
    before, count = _services(swarm), 0
    for command, named in _commands(swarm, name):
        result, count = swarm.attempt(*command.split()), count + 1
        flaws = ["succeeds"] * (not result.status) + ["changes a service"] * (_services(swarm) != before)
        flaws += [f"does not say `{named}`"] * (not re.search(rf"\b{named}\b", result.err))
        require_none("address_conflicts_are_refused", [f"`{command}` {e}: {result.err}" for e in flaws])
    return count


def _services(swarm: Swarm) -> dict[str, object]:
    swarm.command("service", "ls")  # it waits for a leader
    services = (each.service for each in swarm.api.ListServices(control.ListRequest()).services)
    return {e.meta.id: (e.spec, e.spec_version) for e in services if e.spec.name != "ingress"}


def _commands(swarm: Swarm, name: str) -> Iterator[tuple[str, str]]:
    """Yield each command, and a word that its error must have."""
    yield f"service scale -d {name}=2", "address"
    for option in ("--replicas=2", "--update-order=start-first", "--rollback-order=start-first"):
        is_excluded = swarm.model.services[name].stateful_option and option.endswith("start-first")
        yield f"service update -d {name} {option}", "stateful" if is_excluded else "address"
    for address, network in swarm.model.services[name].fixed.items():
        wanted = f"name={network},{address_field(address)}"
        yield f"service create -d --name=rival --network={wanted} host sleep 9999", name
        for other, each in swarm.model.services.items():
            if each.may_fix_addresses and network not in each.networks:
                yield f"service update -d {other} --network-add={wanted}", name
        entries = {"a": stacks.idle_entry(network), "b": stacks.idle_entry(network, address)}
        yield f"stack deploy --detach=true --compose-file={stacks.write(swarm, entries)} rivals", name
