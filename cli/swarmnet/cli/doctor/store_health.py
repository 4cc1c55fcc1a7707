"""Health checks of a store-mode cluster, computed from what one host's worker knows."""

import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2 import StoreStatus
from swarmnet.cli.doctor import swarm_health
from swarmnet.cli.doctor.conditions import condition_findings
from swarmnet.cli.doctor.findings import Finding
from swarmnet.cli.doctor.swarm_health import Swarm
from swarmnet.cli.output.printing import pluralize
from swarmnet.core.errors import one_line
from swarmnet.core.network.kvstore.overview import own_conditions
from swarmnet.core.text.lists import first_few
from swarmnet.core.text.timestamps import seconds

_OVERDUE_S: Final = 900.0
"""The delay of a rotation's step that means that no host takes it, as in the alert for that."""
_FIX_MTU: Final = "Raise the underlay's MTU, or create the network again with a lower `--opt mtu`."
"""Store mode has no `network update`."""
_SEE_LOG: Final = "Run `swarmnet monitor --worker` on this host for details."


def findings(status: StoreStatus, now_s: float) -> Iterator[Finding]:
    """Yield the findings of `swarmnet status`."""
    yield _store(status)
    for error in status.errors:
        yield Finding("worker", one_line(error), "problem", status.hints.get(error) or _SEE_LOG)
    yield from cluster_findings(status, now_s)
    yield from swarm_health.full_disks(_as_swarm(status))
    for each in condition_findings(own_conditions(status.nodes)):
        yield replace(each, fix=_FIX_MTU) if each.subject == "MTU" else each


def cluster_findings(status: StoreStatus, now_s: float) -> Iterator[Finding]:
    """Yield the findings that `doctor` does not get from its checks of this host."""
    yield from _hosts(status)
    if status.locked_out:  # it can judge neither keys nor records
        return
    yield from _key_errors(status)
    if status.keys:
        yield _overdue_rotations(status, now_s) or swarm_health.keys(_as_swarm(status), now_s)
    yield from _unauthentic_records(status)
    yield _authentication(status)


def _as_swarm(status: StoreStatus) -> Swarm:
    return Swarm(control.RaftStatus(), nodes=status.nodes, keys=status.keys)


def _store(status: StoreStatus) -> Finding:
    if status.connected:
        return Finding("store", f"connected to {status.url}")
    message = one_line(status.store_error) or f"not connected to {status.url} yet"
    fix = status.hints.get(status.store_error) or (
        "Check the store's servers, and this host's connection and credentials. The worker keeps trying. "
        "Meanwhile traffic continues, but changes fail."
    )
    return Finding("store", message, "problem", fix)


def _hosts(status: StoreStatus) -> Iterator[Finding]:
    """Yield a problem for each host that is not present, or else the number of hosts."""
    total = pluralize(len(status.nodes), "host")
    if not status.connected:
        yield Finding("hosts", f"{total} known; without the store, this host cannot tell which are present")
        return
    absent = [each for each in status.nodes if each.node.state != types.NODE_STATE_READY]
    if not absent:
        yield Finding("hosts", f"{len(status.nodes)} of {total} present")
    uses = Counter(each.node.hostname for each in status.nodes)
    for view in sorted(absent, key=lambda each: each.node.hostname):
        node = view.node
        if view.self:
            yield Finding("hosts", f"this host is {node.message}", "problem", _SEE_LOG)
            continue
        count = status.addresses.get(node.meta.id, 0)
        message = f"{node.hostname} ({node.data_path_address}) is silent, and holds {_addresses(count)}"
        # A reinstalled host may have taken the name, and any text can be one.
        is_usable = uses[node.hostname] == 1 and node.hostname[:1].isalnum() and node.hostname != "self"
        ref = shlex.quote(node.hostname if is_usable else node.meta.id)
        fix = (
            "Start its swarmnet-worker, or repair its connection to the store. If it is permanently lost, "
            f"free its addresses with `swarmnet node rm {ref}`."
        )
        yield Finding("hosts", message, "problem", fix)


def _addresses(count: int) -> str:
    return "1 address" if count == 1 else f"{count} addresses"


def _key_errors(status: StoreStatus) -> Iterator[Finding]:
    """Yield a problem for each network and error, with the hosts that report it."""
    hosts: dict[tuple[str, str], list[str]] = {}
    for each in status.key_errors:
        hosts.setdefault((each.network, one_line(each.error)), []).append(each.host_id)
    for (network, error), ids in sorted(hosts.items()):
        message = f"{_names(status, ids)} cannot set up network {network}: {error}"
        yield Finding("keys", message, "problem", "Correct the cause, or run `swarmnet doctor` on that host.")


def _overdue_rotations(status: StoreStatus, now_s: float) -> Finding | None:
    """Return a problem if a rotation's next step is long overdue, although it waits for no host."""
    overdue = sorted(
        each.name
        for each in status.keys
        if not each.waiting_for and now_s - _step_due_s(each.scope) > _OVERDUE_S
    )
    if not overdue:
        return None
    fix = (
        "Rotations need a host that reaches the store and has the current key file. Run `swarmnet status` on "
        "the hosts that have --cluster-store-keys, and check their clocks."
    )
    return Finding("keys", f"the rotation of {first_few(overdue)} is overdue", "problem", fix)


def _step_due_s(scope: types.KeyScope) -> float:
    return seconds(scope.due_at if scope.phase == types.ROTATION_PHASE_STABLE else scope.phase_started_at)


def _unauthentic_records(status: StoreStatus) -> Iterator[Finding]:
    if status.unauthentic_count:
        count, first = pluralize(status.unauthentic_count, "record"), ", ".join(status.unauthentic[:3])
        fix = (
            "Give every host the same key file and release 0.8.0 or later. If they have both, something else "
            "writes to the store: change its credentials, and delete these keys."
        )
        yield Finding(
            "records", f"ignoring {count} that failed authentication, such as {first}", "problem", fix
        )


def _authentication(status: StoreStatus) -> Finding:
    """Report whether records are authenticated and hosts have pair keys. Neither is required."""
    subject = "authentication"
    if status.authenticates:
        return Finding(subject, "records are authenticated, and encrypted networks use pair keys")
    reasons, fixes = [], []
    if status.older_host_ids:
        reasons.append(f"a release before 0.8.0 on {_names(status, status.older_host_ids)}")
        fixes.append("Upgrade those hosts.")
    if status.keyless_host_ids:
        reasons.append(f"no key file, or a different one, on {_names(status, status.keyless_host_ids)}")
        fixes.append("Start every worker with the same --cluster-store-keys FILE.")
    if not reasons:
        return Finding(subject, "authentication and pair keys are not on yet")
    message = f"authentication and pair keys are off: {'; '.join(reasons)}"
    return Finding(subject, message, fix=" ".join([*fixes, "Both then switch on by themselves."]))


def _names(status: StoreStatus, host_ids: Iterable[str]) -> str:
    hostnames = {each.node.meta.id: each.node.hostname for each in status.nodes}
    return first_few(sorted(hostnames.get(id_, id_) for id_ in host_ids))
