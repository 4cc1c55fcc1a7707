"""Detection of ESP support that appears while the worker runs."""

from __future__ import annotations

import pytest

from swarmnet.worker.network import esp_watch
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.esp_watch import EspWatch


async def test_probe_is_repeated_until_esp_is_available(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(esp_watch, "_POLL_S", 0.0)
    lacks = [Capability(esp=False, reason=each) for each in ("no xfrm_user", "no xfrm_user", "no esp4")]
    found = iter([*lacks, Capability(esp=True)])
    reported = []

    async def probe() -> Capability:
        return next(found)

    watch = EspWatch(probe, lambda: reported.append(watch.capability))
    await watch.begin()
    assert (watch.capability, reported) == (lacks[0], [])
    await watch.run()
    assert reported == [lacks[2], Capability(esp=True)]
