"""Tests of the host's table of abilities: its probes, its remedies, and its readers."""

import asyncio
import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import StandIn, assignment, running
from tests.unit.worker.test_worker_local import Host, QuietKernel, info, join

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.cli.doctor.abilities import findings
from swarmnet.core.abilities import Ability, report
from swarmnet.core.errors import NotSupportedHere
from swarmnet.core.network.faults.conditions import describe
from swarmnet.host.system import distribution, kernel_setup
from swarmnet.worker.common import abilities
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.ipsec import ipsec
from swarmnet.worker.orchestrator.sandbox.cgroups import probe_limits

BLOCK = "etc/modprobe.d/frag.conf"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A function that gives the host its distribution and files."""

    def make(family, files):
        monkeypatch.setattr(kernel_setup, "ROOT", tmp_path)
        monkeypatch.setattr(distribution, "current", lambda: distribution.Distribution(family))
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text, errors="surrogateescape")

    return make


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({BLOCK: "# Dirty\n# Frag\nblacklist esp6\ninstall esp4 /bin/false"}, '/bin/false` ("Dirty Frag")'),
        ({BLOCK: "blacklist \\\n xfrm-user"}, f"/{BLOCK} has `blacklist xfrm-user`"),
        ({"proc/cmdline": "ro module_blacklist=rxrpc,esp4"}, "(/proc/cmdline) has `module_blacklist=esp4`"),
        ({"proc/cmdline": "modprobe.blacklist=esp4"}, "`modprobe.blacklist=esp4`"),
        ({"proc/sys/kernel/modules_disabled": "1"}, "modules_disabled"),
        ({BLOCK: "# blacklist esp4\nblacklist esp4_offload\ninstall esp4 modprobe -i esp4"}, ""),
        ({BLOCK: "", "lib/modprobe.d/frag.conf": "blacklist esp4"}, ""),
    ],
)
def test_blocked_esp_is_named_and_never_advised_to_load(host, monkeypatch, files, named):
    def refuse(_):
        raise OSError(errno.EPROTONOSUPPORT, "Protocol not supported")

    host("rhel", files)
    monkeypatch.setattr(ipsec, "Netlink", refuse)
    with pytest.raises(NotSupportedHere) as refused:
        ipsec.try_esp()
    hint = refused.value.hint
    assert named in refused.value.message
    assert ("encrypted=false" in hint) == bool(named)
    assert ("modprobe" in hint) == ("dnf install" in hint) == (not named)


@pytest.mark.parametrize(
    ("family", "files", "remedy"),
    [
        ("debian", {"boot/firmware/cmdline.txt": ""}, "`cgroup_enable=memory` to /boot/firmware/cmdline.txt"),
        ("ubuntu", {}, "update-grub"),
        ("rhel", {}, "grubby"),
    ],
)
def test_doctor_gives_the_distributions_remedy_for_a_disabled_controller(
    host, tmp_path, family, files, remedy
):
    host(family, {"proc/cmdline": "cgroup_disable=memory", "cg/cpu/tasks": "", "cg/pids/tasks": "", **files})
    found = {each.subject: each for each in findings(LocalInfo(abilities=probe_limits(tmp_path / "cg")))}
    assert found["abilities"].message == "cpu-limit, pids-limit"
    assert remedy in found["memory-limit"].fix


@pytest.mark.extended
def test_doctor_runs_the_probes_without_a_worker():
    assert "ipv6-balancing (nftables" in next(findings(None)).message


def test_old_nftables_is_refused_before_any_rule(monkeypatch, capsysbinary):
    monkeypatch.setattr(libnftables, "_library", SimpleNamespace)
    abilities.main()
    assert "needs 1.0.2 or later" in LocalInfo.FromString(capsysbinary.readouterr().out).error


@pytest.mark.parametrize("unreachable", ["", "its address is gone"])
def test_older_managers_get_their_fields(unreachable):
    sent = types.NodeCapabilities(unreachable=unreachable)
    report([e.absent("old") if e is Ability.EGRESS_POLICY else e.present() for e in Ability], sent)
    assert (sent.esp, sent.esp_reason, sent.features) == (not unreachable, unreachable, ["network-policy"])
    assert Ability.ESP.row_in(sent.abilities).available == sent.esp


async def test_esp_is_probed_until_it_works(monkeypatch):
    monkeypatch.setattr(abilities, "_POLL_S", 0.0)
    reasons, reported = iter(["no xfrm_user", "no xfrm_user", "no esp4\nLoad it.", ""]), []

    async def start():
        return Capability(not (reason := next(reasons)), reason)

    datapath = SimpleNamespace(start=start, abilities=[])
    own = abilities.Abilities(datapath, lambda: reported.extend(own.table), runs_tasks=False)
    await own.begin()
    await own.run()
    assert reported == [Ability.ESP.absent("no esp4", "Load it."), Ability.ESP.present()]


async def test_missing_abilities_are_probed_again_and_none_is_lost(monkeypatch):
    memory, pids, policy = Ability.MEMORY_LIMIT, Ability.PIDS_LIMIT, Ability.NETWORK_POLICY
    limits = iter([[memory.absent("busy"), pids.present()], [memory.present(), pids.absent("busy")]])
    monkeypatch.setattr(abilities, "_POLL_S", 0.0)
    monkeypatch.setattr(abilities, "probe_limits", lambda: next(limits))
    errors, reported = [OSError(errno.ENOMEM, "no memory")], []

    async def probe_again():
        if errors:
            raise errors.pop()
        datapath.abilities = [policy.present()]

    start = AsyncMock(return_value=Capability(esp=True, reason=""))
    datapath = SimpleNamespace(start=start, probe_again=probe_again, abilities=[policy.absent("busy")])
    own = abilities.Abilities(datapath, lambda: reported.append(own.table), runs_tasks=True)
    await own.begin()
    await asyncio.wait_for(own.run(), TIMEOUT_S)
    assert reported[-1] == [each.present() for each in (Ability.ESP, policy, memory, pids)]


WORKING = LocalInfo(abilities=[Ability.ESP.present()])
LOADED = {
    f"sys/module/{each}/initstate": "live\n"
    for each in ("esp4", "esp6", "xfrm_user", "xfrm_algo", "seqiv", "vxlan", "rxrpc")
}


def warnings(worker=WORKING, ip_version=4):
    return [each.message for each in findings(worker, ip_version) if each.state == "warning"]


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({BLOCK: "install esp4 /bin/false\nblacklist esp4"}, f"esp4: /{BLOCK} has `install esp4 /bin/false`"),
        ({BLOCK: "\ufeffinstall\tesp4  /bin/true\r\n"}, "`install esp4 /bin/true`"),
        ({BLOCK: "# f\udcfcr \x1b\n  blacklist xfrm-user # why"}, '("f\ufffdr ?")'),
        ({BLOCK: "install seqiv logger -i no # undo with modprobe -i seqiv"}, "without seqiv"),
        ({BLOCK: "install xfrm_algo \\\n/bin/false"}, "without xfrm_algo"),
        ({BLOCK: "alias xfrm-type-2-50 off"}, "without esp4"),
        ({"etc/modprobe.d/\udcff.conf": "blacklist vxlan"}, "vxlan: /etc/modprobe.d/?.conf"),
        ({"lib/modprobe.d/a.conf": "blacklist esp4", "run/modprobe.d/a.conf": ""}, "/lib/modprobe.d/a.conf"),
        ({"proc/cmdline": "modprobe.blacklist=esp4"}, "/proc/cmdline"),
    ],
)
def test_doctor_warns_of_a_block_that_takes_effect_at_the_next_boot(host, files, named):
    host("debian", LOADED | files)
    (message,) = warnings()
    assert named in message


@pytest.mark.parametrize(
    "files",
    [
        {BLOCK: "blacklist gcm\nblacklist ctr", "sys/module/gcm/uevent": ""},  # built in
        {BLOCK: "blacklist rxrpc\nblacklist xfrm_algo\n#blacklist esp4\ninstall esp4\nblacklist"},
        {BLOCK: "install esp4 logger esp; /sbin/modprobe -qi esp4\nalias xfrm-type-2-50 esp4"},
        dict.fromkeys((f"{BLOCK}.bak", "etc/modprobe.d/.a.conf", f"{BLOCK}/a.conf"), "blacklist esp4"),
        {"run/modprobe.d/a.conf": "blacklist esp4", "proc/sys/kernel/modules_disabled": "1"},
    ],
)
def test_doctor_ignores_settings_that_leave_esp_working_after_a_boot(host, files):
    host("debian", LOADED | files)
    assert not warnings()


def test_block_of_esp6_matters_only_on_an_ipv6_underlay(host):
    host("debian", LOADED | {BLOCK: "blacklist esp6"})
    assert [len(warnings(ip_version=each)) for each in (4, 6)] == [0, 1]


async def test_running_worker_reports_a_block_until_it_is_lifted(host, tmp_path, monkeypatch):
    async def next_conditions(count):
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                said = await stream.said.get()
                if said.HasField("capabilities") and len(said.capabilities.conditions) == count:
                    return said.capabilities.conditions

    monkeypatch.setattr(abilities, "_POLL_S", 0.01)
    monkeypatch.setattr(QuietKernel, "start", AsyncMock(return_value=Capability(esp=True, reason="")))
    host("debian", LOADED)
    worker, manager = Host(tmp_path), StandIn()
    async with running(manager):
        async with worker.up() as stub:
            await join(stub, manager)
        async with worker.up() as stub:
            stream = await manager.stream()
            assert not (await stream.next("hello")).capabilities.conditions
            stream.assign(assignment(manager))
            host("debian", {BLOCK: "blacklist esp4\nblacklist esp6"})
            (condition,) = await next_conditions(1)
            assert "will stop on w1 at its next boot, without esp4" in describe(condition, "w1").message
            assert not warnings(await info(stub)), "doctor shows the worker's conditions only once"
            (tmp_path / BLOCK).unlink()
            await next_conditions(0)
