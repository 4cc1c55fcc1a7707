"""Frames from AF_XDP sockets, which skip every hook in the sender's namespace."""

import errno
import socket
from functools import partial

import pytest
from tests.attack import packets, xdp
from tests.attack.egress_rules import PORT, frame_to_outside, use_classic_filter
from tests.kernel.hosts import Lab, silent
from tests.kernel.policies import Task, deploy
from tests.kernel.test_egress import egress_address
from tests.kernel.test_egress_gate import listening
from tests.kernel.test_egress_policy import FAR, Scene
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.abilities import Ability
from swarmnet.host.system import bpf
from swarmnet.worker.network.abilities import probe_network
from swarmnet.worker.network.datapath import stop_record


def test_an_upgrade_stops_the_frames_of_a_running_task_without_a_repair_event(lab: Lab) -> None:
    scene = Scene(lab)
    assert scene.apply() == {}
    frame = frame_to_outside(egress_address(scene.worker))
    use_classic_filter(scene)
    with listening(scene.outside, FAR, PORT) as far:
        scene.inside(lambda: xdp.send_frame("eth1", frame))
        assert not silent(far, TIMEOUT_S)
        with pytest.MonkeyPatch.context() as earlier:
            earlier.setattr(stop_record, "save", lambda path, *_: path.write_text('{"0.5": {}}'))
            scene.worker.restart()
        assert scene.apply() == {}
        scene.inside(lambda: xdp.send_frame("eth1", frame))
        assert silent(far)
    assert scene.repairs() == ""


def test_frames_are_dropped_also_with_a_vlan_tag_and_during_a_capture(lab: Lab) -> None:
    """A copy of a frame has no socket, so neither may make the kernel pass a copy to the port filter."""
    scene = Scene(lab)
    assert scene.apply() == {}
    frame = frame_to_outside(egress_address(scene.worker))
    capture = scene.worker.here(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)))
    with capture, scene.open_tap(), listening(scene.outside, FAR, PORT) as far:
        for tags in range(3):
            scene.inside(partial(xdp.send_frame, "eth1", frame[:12] + b"\x81\0\0\0" * tags + frame[12:]))
        assert silent(far)


def test_network_policy_and_the_spoofing_guards_apply(lab: Lab) -> None:
    host = lab.host("w1")
    web, api, db = tasks = Task("web", host, 11), Task("api", host, 12), Task("db", host, 13)
    deploy(tasks, {"web": [], "api": [], "db": ["api:5000/udp"]})
    with db.open(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("", 5000))
        for sender, address_of, mac_of in (web, web, web), (web, api, api), (api, web, api), (api, api, api):
            assert silent(server)
            frame = packets.datagram(address_of.ip(), db.ip(), 5000, b"x", mac=mac_of.endpoint.mac)
            host.run(host.datapath.run_in_sandbox(sender.endpoint.id, partial(xdp.send_frame, "eth0", frame)))
        assert not silent(server, TIMEOUT_S)


def test_a_worker_without_ebpf_cannot_enforce_egress_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.EPERM, "refused")

    assert Ability.EGRESS_POLICY.row_in(probe_network()).available
    monkeypatch.setattr(bpf, "load", refuse)
    assert not Ability.EGRESS_POLICY.row_in(probe_network()).available
