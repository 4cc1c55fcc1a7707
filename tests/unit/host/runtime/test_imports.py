"""Skipped and deferred imports."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
from tests.unit.fake_swarm import Host, make_host

from swarmnet.api.v1 import control_pb2
from swarmnet.host.runtime.imports import lazy_module, without


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


@pytest.mark.parametrize(
    "daemon", ["manager.main, swarmnet.manager.daemon", "worker.command, swarmnet.worker.node"]
)
@pytest.mark.slow
def test_daemons_do_not_import_rich(daemon: str) -> None:
    script = f"import sys, swarmnet.{daemon}; print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert {"structlog", "grpc"} < set(ran.stdout.split())
    assert "rich" not in ran.stdout.split()


def test_without_hides_a_module_unless_it_is_already_imported() -> None:
    sys.modules.pop("this", None)
    with without("this"), without("sys"):
        with pytest.raises(ModuleNotFoundError):
            import this  # noqa: F401
        import sys as again
    assert again is sys
    assert "this" not in sys.modules


def test_lazy_module_is_a_stub_until_used_unless_already_imported() -> None:
    sys.modules.pop("xml.dom.minidom", None)
    with lazy_module("xml.dom.minidom", parse="ours"), lazy_module("sys"):
        import sys as again
        from xml.dom import minidom
    assert again is sys
    assert "xml.dom.minidom" not in sys.modules
    assert vars(minidom)["parse"] == "ours"
    assert minidom.Document is import_module("xml.dom.minidom").Document


def test_lazy_module_used_inside_the_block_is_imported_fully() -> None:
    sys.modules.pop("xml.dom.minidom", None)
    with lazy_module("xml.dom.minidom"):
        from xml.dom.minidom import Document
    assert vars(sys.modules["xml.dom.minidom"])["Document"] is Document


@pytest.mark.parametrize("noun", ["network", "node", "service", "key"])
@pytest.mark.slow
def test_list_commands_avoid_unneeded_imports(host: Host, noun: str) -> None:
    answer = getattr(control_pb2, f"List{noun.title()}sResponse")()
    host.manager().answers[f"List{noun.title()}s"] = [answer]
    command = [sys.executable, "-X", "importtime", "-m", "swarmnet.cli", noun, "ls"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    loaded = {line.rpartition("|")[2].strip() for line in ran.stderr.splitlines()}
    assert {"grpc", "google.protobuf.descriptor_pool"} < loaded
    events = {"asyncio", "concurrent.futures", "grpc.aio", "ssl", "subprocess"}
    errors = {"google.rpc.status_pb2", "traceback"}
    others = {"dataclasses", "hashlib", "inspect", "json", "pathlib", "platform", "shutil"}
    assert loaded.isdisjoint(events | errors | others | {"google.protobuf.internal.python_message"})


def test_event_loops_work_after_grpc_was_loaded_without_them(host: Host) -> None:
    host.manager().answers["ListNetworks"] = [control_pb2.ListNetworksResponse()]
    script = """if True:
        import sys
        from swarmnet.cli.connection.channels import _load_grpc
        _load_grpc()
        assert "asyncio" not in sys.modules
        import asyncio
        import grpc.aio

        async def ask():
            async with grpc.aio.insecure_channel(sys.argv[1]) as channel:
                return await channel.unary_unary("/swarmnet.api.v1.Control/ListNetworks")(b"")

        print(asyncio.run(ask()))
    """
    command = [sys.executable, "-c", script, f"unix:{host.run_dir}/manager.sock"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "b''\n"
