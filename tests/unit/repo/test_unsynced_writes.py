"""`replace_file` syncs by default. Only the listed calls, whose files a reboot may lose, turn that off."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[3]
UNSYNCED = """
    network/paths/binding
    attach/records network/datapath/stop_record network/dns/saved_views network/ipsec/ledger
    network/keys/epoch_pair_keys network/kvstore/memory network/nat/host_ports
    network/nat/open_containers network/netlink/conntrack_settings
    network/overlay/foreign network/paths/prober
    network/policy/task_names network/remote_endpoints network/remote_endpoints plugins/client
    orchestrator/local_restarts/history_files swarm_mode/saved_assignment
"""
"""The worker's modules, once for each such call."""


def test_only_listed_writes_skip_the_sync():
    found = [
        str(path.relative_to(ROOT))
        for root in ("host", "manager", "worker", "cli")
        for path in ROOT.glob(f"{root}/swarmnet/**/*.py")
        if "durable=" in (source := path.read_text())
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call)
        and any(each.arg == "durable" for each in call.keywords)
        and "replace_file" in ast.unparse(call)
    ]
    assert sorted(found) == sorted(f"worker/swarmnet/worker/{each}.py" for each in UNSYNCED.split())
