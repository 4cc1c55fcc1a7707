"""A running manager has switched on the protections that honest callers never notice."""

import asyncio
from itertools import islice

import pytest
from tests.support.idle_connections import idle
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import poll
from tests.unit.manager.daemons import hosts
from tests.unit.manager.wired_swarm import call, manager_on, status_of, wired_swarm

from swarmnet.host.node.channel import bootstrap_channel
from swarmnet.manager.server import connection_limits, key_check, rate_limit, server

pytestmark = pytest.mark.slow


async def test_both_ports_close_the_excess_connections_of_one_address(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "MAX_CONNECTIONS_PER_ADDRESS", 3)
    monkeypatch.setattr(connection_limits, "_SCAN_INTERVAL_S", 0.01)
    async with hosts(tmp_path) as (host, _):
        await host.init()
        for address in (host.address, host.bootstrap):
            async with idle(address, 5, "127.0.0.2") as closed:
                for ending in islice(asyncio.as_completed(closed, timeout=TIMEOUT_S), 2):
                    await ending
                assert sum(each.done() for each in closed) == 2


async def test_bootstrap_calls_from_one_address_share_a_rate_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(rate_limit, "BURST", 2)
    monkeypatch.setattr(rate_limit, "RATE_PER_S", 0)

    async def call_on_new_connection(rpc):
        async with bootstrap_channel(manager_on(host).credentials.root_pem, host.bootstrap) as channel:
            return await status_of(call(channel, f"Bootstrap.{rpc}"))

    async with hosts(tmp_path) as (host, _):
        await host.init()
        found = [await call_on_new_connection("GetRootCertificate") for _ in range(3)]
        assert found == ["OK", "OK", "RESOURCE_EXHAUSTED"]
        assert await call_on_new_connection("IssueCertificate") == "RESOURCE_EXHAUSTED"


async def test_follower_with_a_leader_refuses_an_unlisted_key_long_after_its_start(tmp_path):
    async def is_refused():
        return await status_of(call(channel, "Control.GetRaftStatus")) == "UNAUTHENTICATED"

    async with (
        wired_swarm(tmp_path) as wired,
        wired.connect(await wired.caller("unlisted operator"), "follower") as channel,
    ):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(key_check, "BEHIND_S", 0)  # until then, even a manager without a leader refuses
            await poll(is_refused)
