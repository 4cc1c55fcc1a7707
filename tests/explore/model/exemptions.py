"""What the explorer lets pass without a row in excuses.py, by the function that decides it.

These cannot be rows, because they do not concern a path for a bounded time. `test_excuses.py` fails for a
function that consults the round's faults, restores or load and is missing here.
"""

from typing import Final

EXEMPTIONS: Final = {
    # Time
    "model.excuses.limit_s": "On an overloaded machine, the work within each bound may take longer.",
    "model.history.may_be_down_from": "TCP's backoff may double a cut, so a short one may mark a node down.",
    "model.history._until_known": "A restarted task stays excused while its news may be late.",
    "model.history._consequences": "A node that may be down opens the rows of one that is.",
    "model.history.is_awaited": "A task stops, or starts, without a worker that is away for too long.",
    "model.history.at_risk": "Without events, a node that may be down counts as down.",
    "model.history.may_silence_manager": "A stopped, stalled or cut-off manager may be marked down.",
    "model.judge.is_informed": "Managers that were away may miss a silent worker for one more heartbeat.",
    "invariants.orchestration.nodes_stay_up": "A worker that was silent or evicted may be marked down.",
    "invariants.reports.await_green": "`status` clears later after loss or a full conntrack table.",
    # Packets and names
    "model.routes.passes_between": "While two nodes apply two changes, a connection that each state denies "
    "may pass (docs/policy.md).",
    "model.routes._before_first_egress_rule": "So may one on a single node, until a running task's first "
    "egress rule takes effect (docs/egress-policy.md).",
    "model.judge._may_lack_client": "After its wait, a node that is new on a network may lack the way back.",
    "model.judge._returned_to_docker": "Docker's name server answers its containers while a worker is away.",
    "model.judge._exchanged": "Docker containers that restart together may exchange their addresses.",
    "model.transitions._predecessors": "A repeated SYN may reach the next task at the same address.",
    "model.transitions._withdrawal_s": "A stopping task may be chosen while a node knows no sound other one.",
    "model.restarts.must_reach": "A task that restarted in place may be avoided after its worker's fault.",
    "model.history.mtu_range": "After a network fault, the MTU may leave room for ESP in UDP.",
    "model.history._recent_narrowings": "A lowered MTU rises late, and later after each relapse.",
    "model.history._watched_since": "A new leader starts the wait for a larger MTU again.",
    "invariants.flows.flows_are_kept": "A restore, eviction, power loss, flush or kill may lose flows.",
    # Tasks and volumes
    "model.history._had_to_end": "A task may be replaced once its node may be down.",
    "model.slots.may_move": "A restore or a sick disk may move a slot to another host's full directory.",
    "model.writers.second_writers": "After a restore, a slot on a store may start beside its newer task.",
    "model.writers.may_be_rejected": "A slot may try empty directories while its host's disk is sick.",
    "model.slots.may_repeat_job": "A job may run again if its result was lost before a check.",
    "model.quorum.most_empty_slots": "After a worker's fault or a restore, any number of slots may be empty.",
    "model.copies.required_hosts": "After a fault or a restore, a new slot may miss a copy.",
    "model.copies.left_behind": "A restore or an eviction may forget that a copy was left behind.",
    "model.volumes._copies": "After a restore, the slots of a service may be on any of their copies.",
    "invariants.volumes.empty_volumes_are_reported": "After a fault, an empty volume may go unreported.",
    "invariants.slots.moves_are_reported": "A restore may lose the event of a move.",
    # Keys and reports
    "model.rotations.required": "A node that is evicted after a fault may have held no network's key.",
    "model.rotations.leases": "A lease, and so its key, may be kept while a fault hinders its release.",
    "model.rotations.explains": "A restore, flush or power loss explains an unscheduled rotation.",
    "invariants.keys.departures_rotate_keys": "A restore may lose the event of a rotation.",
    "model.sickness._explains": "A fault explains the report of it.",
}
