"""Tests of `swarmnet encryption status` and `verify`."""

import pytest
from tests.support.tunnel_totals import sums_of
from tests.unit.fake_swarm import Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.text.timestamps import stamp

IDS = {"w1": "a" * 25, "w2": "b" * 25}


def manager(host):
    fake = host.manager()
    fake.answers["ListKeys"] = [control.ListKeysResponse()]
    return fake


def end(spi: int, packets: int, **counts: int) -> encryption.TunnelEnd:
    return encryption.TunnelEnd(
        spi=spi, packets=packets, bytes=packets * 100, added_at=stamp(1_700_000_000), **counts
    )


def answer() -> control.GetEncryptionResponse:
    tunnels = [
        encryption.Tunnel(
            peer_node_id=IDS["w2"],
            peer_hostname="w2",
            epoch=3,
            role=types.EPOCH_ROLE_CURRENT,
            outbound=end(0x0010_0013, 7),
            inbound=end(0x0010_0023, 5, replayed=2, outside_window=1, not_authentic=4),
        ),
        encryption.Tunnel(peer_node_id=IDS["w2"], peer_hostname="w2", epoch=4, role=types.EPOCH_ROLE_NEXT),
    ]
    network = encryption.NetworkEncryption(
        network_id="n" * 25, name="net", sending=3, guarded=True, tunnels=tunnels, sums=sums_of(tunnels)
    )
    node = encryption.NodeEncryption(
        node_id=IDS["w1"],
        hostname="w1",
        networks=[network],
        counters={"XfrmInTmplMismatch": 20, "XfrmOutPolBlock": 3, "XfrmInStateSeqError": 9},
        firewall="nftables",
    )
    silent = encryption.NodeEncryption(node_id=IDS["w2"], hostname="w2", error="no answer within 8 s")
    return control.GetEncryptionResponse(nodes=[node, silent])


def test_status_summarizes_per_node_on_a_terminal_with_many_tunnels(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = manager(host)
    network = encryption.NetworkEncryption(tunnels=[encryption.Tunnel()] * 10_001, sums={"tunnels": 10_001})
    node = encryption.NodeEncryption(hostname="w1", networks=[network])
    fake.answers["GetEncryption"] = [control.GetEncryptionResponse(nodes=[node])]
    assert host.swarmnet("encryption", "status").out.count("\n") == 10_003
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    result = host.swarmnet("encryption", "status")
    assert result.out.splitlines()[1].split()[0] == "w1"
    assert result.out.count("\n") == 2
    assert result.err.startswith("There are 10001 tunnels")
    assert [each.summed for each in fake.requests["GetEncryption"]] == [False, True]
    assert host.swarmnet("encryption", "status", "--format", "table").out.count("\n") == 10_002


def test_status_lists_tunnels_on_a_terminal_with_few_tunnels(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = manager(host)
    fake.answers["GetEncryption"] = [answer()]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert host.swarmnet("encryption", "status").out.startswith("NETWORK")
    assert [each.summed for each in fake.requests["GetEncryption"]] == [True, False]


def test_status_has_a_line_for_each_tunnel(host: Host) -> None:
    fake = manager(host)
    fake.answers["GetEncryption"] = [answer()]
    result = host.swarmnet("encryption", "status", "net")
    first, current, following, dropped = (line.split() for line in result.out.splitlines())
    assert first[:4] == ["NETWORK", "NODE", "PEER", "EPOCH"]
    assert current[:9] == ["net", "w1", "w2", "3", "*", "current", "0x00100013/0x00100023", "7", "5"]
    assert current[9:11] == ["700", "500"]
    assert current[-2:] == ["3", "4"]
    assert following[:6] == ["net", "w1", "w2", "4", "next", "-/-"]
    assert dropped == ["Plaintext", "dropped:", "w1", "23"]
    assert result.err == "w2 did not respond: no answer within 8 s\n"
    (request,) = fake.requests["GetEncryption"]
    assert request.networks == ["net"]


def test_status_per_node_sums_up(host: Host) -> None:
    manager(host).answers["GetEncryption"] = [answer()]
    result = host.swarmnet(
        *("encryption", "status", "--per-node", "--format"),
        "{{.Node}} {{.Guarded}} {{.Firewall}} {{.Tunnels}} {{.DroppedPlaintext}} {{.Replayed}} {{.Error}}",
    )
    assert result.out.splitlines() == ["w1 yes nftables 2 23 3 ", "w2 no - 0 0 0 no answer within 8 s"]


def probes(other: str, **counts: int) -> encryption.PeerProbes:
    """Return the probe counts of a healthy peer, overridden by `counts`."""
    fields = {"sent": 10, "encrypted": 10, "decrypted": 10, "seen_out": 10, "seen_in": 10}
    return encryption.PeerProbes(peer_node_id=IDS[other], peer_hostname=other, **(fields | counts))


def verified(
    first: encryption.PeerProbes, second: encryption.PeerProbes | None
) -> control.VerifyEncryptionResponse:
    one = encryption.NodeProbes(node_id=IDS["w1"], hostname="w1", peers=[first])
    two = encryption.NodeProbes(node_id=IDS["w2"], hostname="w2", peers=[second] if second else [])
    two.error = "" if second else "it has no session"
    return control.VerifyEncryptionResponse(nodes=[one, two])


def test_verify_passes_for_both_directions(host: Host) -> None:
    manager(host).answers["VerifyEncryption"] = [verified(probes("w2"), probes("w1"))]
    result = host.swarmnet("encryption", "verify", "net")
    assert [line.split() for line in result.out.splitlines()[1:]] == [
        ["w1", "w2", "10", "10", "10", "10", "10", "0", "encrypted"],
        ["w2", "w1", "10", "10", "10", "10", "10", "0", "encrypted"],
    ]
    assert result.status == 0


@pytest.mark.parametrize(
    ("first", "second", "verdicts"),
    [
        ({"plaintext_out": 1}, {}, ["IN CLEAR", "encrypted"]),
        ({}, {"plaintext_in": 1}, ["IN CLEAR", "encrypted"]),
        ({"encrypted": 9}, {}, ["not sent", "encrypted"]),
        ({}, {"decrypted": 9}, ["not received", "encrypted"]),
        ({"seen_out": 9}, {}, ["not seen", "encrypted"]),
        ({}, {"seen_in": 9}, ["not seen", "encrypted"]),
        ({}, {"seen_in": 0}, ["not seen", "encrypted"]),
        ({}, {"seen_in": 0, "plaintext_in": 11}, ["IN CLEAR", "encrypted"]),
        ({"plaintext_out": 1}, {"seen_in": 0, "plaintext_in": 10}, ["IN CLEAR", "encrypted"]),
        ({}, {"decrypted": 12, "plaintext_in": 1}, ["IN CLEAR", "encrypted"]),
    ],
)
def test_verify_reports_the_failure_of_each_direction(
    host: Host, first: dict[str, int], second: dict[str, int], verdicts: list[str]
) -> None:
    answered = verified(probes("w2", **first), probes("w1", **second))
    manager(host).answers["VerifyEncryption"] = [answered]
    result = host.swarmnet("encryption", "verify", "--format", "{{.Verdict}}", "net")
    assert (result.out.splitlines(), result.status) == (verdicts, 1)


def test_packets_decrypted_before_the_capture_are_not_plaintext(host: Host) -> None:
    answered = verified(probes("w2"), probes("w1", seen_in=0, plaintext_in=10))
    manager(host).answers["VerifyEncryption"] = [answered]
    result = host.swarmnet("encryption", "verify", "--format", "{{.Plaintext}} {{.Verdict}}", "net")
    assert (result.out, result.status) == ("0 encrypted\n0 encrypted\n", 0)
    assert result.err.startswith("w2 decrypts before the capture")


def test_verify_fails_while_another_host_sends_plaintext(host: Host) -> None:
    answered = verified(probes("w2"), probes("w1"))
    answered.nodes[0].plaintext_senders["192.0.2.3"] = 4
    manager(host).answers["VerifyEncryption"] = [answered]
    result = host.swarmnet("encryption", "verify", "net")
    assert "192.0.2.3 w1 0 0 0 0 0 4 IN CLEAR" in " ".join(result.out.split())
    assert (result.status, "To stop its tasks" in result.err) == (1, True)


def test_verify_fails_if_a_node_does_not_respond(host: Host) -> None:
    manager(host).answers["VerifyEncryption"] = [verified(probes("w2"), None)]
    result = host.swarmnet("encryption", "verify", "--format", "{{.Verdict}}", "net")
    assert (result.out, result.status) == ("unknown\n", 1)
    assert result.err == "w2 did not respond: it has no session\n"
