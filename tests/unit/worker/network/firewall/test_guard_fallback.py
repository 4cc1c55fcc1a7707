"""The warnings on a node whose firewall lacks the strongest guard, or optional rules."""

from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.firewall import install_guard
from swarmnet.worker.network.nat import egress_gateway


@pytest.mark.parametrize(("missing", "warnings"), [("", 0), ("--uid-owner", 1)])
async def test_fallback_guard_logs_a_warning(
    monkeypatch: pytest.MonkeyPatch, missing: str, warnings: int
) -> None:
    async def run(command: str, *_arguments: str, stdin: str = "") -> str:
        if command == "nft" or (missing and missing in stdin):
            raise firewall.CommandFailed("not on this kernel")
        return ""

    monkeypatch.setattr(firewall, "_run", run)
    with capture_logs() as logs:
        guard = await install_guard()
    assert guard.name.startswith("iptables")
    assert len([each for each in logs if "users of this host" in each["event"]]) == warnings


async def test_missing_quotas_are_reported_as_optional(monkeypatch, tmp_path):
    async def run(command, *_arguments, stdin=""):
        if command == "nft":
            raise firewall.CommandFailed("not on this kernel")
        return ""

    monkeypatch.setattr(firewall, "_run", run)
    monkeypatch.setattr(egress_gateway.reply_routes, "update", lambda _: {})
    host = AsyncMock(return_value=egress_gateway.HostState((), frozenset(), ()))
    gateway = egress_gateway.EgressGateway(["172.30.0.0/16"], host, tmp_path, tmp_path)
    with capture_logs() as logs:
        await gateway.open(None, store=())
    reasons = [each["reason"] for each in logs if each["log_level"] == "warning"]
    assert reasons
    assert not gateway.refusal
    assert all("optional" in each and "required" not in each and "Install" not in each for each in reasons)
