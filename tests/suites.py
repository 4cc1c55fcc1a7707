"""The tests of each make target.

python -m tests.suites TARGET [PYTEST ARGUMENT...]     run a target's tests
python -m tests.suites --check                         fail if a test has no target, or audit.md is stale
"""

import sys
from dataclasses import replace
from typing import Final

import pytest
from tests.support import audit_guide
from tests.support.parts import TESTS, Part, contains, file_of, without
from tests.support.runner import run

_PATIENT: Final = "--timeout 1800"
"""The limit for a test of `make test`, which must also pass on a machine that is ten times slower."""
_UNITS: Final = (
    Part("manager", "unit/manager -unit/manager/raft", labs=0),
    Part("raft", "unit/manager/raft", labs=0),
    Part("cli", "unit/cli", labs=0),
    Part("units", "explore faults/store timing unit -unit/cli -unit/core -unit/manager", labs=0),
    Part("core", "unit/core scenarios sim", labs=0, niceness=5),  # it never waits, so it fills the gaps
)
_COSTLY_UNITS: Final = """
    explore unit/repo unit/cli/test_memory.py unit/manager/dispatcher/test_deltas.py
    sim/test_gossip_cut_off.py sim/test_gossip_forger.py sim/test_gossip_sim.py sim/test_leases_sim.py
    sim/test_raft_sim.py sim/test_gossip_bad_worker.py sim/test_gossip_direct.py sim/test_rotation_sim.py
    sim/test_slots_sim.py unit/core/network/test_paths.py unit/manager/cluster/test_released_state.py
    unit/manager/raft unit/cli/commands/test_migrate_from_docker.py unit/cli/commands/test_storage_kinds.py
    unit/cli/commands/test_choice_of_copy.py unit/cli/commands/test_foreign_volumes.py
    unit/cli/commands/test_volume_homes.py unit/cli/commands/test_volume_placement.py
    unit/cli/commands/test_single_writers.py
"""
"""The long simulations, and the tests of Raft, tools, migration and volume placement, which `make test`
leaves to `test-extended`."""
_PLAIN_UNITS: Final = "-root -extended -explore"
_RAFT: Final = "unit/manager/raft"
_ROTATION: Final = "e2e/test_encrypted_swarm.py"
_STOCK: Final = "e2e/test_stock_kernel_lab.py"
_LOCKDOWN: Final = f"{_STOCK}::test_worker_restarts_without_loss_in_lockdown"  # the rotation simulation
_DOCKER: Final = "e2e/test_docker_client.py"
_WITHOUT_TRAEFIK: Final = "-tools/test_traefik.py -tools/test_with_tasks.py"
# The tests of the modules in core/compile.py.
_COMPILED_NETWORK: Final = """
    unit/core/network unit/worker/network/dns unit/worker/network/gossip scenarios sim/test_gossip_sim.py
"""
# These replace constants or functions, which compiled modules have inlined.
_SOURCES_ONLY: Final = " ".join(
    f"unit/core/network/gossip/test_gossip_{each}"
    for each in (
        "seal_limits.py::test_ciphers_are_derived_once_until_their_cache_is_full",
        "seal_limits.py::test_oldest_pair_key_is_dropped_only_for_a_new_peer",
        "seal_limits.py::test_shared_secrets_are_precomputed_for_a_limited_number_of_peers",
        "signature_checks.py::test_cache_drops_the_least_recently_used_signature",
        "signature_checks.py::test_sender_of_invalid_signatures_is_refused_until_the_penalties_are_reset",
    )
)
_COMPILED_RAFT: Final = """
    unit/core/store unit/core/test_audit.py unit/manager/test_store.py
    unit/manager/raft -unit/manager/raft/test_raft_rollback_detection.py
"""

# The slow tests that run every night instead of on every change, and what covers their subjects meanwhile.
_SMOKES: Final = "bench/test_smoke.py::test_smoke_run_prints_all_figures_and_judges_none"
_NIGHTLY_FAULTS: Final = (
    "faults/chaos/test_chaos.py faults/drills faults/soak/test_soak.py"  # explore, and the Raft simulation
)
_HOST_PROGRAMS: Final = "e2e/test_real_host_programs.py"  # unit/cli/doctor/test_other_firewalls.py
_WIREGUARD: Final = "e2e/test_wireguard_guide.py"  # the same, and kernel/test_egress.py
_E2E: Final = f"e2e -{_HOST_PROGRAMS} -{_WIREGUARD}"
_NIGHTLY_ESP: Final = " ".join(
    (
        "e2e/test_encrypting.py",  # kernel/test_live_changes.py, and explore
        "e2e/test_silent_peer.py",  # unit/manager/network/test_silent_holders.py, and the rotation simulation
        "e2e/test_lanes.py",  # kernel/test_lanes.py
        "e2e/test_public_address.py",  # test_session_source.py and test_worker_public_address.py in unit
        # Its other variant, and unit/core/network/test_nat_causes.py
        "e2e/test_home_router.py::test_peers_follow_the_port_through_restarts_and_a_new_mapping[udp]",
        "e2e/test_home_router.py::test_status_names_nat_until_the_worker_advertises_its_public_address",
        # unit/worker/network/test_prober.py
        "e2e/test_home_router.py::test_first_packet_through_a_new_tunnel_arrives_in_both_directions",
        "e2e/test_local_faults.py",  # kernel/test_repair.py, and the full disks of unit/worker
        "e2e/test_cluster_store_upgrade.py",  # test_released_stores.py and test_store_pair_keys.py in unit
        "e2e/test_cluster_store_keys.py",  # test_cluster_store.py and test_encrypted_swarm.py
        # Its other test, and unit/worker/test_store_pair_keys.py
        "e2e/test_store_status.py::test_encryption_is_verified_with_and_without_the_store",
        # The plain variant of the first, and tests/kernel
        "e2e/test_entitlement.py::test_a_worker_holds_the_keys_of_its_tasks_and_no_others[encrypted]",
        "e2e/test_other_programs.py::test_encrypted_networks_coexist_with_other_programs",
        # Its other variants
        "kernel/test_repair.py::test_deleted_and_altered_objects_are_restored_and_reported[ipsec-stopped]",
        # The quick start with blocked ESP, and tests/kernel
        "e2e/test_underlays.py::test_public_address_is_enough_behind_nat",
        "e2e/test_underlays.py::test_all_tasks_get_the_mtu_of_the_narrowest_host",
        "e2e/test_underlays.py::test_ipv6_only_hosts_need_no_options",
    )
)
_NIGHTLY_E2E: Final = " ".join(
    (
        # tests/kernel/test_firewall.py
        "e2e/test_other_programs.py::test_unencrypted_networks_coexist_with_other_programs",
        "e2e/test_dashboard_encrypted.py",  # test_dashboard_map.py, and unit/cli/dashboard
        "e2e/test_cluster_store_zookeeper_consul.py",  # kv, and the same lab with etcd
        "e2e/test_long_running_clients.py::test_example_survives_faults_expiry_and_a_rotation",
        "e2e/test_sick_worker.py",  # unit/worker/orchestrator/test_host_condition.py, and explore
        "e2e/test_fleet.py",  # unit/cli/lab/test_hosts.py, and the smaller labs
        "e2e/test_returning_address.py",  # explore, and unit/manager/orchestrator/test_address_handover.py
        "e2e/test_departures.py",  # unit/worker/test_departure.py, and explore
        "e2e/test_lab_power.py::test_swarm_returns_after_a_power_cut_and_a_shutdown",  # explore
        # Its other tests, and unit/manager/control/test_image_updates.py
        "e2e/test_image_updaters.py::test_exit_status_is_the_result_of_the_rollout",
        "e2e/test_patching.py",  # explore, and unit/manager/orchestrator/test_evictions.py
        "e2e/test_policy_adoption.py",  # explore, and test_policy_confirmation.py
        "e2e/test_policy_guide.py",  # the same
        "e2e/test_qemu.py",  # test_stock_kernel_lab.py
        "e2e/test_raft_full_disk.py",  # unit/manager/raft/test_raft_full_disk.py
        "e2e/test_manager_disks.py",  # test_disk_faults.py and test_reserve.py in unit/manager
        "e2e/test_recovered_lab.py",  # test_operate_managers.py
        "e2e/test_releases.py",  # unit/worker/orchestrator/images
        "e2e/test_short_lived_certificates.py",  # test_expired_certificates.py
        "tools/test_stack_differential.py",  # test_stacks.py
        "engine/test_cluster_store.py",  # e2e/test_cluster_store.py and engine/test_networks.py
        "engine/test_store_migration.py",  # unit/cli/commands/test_migrate.py
        "engine/test_storage_upgrades.py",  # unit/cli/commands/test_storage_kinds.py, and explore
        "engine/test_host_restarts.py",  # test_engine_boots.py and test_shutdown.py in unit/worker
        # The demo in a fresh root
        "e2e/test_lab.py::test_lab_in_a_container_boots_user_mode_linux_and_names_the_missing_capability",
        # The other tests of these files, and unit/manager/cluster
        "e2e/test_certificates.py::test_root_rotation_resumes_after_any_daemon_is_killed",
        "e2e/test_manager_moves.py::test_managers_that_move_one_by_one_are_found_by_all",
        "e2e/test_roles.py::test_workers_become_managers_and_managers_workers[3+2]",
        "e2e/test_roles.py::test_promotion_resumes_after_any_daemon_is_killed",
        "e2e/test_roles.py::test_demotion_resumes_after_any_daemon_is_killed",
        # The other tests of these files
        "e2e/test_dashboard.py::test_a_rotation_and_a_lost_node_are_seen_live_and_no_secret_is_sent",
        "e2e/test_docker_client.py::test_gateways_on_two_hosts_agree_even_after_restart",
        "engine/test_networks.py::test_container_that_crashes_without_the_worker_returns_with_it",
        "kernel/test_repair.py::test_deleted_and_altered_objects_are_restored_and_reported[links-stopped]",
        "tools/test_programs.py::test_playbook_is_idempotent",
    )
)
_NIGHTLY_SIM: Final = " ".join(
    (
        # The other rotation simulations, and the model of check-extended
        "sim/test_rotation_sim.py::test_rotation_survives_a_fault_at_any_step",
        "unit/manager/test_transition_faults.py",  # test_daemon.py beside it
        # These check a checker and a generator, not the product.
        "faults/chaos/test_linearizability.py::test_a_lost_write_is_found_in_a_long_history",
        "unit/core/network/test_vectors.py::test_generator_script_reproduces_the_vector_file",
        # It checks a shortcut of `make sim-years`, not the product.
        "sim/test_gossip_years.py::test_skipping_finds_the_same_suspicions_refutations_and_deaths",
    )
)
_NIGHTLY_PLANS: Final = " ".join(  # the plan `disks`, kernel/test_datapath_balancers.py, and unit tests
    f"explore/test_explore.py::test_actions_and_faults_break_no_invariant[{each}]"
    for each in (
        *("absences", "connections", "loss", "quorum", "sole-manager", "stalled-managers"),
        "interludes",  # the plans `deploys` and `maintenance`
        *("fallback", "router"),  # test_underlays.py and test_home_router.py in e2e
    )
)

_WITHOUT_SLOW_CHECKS: Final = without(f"{_NIGHTLY_FAULTS} {_NIGHTLY_SIM}")
_BENCH: Final = (Part("bench", _SMOKES, "-kernel"), Part("bench-esp", _SMOKES, "kernel"))
_BY_FILE: Final = "--dist loadfile --no-loadscope-reorder"
_SIMS: Final = " ".join(
    each
    for each in (*_COSTLY_UNITS.split(), "explore/test_drawing.py")
    if each.startswith(("sim/", "explore/"))
)
"""These only compute, so they can wait for CPU time while the labs use it all."""
_UNITS_IN_REAL_TIME: Final = (
    Part("raft", _RAFT, _PLAIN_UNITS, labs=0, options=_PATIENT),  # it mostly waits
    Part(
        "extended", f"explore unit sim {without(f'{_SIMS} {_NIGHTLY_SIM}')}", "extended", labs=0, niceness=4
    ),
)
_REPAIR: Final = "kernel/test_repair.py"
_POLICY: Final = "kernel/test_open_connections.py kernel/test_policy.py"
_LATER_DATAPATH: Final = f"{_POLICY} {_REPAIR}"
"""These start when `e2e` ends, so that `datapath` does not finish alone."""
_LABS: Final = [
    Part(
        "kernel",
        f"attack {_E2E} kernel faults/kills -{_ROTATION} -{_STOCK} {without(_NIGHTLY_ESP)}",
        "kernel -tools",
    ),
    Part("e2e", f"{_E2E} {without(_NIGHTLY_E2E)}", "-kernel", labs=3, options=_BY_FILE),
    Part("datapath", f"attack faults/hitless kernel faults/kills {without(_LATER_DATAPATH)}", "-kernel"),
    Part("programs", f"engine kv parity tools {_WITHOUT_TRAEFIK} {without(_NIGHTLY_E2E)}", "-kernel"),
    Part("root", "unit", "root -extended", options=_PATIENT),
    Part("policy", f"{_POLICY} {without(_NIGHTLY_E2E)}", "-kernel"),
    Part("repair", f"{_REPAIR} {without(_NIGHTLY_E2E)}", "-kernel"),
    Part(
        "sims", f"{_SIMS} {without(_NIGHTLY_SIM)}", "-root -explore", labs=0, options=_PATIENT, is_idle=True
    ),
]
_HITLESS: Final = Part("hitless", "faults/hitless", "kernel")
"""It drops packets if it is short of CPU time, so at most one other kernel may run beside it."""
_QEMU: Final = Part("qemu", f"{_STOCK} -{_LOCKDOWN}", "kernel", lab_kernel="qemu")
_EXPLORER: Final = [
    Part("explore", f"explore {without(_NIGHTLY_PLANS)}", "explore", labs=4, options="--maxschedchunk=1"),
    Part(
        "costly",
        f"{_COSTLY_UNITS} -{_RAFT} {without(_SIMS)}",
        _PLAIN_UNITS,
        labs=0,
        options=_PATIENT,
        is_idle=True,
    ),
    Part(
        "fuzz",
        f"bench faults/chaos fuzz faults/soak -{_SMOKES} {_WITHOUT_SLOW_CHECKS}",
        labs=0,
        options=_PATIENT,
        is_idle=True,
    ),
]

TARGETS: Final[dict[str, list[list[Part]]]] = {
    "test-quick": [[replace(each, markers="-root -slow -extended -explore") for each in _UNITS]],
    "test": [
        [
            Part("esp", _ROTATION, "kernel", options=_PATIENT),
            *(
                replace(
                    each,
                    paths=f"{each.paths} {without(_COSTLY_UNITS)}",
                    markers=_PLAIN_UNITS,
                    options=_PATIENT,
                )
                for each in _UNITS
                if each.name != "raft"
            ),
        ]
    ],
    "test-extended": [[*_LABS, *_UNITS_IN_REAL_TIME], [_HITLESS, _QEMU], _EXPLORER],
    "test-extended-early": [[_QEMU, *_UNITS_IN_REAL_TIME]],
    "test-extended-hitless": [[_HITLESS]],
    "test-extended-labs": [_LABS, _EXPLORER],
    "test-nightly": [
        [
            Part("nightly-esp", _NIGHTLY_ESP, "kernel"),
            *_BENCH,
            Part("nightly-e2e", _NIGHTLY_E2E),
            # firewalld needs inet nftables, which user-mode-linux lacks.
            Part("nightly-firewalls-esp", _HOST_PROGRAMS, "kernel", lab_kernel="qemu"),
            Part("nightly-wireguard", _WIREGUARD, "kernel", lab_kernel="qemu"),
            Part("nightly-lockdown", _LOCKDOWN, "kernel", lab_kernel="qemu"),
            Part("nightly-firewalls", _HOST_PROGRAMS, "-kernel"),
            Part("nightly-consul", "kv", options="-k consul"),  # the real one; test-extended has a double
            Part("nightly-faults", _NIGHTLY_FAULTS),
            Part("nightly-sim", _NIGHTLY_SIM, labs=0, niceness=4),
        ],
        [Part("nightly-explore", _NIGHTLY_PLANS, "explore", labs=2)],
        [Part("nightly-store", "faults/store", "explore")],
    ],
    "test-bench": [[*_BENCH]],
    "test-wheel": [
        [
            Part("wheel-e2e", "e2e/test_cluster.py unit/cli/commands/test_stack.py"),
            Part("wheel-network", f"{_COMPILED_NETWORK} {without(_SOURCES_ONLY)}", "-extended", labs=0),
            Part("wheel-raft", _COMPILED_RAFT, labs=0),
        ]
    ],
    "test-applications": [
        [Part("applications", "applications", "kernel")],
        [Part("default-safety", "applications", "-kernel", options="-s")],
    ],
    "test-migration": [[Part("migration", "migration", "kernel", options="-s", lab_kernel="qemu")]],
    "test-released-state": [[Part("released-state", "released_state", "kernel")]],
    "test-engine": [[Part("engine", "engine parity", "-kernel")]],
    "test-compose": [[Part("compose", "compose", options="-s")]],
    "test-docker-tools": [
        [Part("tools", f"tools {_DOCKER}", "-kernel")],
        [
            Part(
                "esp",
                f"tools/test_with_tasks.py engine/test_container_services.py {_DOCKER}",
                options="-k encrypted",
                needs_esp=True,
            )
        ],
    ],
    "test-runtimes": [[Part("runtimes", "runtimes", "-kernel")], [Part("kernel", "runtimes", "kernel")]],
    "test-vm": [[Part("vm", "vm")]],
}
"""The stages of each target. Stages run one after another. List the longest part of a stage first."""


class _Coverage:
    """A pytest plugin that fails the collection if no target runs some test, or a named test is gone."""

    @pytest.hookimpl(tryfirst=True)  # before pytest lists the tests
    def pytest_collection_finish(self, session: pytest.Session) -> None:
        every = [part for stages in TARGETS.values() for stage in stages for part in stage]
        parts = {part: set(map(file_of, part.collected())) for part in every}
        tests = {item: item.nodeid.removeprefix(f"{TESTS.name}/") for item in session.items}

        def is_run(item: pytest.Item, among: list[Part]) -> bool:
            test, markers = tests[item], {each.name for each in item.iter_markers()}
            return any(file_of(test) in parts[part] and part.selects(test, markers) for part in among)

        named = sorted({each for part in parts for each in part.named_tests()})
        if unknown := [each for each in named if not any(contains(each, test) for test in tests.values())]:
            pytest.exit("\n".join(["tests/suites.py names these tests, which were not found:", *unknown]), 1)
        if orphans := [each.nodeid for each in session.items if not is_run(each, every)]:
            pytest.exit("\n".join(["no target in tests/suites.py runs these tests:", *orphans]), 1)
        of_ci = [part for target in ("test", "test-extended") for stage in TARGETS[target] for part in stage]
        in_ci = {each.nodeid.partition("[")[0] for each in session.items if is_run(each, of_ci)}
        if problems := list(audit_guide.problems(audit_guide.GUIDE.read_text(), in_ci)):
            pytest.exit("\n".join(["update docs/audit.md:", *problems]), 1)
        if not session.testsfailed:
            pytest.exit(f"each of {len(session.items)} tests belongs to a target", 0)


def main(target: str, *arguments: str) -> int:
    if target == "--check":
        return pytest.main(["-p", "no:cacheprovider", "--collect-only", "-qq"], plugins=[_Coverage()])
    return 0 if run(TARGETS[target], arguments) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
