"""A node that cannot keep its users from encrypted networks says so."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.firewall import install_guard


@pytest.mark.parametrize(("missing", "told"), [("", 0), ("--uid-owner", 1)])
async def test_a_firewall_without_rules_for_users_is_told(
    monkeypatch: pytest.MonkeyPatch, missing: str, told: int
) -> None:
    async def run(command: str, *_arguments: str, stdin: str = "") -> str:
        if command == "nft" or (missing and missing in stdin):
            raise firewall.CommandFailed("not on this kernel")
        return ""

    monkeypatch.setattr(firewall, "_run", run)
    with capture_logs() as logs:
        guard = await install_guard()
    assert guard.name.startswith("iptables")
    assert len([each for each in logs if "users of this host" in each["event"]]) == told
