"""A kernel that learns to encrypt while the worker runs."""

from __future__ import annotations

import pytest

from swarmnet.worker.network import esp_watch
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.esp_watch import EspWatch


async def test_what_the_kernel_lacks_is_tried_until_it_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(esp_watch, "_POLL_S", 0.0)
    lacks = [Capability(esp=False, reason=each) for each in ("no xfrm_user", "no xfrm_user", "no esp4")]
    found = iter([*lacks, Capability(esp=True)])
    told = []

    async def look() -> Capability:
        return next(found)

    watch = EspWatch(look, lambda: told.append(watch.capability))
    await watch.begin()
    assert (watch.capability, told) == (lacks[0], [])
    await watch.run()
    assert told == [lacks[2], Capability(esp=True)]
