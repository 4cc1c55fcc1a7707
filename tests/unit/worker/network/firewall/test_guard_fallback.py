"""The warning on a node whose firewall cannot keep its users out of encrypted networks."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.firewall import install_guard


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
