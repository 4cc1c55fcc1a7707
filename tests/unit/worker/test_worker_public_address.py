"""A worker's handling of the public address that its managers report."""

import asyncio
from dataclasses import replace

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.fake_addresses import FakeAddresses
from tests.unit.stand_in_manager import StandIn, assignment, running
from tests.unit.worker.test_worker_host_address import addresses_of, config_of
from tests.unit.worker.test_worker_local import Host, info, join

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.worker.address.host_address import remember

OLD, NEW, OTHER, PRIVATE = "203.0.113.7", "203.0.113.8", "203.0.113.9", "192.168.1.2"
FOLLOW = "--follow-public-addr"


@pytest.fixture(autouse=True)
def addresses(monkeypatch):
    FakeAddresses(monkeypatch, {PRIVATE: "eth0"}, PRIVATE)


@pytest.mark.parametrize(
    "options",
    [
        "",
        f"--advertise-addr {PRIVATE}",
        f"--data-path-advertise-addr {OLD} --cluster-store etcd://127.0.0.1:2379",
    ],
)
def test_the_option_is_refused_with_nothing_to_follow(tmp_path, options):
    with pytest.raises(InvalidArgument, match=FOLLOW):
        config_of(tmp_path, FOLLOW, *options.split())
    assert not (tmp_path / "state").exists()


@pytest.mark.parametrize(
    ("options", "public"), [((OLD, FOLLOW), NEW), ((OTHER, FOLLOW), OTHER), ((OLD,), OLD)]
)
def test_a_restart_keeps_the_followed_address_unless_the_options_changed(tmp_path, options, public):
    remember(config_of(tmp_path, "--advertise-addr", OLD, FOLLOW).at_public(NEW))
    restarted = config_of(tmp_path, "--advertise-addr", *options)
    assert addresses_of(restarted) == (f"{public}:7946", PRIVATE, public)


@pytest.mark.parametrize("text", ["", "[]", f'{{"given": "{OLD}", "address": "x"}}'])
def test_a_damaged_record_is_ignored(tmp_path, text):
    (config_of(tmp_path).state_dir / "public-address.json").write_text(text)
    assert config_of(tmp_path, "--advertise-addr", OLD, FOLLOW).advertise == OLD


@pytest.mark.parametrize(
    ("follows", "seen", "advertised", "kinds"),
    [
        (True, NEW, NEW, []),
        (True, "", OLD, [types.CONDITION_KIND_PUBLIC_ADDRESS_UNKNOWN]),
        (False, NEW, OLD, [types.CONDITION_KIND_PUBLIC_ADDRESS_DIFFERS]),
        (False, OLD, OLD, []),
    ],
)
async def test_the_worker_follows_or_reports(tmp_path, follows, seen, advertised, kinds):
    host, manager = Host(tmp_path), StandIn()
    host.config = replace(host.config.at_public(OLD), follows_from=OLD if follows else "")
    async with running(manager):
        async with host.up() as stub:
            await join(stub, manager)
        async with host.up() as stub:
            stream, assigned = await manager.stream(), assignment(manager)
            assert (await stream.next("hello")).follows_public_address == follows
            assigned.public_address = seen
            stream.assign(assigned)
            while not (await asyncio.wait_for(stream.said.get(), TIMEOUT_S)).HasField("keys"):
                pass
            if advertised == NEW:
                await until((host.config.state_dir / "public-address.json").exists)
            found = await info(stub)
            assert (found.advertised, [each.kind for each in found.conditions]) == (advertised, kinds)
            assert found.manager_id, "the session continues"
